"""Generates the training job of `lmray new train --embed`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from lmray.components.tasks.retrieval import Retrieval
from lmray.config import Document, decode
from lmray.config.reader import parse_value
from lmray.config.writer import Scaffold, apply_overrides, fill_template, to_inline_yaml
from lmray.data.base import Example
from lmray.data.choose import choose_eval_split
from lmray.data.examples import DatasetSplits
from lmray.data.guess_retrieval import list_roles
from lmray.data.mappings.retrieval import Retrieval as RetrievalMapping
from lmray.data.own_split import OwnSplit, describe_part, find_own_split
from lmray.data.retrieval import (
    find_retrieval_group,
    get_query,
    keep_positives,
    list_documents,
    list_positives,
    map_source,
    read_first_rows,
    read_retrieval_examples,
)
from lmray.data.source_rows import has_split_files, inherit_mappings
from lmray.data.spec import DataSource, DataSpec, EvalData
from lmray.errors import DataError
from lmray.evaluate.completions import sample_evenly
from lmray.evaluate.retrieval import check_queries
from lmray.job import TrainJob, decode_job
from lmray.job.hyperparameters import POOLING_BATCH_SIZE, RANK, Workload
from lmray.models.loading.source import find_model
from lmray.models.pooling.spec import PoolingSpec, require_pooling_task
from lmray.models.shape import read_shape
from lmray.scheduling.resources.hardware import Machine, get_local_machine
from lmray.train.planning.data_facts import describe_unread, make_visible
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.scaffold import HEAD, MODEL, TAIL, choose_for_draft, format_source, make_data_spec, render_reasons

VALIDATION = """\
  eval: $eval  # the validation set
"""
TRAIN = """\
  over_long: truncate  # texts beyond the model's length are cut
method: $method
adapter: $adapter
train:
  global_batch_size: $batch_size  # rows in a step, with any number of workers; they are each other's negatives
  per_device_train_batch_size: $rows  # at most; on out-of-memory (OOM), halve this
"""
EVALUATE = """\
evaluate: {tasks: [retrieval]}  # base against tuned
"""
BATCH_SIZE = POOLING_BATCH_SIZE
"""Rows of a step, which are each other's negatives."""
MAX_FULL_BYTES = 2 * 2**30
"""The weights of the largest model that is trained whole."""
TRIPLET = 3
"""The texts of a row for which the micro-batch sizes are chosen."""
MAX_SHOWN_DOCUMENTS = 4
MAX_SHOWN_CHARS = 100


def render_embed_job(
    sources: Sequence[Any],
    held_out: Any,
    *,
    model: str,
    name: str,
    num_rows: int,
    texts_per_row: int = TRIPLET,
    instruction: str | None = None,
    ranks: bool = True,
    machines: Sequence[Machine] = (),
    overrides: Sequence[str] = (),
) -> str:
    """The job for about `num_rows` rows of `sources`, without `kind` and `name`. `instruction` precedes each query;
    `ranks`: it has the task `retrieval`; `overrides` change it. Raises ArtifactError unless `model` is an embedder or a
    reranker."""
    found = find_model(model, weights=False)
    on_gpu = any(machine.gpus for machine in machines or (get_local_machine(),))
    task = require_pooling_task(found.folder, model)
    shape = read_shape(found.folder, dtype="float32", pooling=task)
    is_large = shape.weights_bytes > MAX_FULL_BYTES
    lora = {"name": "lora", "r": RANK, "lora_alpha": 32, "target_modules": "all-linear"}
    if is_large:
        rows = 8
    elif on_gpu:
        rows = BATCH_SIZE
    else:
        rows = 32
    max_texts = rows * TRIPLET
    while rows > 1 and rows * texts_per_row > max_texts:
        rows //= 2

    values = {
        "model": {"source": model, "prompts": {"query": instruction}} if instruction else {"source": model},
        "name": name,
        "eval": held_out,
        "method": task,
        "adapter": lora if is_large else "full",
        "rows": rows,
        "batch_size": BATCH_SIZE,
    }
    listed = "".join(f"    - {to_inline_yaml(source)}\n" for source in sources)
    start = fill_template(MODEL, **values) + listed + fill_template(VALIDATION + TRAIN if held_out else TRAIN, **values)
    end = fill_template(EVALUATE + TAIL if held_out and ranks else TAIL, **values)

    tree = parse_value(apply_overrides(start + end, overrides), "the draft")
    draft = decode(TrainJob, Document("the draft", {"name": name, **tree}))
    num_eval = int(draft.data.eval is not None)  # their number does not matter, since they select no step
    workload = Workload(num_rows, num_rows, num_eval, num_parameters=shape.base).with_method(draft)
    return apply_overrides(start + render_reasons(choose_for_draft(draft, workload, overrides)) + end, overrides)


