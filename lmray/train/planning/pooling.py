"""The preparation and the plan of a job that trains an embedder or a reranker."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

import numpy as np

from lmray.data.base import Example
from lmray.data.batching.pooling_rows import PoolingDataset, tokenize_rows
from lmray.data.caching.examples import deduplicate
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
from lmray.models.pooling.spec import read_pooling_spec, require_pooling_task
from lmray.train.planning.row_counts import count_rows
from lmray.train.planning.unseen_validation import leave_out_seen

MIN_BATCH_SIZE = 16
HEAD_ROWS = 100_000
"""About the most training rows on which the head of the result is fitted."""
VALIDATION_HEAD_ROWS = 2000
"""Likewise for the head that a validation fits during training."""
MIN_ROWS_PER_LABEL = 16
"""A sample for a head has this many rows of a rare label, or all."""


@dataclass(frozen=True)
class HeadRows:
    """The rows on which a head is fitted."""

    examples: Sequence[Example]
    weights: Sequence[int]
    """How often an epoch has each example, by the `weight` of its source."""


def prepare_pooling(job: TrainJob, model: ResolvedModel) -> dict[str, Any]:
    """The fields of `PreparedTraining`. Raises ArtifactError for another kind of model, and DataError."""
    task = require_pooling_task(model.folder, job.model.source, job.method.pooling)
    tokenizer = load_tokenizer(model.folder, chat=False, trust_remote_code=job.model.trust_remote_code)
    encoder = TextEncoder(read_pooling_spec(model.folder, task, job.model, may_quantize=True), tokenizer)
    examples = read_retrieval_examples(job.data, is_reranker=task == "rerank")
    examples = leave_out_seen(job, examples, model.parents)
    check_tasks(job.evaluate.tasks, examples.eval)
    check_group_columns(job, examples.eval)
    max_length = min(job.data.max_length, encoder.spec.max_length)
    over_long = "truncate" if job.fits_head else job.data.over_long  # as an endpoint does
    tokenize = partial(tokenize_rows, max_length=max_length, over_long=over_long, by_label=job.fits_head)
    train, rows = tokenize(encoder, examples.train)
    validation, held_out = tokenize(encoder, examples.eval)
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


def get_head_length(job: TrainJob, encoder: TextEncoder) -> int:
    """The tokens to which the input of a decision is cut."""
    spec = encoder.spec
    return min(job.data.max_length, spec.lengths.get("query", spec.max_length))


def sample_head_rows(examples: Sequence[Example], max_rows: int) -> HeadRows:
    """The rows on which a head is fitted: all `examples`, or about `max_rows`, in which the labels keep their shares.

    A row that its source's weight repeats is listed once. The sample depends on no seed, so that trials compare."""
    rows, order = deduplicate(examples)
    weights: list[int] = [1] * len(rows) if order is None else np.bincount(order).tolist()
    if len(rows) <= max_rows:
        return HeadRows(rows, weights)

    by_label = defaultdict[str, list[int]](list)
    for index, row in enumerate(rows):
        by_label[row.completion].append(index)
    generator = random.Random(0)
    chosen = []
    for members in by_label.values():
        count = max(MIN_ROWS_PER_LABEL, round(len(members) * max_rows / len(rows)))
        chosen += generator.sample(members, min(count, len(members)))
    chosen.sort()
    return HeadRows([rows[index] for index in chosen], [weights[index] for index in chosen])


def describe_head(job: TrainJob, encoder: TextEncoder, num_rows: int) -> dict[str, str]:
    """The plan's reason `head`, if the job fits one on `num_rows` training rows."""
    question = job.data.question
    if not job.fits_head or question is None:
        return {}
    rows = "the training rows" if num_rows <= HEAD_ROWS else f"about {HEAD_ROWS:,} training rows"
    reason = f"linear, for {len(question.choices)} labels, fitted on {rows} after the last step"
    reason += f"; inputs are cut to {get_head_length(job, encoder)} tokens"
    if job.evaluate.tasks and job.evaluate.base:
        reason += "; if tuning does not help, a base model that can give these labels is kept"
    return {"head": reason}


def find_head_warnings(job: TrainJob, encoder: TextEncoder, num_truncated: int) -> Iterator[str]:
    if job.data.question is None:
        return
    if not job.fits_head:
        found = "the embedder learns to find the text of each label, and gets no head with which it would decide"
        yield f"{found}: for that, set `evaluate.tasks=[decision]`"
    elif num_truncated:
        length = get_head_length(job, encoder)
        hint = "raise `data.max_length`" if length == job.data.max_length else "another embedder may read more"
        yield f"{num_truncated} inputs have over {length} tokens, and are cut, in training as at an endpoint: {hint}"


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
