"""The preparation and the plan of a job that trains an embedder or a reranker."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, cast

from lmray.data.batching.pooling_rows import PoolingDataset, tokenize_rows
from lmray.data.retrieval import list_documents, read_retrieval_examples
from lmray.data.tokenization.table import TokenTable
from lmray.data.tokenization.tokenize import TokenizedData
from lmray.errors import DataError
from lmray.evaluate.evaluator import check_tasks
from lmray.evaluate.groups import check_group_columns
from lmray.evaluate.retrieval import check_queries
from lmray.job import TrainJob
from lmray.models.kernels.packing_support import PackingSupport
from lmray.models.loading.source import ResolvedModel
from lmray.models.loading.tokenizer import load_tokenizer
from lmray.models.pooling.encoder import TextEncoder
from lmray.models.pooling.pooler import check_sentence_transformers
from lmray.models.pooling.spec import read_pooling_spec, require_pooling_task
from lmray.train.planning.row_counts import count_rows

MIN_BATCH_SIZE = 16


def prepare_pooling(job: TrainJob, model: ResolvedModel) -> dict[str, Any]:
    """The fields of `PreparedTraining`. Raises ArtifactError for another kind of model, and DataError."""
    task = require_pooling_task(model.folder, job.model.source, job.method.pooling)
    check_sentence_transformers(task)
    tokenizer = load_tokenizer(model.folder, chat=False, trust_remote_code=job.model.trust_remote_code)
    encoder = TextEncoder(read_pooling_spec(model.folder, task, job.model, may_quantize=True), tokenizer)
    examples = read_retrieval_examples(job.data, is_reranker=task == "rerank")
    check_tasks(job.evaluate.tasks, examples.eval)
    check_group_columns(job, examples.eval)
    max_length = min(job.data.max_length, encoder.spec.max_length)
    train, rows = tokenize_rows(encoder, examples.train, max_length=max_length, over_long=job.data.over_long)
    validation, held_out = tokenize_rows(encoder, examples.eval, max_length=max_length, over_long=job.data.over_long)
    held_out.positives = rows
    if task == "rerank" and all(label == 1 for row in examples.train for _, label in list_documents(row)):
        hint = "add a column `label` with 0 for irrelevant documents, or a column `negative`"
        raise DataError("data.train", "has only positives, from which a reranker learns nothing", hint=hint)
    if len(rows.classes) == 1 and len(*rows.classes.values()) == len(rows):
        raise DataError("data.train", "has only one class, and so no negatives", hint="name the right `label` column")
    if task == "rerank" and all(label == 0 for row in examples.train for _, label in list_documents(row)):
        hint = "name the right `label` column, and its `label_range`"
        raise DataError("data.train", "has no relevant document, and so a reranker learns nothing", hint=hint)
    if num_left_out := check_queries(job.evaluate.tasks, examples, is_reranker=task == "rerank"):
        note = f"{num_left_out} validation queries lack a relevant or an irrelevant document, and are not ranked"
        examples = replace(examples, findings={**examples.findings, "notes": [*examples.findings["notes"], note]})
    return {
        "model": model,
        "tokenizer": tokenizer,
        "examples": examples,
        "train": train,
        "eval": validation,
        "sequences": rows,
        "eval_sequences": held_out,
        "search": TokenizedData(TokenTable([])),
        "search_sequences": None,
        "packing_support": PackingSupport(isolates_by_mask=False, isolates_by_cu_seqlens=False),
        "row_counts": count_rows(examples, {"trained": train.examples, "held_out": validation.examples}, paired=False),
        "encoder": encoder,
    }


def describe_pooling(encoder: TextEncoder, rows: Any, rows_per_step: int) -> dict[str, str]:
    """The plan's `reasons` that differ from those of a language model."""
    if encoder.spec.task == "rerank":
        return {"loss": "binary cross-entropy of each pair's score"}
    negatives = round(rows_per_step * (float(rows.sizes.mean()) - 1)) - 1
    prompts = ", ".join(f"{role} {text!r}" for role, text in encoder.spec.prompts.items() if role and text) or "none"
    return {"loss": f"contrastive, with up to {negatives} negatives for each query; prompts: {prompts}"}


def find_pooling_warnings(job: TrainJob, rows: Any, rows_per_step: int) -> Iterator[str]:
    if job.method.pooling == "embed" and rows_per_step < MIN_BATCH_SIZE:
        field = "global_batch_size" if job.train.global_batch_size else "gradient_accumulation_steps"
        yield f"{rows_per_step} rows in a step are few negatives: raise `train.{field}`"
    if alone := [name for name, members in cast(PoolingDataset, rows).classes.items() if len(members) == 1]:
        yield f"{len(alone)} class(es) have one text, and so no positive but itself, such as {alone[0][:60]!r}"


def find_setting_warnings(job: TrainJob, encoder: TextEncoder) -> Iterator[str]:
    """The model's settings that evaluation and serving apply, but the loss does not, as in sentence-transformers."""
    spec = encoder.spec
    if spec.truncate_dim and spec.truncate_dim not in getattr(job.method, "matryoshka_dims", ()):
        found = f"the model keeps {spec.truncate_dim} dimensions, and the loss compares whole vectors"
        yield f"{found}: add {spec.truncate_dim} to `method.matryoshka_dims`"
    if spec.similarity != "cosine" and not spec.normalizes:
        yield f"the model ranks by the similarity `{spec.similarity}`, and the loss by cosine"