def scaffold_embed_job(
    sources: Sequence[str],
    *,
    model: str,
    name: str,
    machines: Sequence[Machine] = (),
    eval: Sequence[str] = (),
    overrides: Sequence[str] = (),
    **options: Any,
) -> Scaffold:
    """A job file that trains the embedder or reranker `model` on `sources`, whose other fields are `options`. `eval`
    names rows to validate on, and `overrides` change the job. Raises DataError for unusable data and ArtifactError for
    an unusable model."""
    is_reranker = require_pooling_task(find_model(model, weights=False).folder, model) == "rerank"
    own = find_own_split([DataSource(source=source, **options) for source in sources], eval)
    instruction = _find_instruction(own.train)
    specs = tuple(map_source(spec, used=["prompt"] if instruction else []) for spec in own.train)
    if not is_reranker:
        specs = tuple(map(keep_positives, specs))
    data = make_data_spec(specs, overrides)
    rows = read_retrieval_examples(data).train

    held_out = _choose_validation(data, own, len(rows), is_named=bool(eval), is_reranker=is_reranker)
    ranks = held_out is not None and _can_rank(data, EvalData.model_validate(held_out), is_reranker=is_reranker)
    job = render_embed_job(
        list(map(format_source, specs)),
        held_out,
        model=model,
        name=name,
        num_rows=len(rows),
        texts_per_row=max(_count_texts(row, is_reranker=is_reranker) for row in sample_evenly(rows, 100)),
        instruction=None if is_reranker else instruction,  # FlagEmbedding gives it only to rerankers that generate
        ranks=ranks,
        machines=machines,
        overrides=overrides,
    )
    text = fill_template(HEAD, name=name) + job

    decoded = decode_job(Document("the draft", parse_value(text, "the draft")))
    prepared = prepare_training(decoded)
    assert prepared.encoder is not None
    plan = make_plan(decoded, prepared, machines=machines)
    notes = [
        *_describe_sources(specs, prepared.examples, has_prompt=bool(decoded.model.prompts)),
        *_describe_example(prepared.examples.train[0], prepared.encoder.spec),
        *own.notes,
        f"loss       {plan.reasons['loss']}",
        f"steps      {plan.steps}, {plan.data.eval_examples} rows held out",
    ]
    if held_out and not ranks:
        notes.append("warning    only the loss is evaluated: no validation query has relevant and irrelevant documents")
    return Scaffold(text, (*notes, *(f"warning    {line}" for line in plan.warnings)))


def _choose_validation(
    data: DataSpec, own: OwnSplit, num_rows: int, *, is_named: bool, is_reranker: bool
) -> dict[str, Any] | None:
    """Returns the job's `data.eval`, and adds what it chose to the notes of `own`. If the user's validation rows cannot
    be read, that is an error only where the user named them with `--eval`, which `is_named` says."""
    train = data.train
    folders = [] if is_named else [one for one in train if _has_own_validation_files(one)]
    sources = [format_source(folder.model_copy(update={"filter": None})) for folder in folders]
    for source in own.held_out:
        name = describe_part(source)
        try:
            sources.append(format_source(_map_held_out(source, data)))
            own.notes.append(f"split      {name}: validated on, and not trained")
        except DataError as error:
            if is_named:
                raise
            own.notes.append(f"warning    {name}: is not used, since it is unlike the training rows: {error.found}")
    if sources:
        return {"sources": sources}

    split = choose_eval_split(num_rows)
    if split is None:
        return None
    section = {"split": split, "by_content": True}

    by, notes = find_retrieval_group(train, is_reranker=is_reranker)
    own.notes += notes
    if by is not None:
        section["by"] = by
    return section


def _has_own_validation_files(source: DataSource) -> bool:
    return (source.mapping is None or source.mapping.name != "beir") and has_split_files(source)


def _map_held_out(source: DataSource, data: DataSpec) -> DataSource:
    """The validation `source` with the mapping that reads it. Raises DataError if there is none."""
    held_out = EvalData(sources=(source.model_copy(update={"mapping": None}),))
    spec = inherit_mappings(data.model_copy(update={"eval": held_out}))
    assert spec.eval is not None
    mapped = map_source(spec.eval.sources[0])
    read_retrieval_examples(spec.model_copy(update={"eval": EvalData(sources=(mapped,))}))
    return mapped


def _find_instruction(sources: Sequence[DataSource]) -> str | None:
    """The `prompt` of rows in FlagEmbedding's layout, if all have the same."""
    prompts = set()
    for source in sources:
        if source.mapping is not None:
            return None
        for row in read_first_rows(source)[1]:
            prompt = row.value.get("prompt")
            if not (row.value.keys() >= {"query", "pos"} and isinstance(prompt, str)):
                return None
            prompts.add(prompt)
    return prompts.pop() if len(prompts) == 1 else None


def _can_rank(data: DataSpec, held_out: EvalData, *, is_reranker: bool) -> bool:
    examples = read_retrieval_examples(data.model_copy(update={"eval": held_out}))
    try:
        check_queries([Retrieval()], examples, is_reranker=is_reranker)
    except DataError:
        return False
    return True


def _count_texts(row: Example, *, is_reranker: bool) -> int:
    """The texts or pairs of `row` in a step. An embedder takes the query and one of the positives."""
    num_documents = len(list_documents(row))
    return num_documents if is_reranker else 2 + num_documents - len(list_positives(row))


def _describe_sources(sources: Sequence[DataSource], examples: DatasetSplits, *, has_prompt: bool) -> Iterator[str]:
    """Each source's rows and the role of each of its columns. `has_prompt`: `prompt` became the model's prompt."""
    for source, line in zip(sources, examples.formats, strict=False):
        yield f"read       {line}"
        mapping = source.mapping
        if not isinstance(mapping, RetrievalMapping):
            is_beir = mapping is not None and mapping.name == "beir"
            chat = "the prompt is the query, and the completion its positive"
            yield f"columns    {'a `score` above 0 is a positive, any other a negative' if is_beir else chat}"
            continue

        roles = list_roles(mapping) | ({"prompt": "instruction"} if has_prompt else {})
        yield f"columns    {', '.join(f'{role} `{make_visible(column)}`' for column, role in roles.items())}"
        if mapping.document and mapping.label:
            worst, best = mapping.label_range
            scale = f"from {worst:g}, irrelevant, to {best:g}, relevant"
            if mapping.min_relevance:
                least = worst + mapping.min_relevance * (best - worst)
                scale += f"; a positive needs {least:g}, and rows without one are skipped (`min_relevance`)"
            yield f"labels     {scale}"

    unused = examples.findings["unused_columns"]
    if has_prompt:
        unused = {source: rest for source, names in unused.items() if (rest := sorted(set(names) - {"prompt"}))}
    yield from describe_unread({**examples.findings, "unused_columns": unused})


def _describe_example(row: Example, spec: PoolingSpec) -> Iterator[str]:
    """The texts of `row` by their roles, each after the model's prompt."""
    is_reranker = spec.task == "rerank"
    query = spec.prompts[None if is_reranker else "query"] + get_query(row)
    if row.is_class:
        lines = [("text", query), ("positive", f"another text of the class {row.messages[-1]['content']}")]
    elif is_reranker:
        lines = [("query", query), *((f"label {label:.2g}", text) for text, label in list_documents(row))]
    else:
        lines = [("query", query)]
        for text, relevance in list_documents(row):
            lines.append(("positive" if relevance else "negative", spec.prompts["document"] + text))

    has_choice = not is_reranker and len(list_positives(row)) > 1
    yield f"example    {row.where}{'; each step draws one of its positives' if has_choice else ''}"
    for role, text in lines[: 1 + MAX_SHOWN_DOCUMENTS]:
        shown = make_visible(text[:MAX_SHOWN_CHARS]).replace("\n", "")
        yield f"           {role:<10} {shown}{' …' if len(text) > MAX_SHOWN_CHARS else ''}"
    if (num_more := len(lines) - 1 - MAX_SHOWN_DOCUMENTS) > 0:
        yield f"           and {num_more} more documents"
