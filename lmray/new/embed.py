"""Generates the training job of `lmray new train --embed`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from lmray.config import Document, decode
from lmray.config.reader import parse_value
from lmray.config.writer import Scaffold
from lmray.data.base import Example
from lmray.data.examples import DatasetSplits
from lmray.data.guessing.own_split import OwnSplit, describe_part
from lmray.data.guessing.retrieval import list_roles
from lmray.data.mappings.retrieval import Retrieval as RetrievalMapping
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
from lmray.data.sources.source_rows import has_split_files, inherit_mappings
from lmray.data.spec import DataSource, DataSpec, EvalData
from lmray.errors import DataError
from lmray.job import TrainJob
from lmray.models.loading.source import find_model
from lmray.models.pooling.spec import PoolingSpec, read_pooling_spec, require_pooling_task
from lmray.new.train import format_source, make_data_spec, names_split, read_own_split, render_train_job
from lmray.train.planning.data_facts import describe_skipped, describe_unread, make_visible

MAX_SHOWN_DOCUMENTS = 4
MAX_SHOWN_CHARS = 100


def scaffold_embed_job(
    sources: Sequence[str],
    *,
    model: str,
    name: str,
    eval: Sequence[str] = (),
    overrides: Sequence[str] = (),
    **options: Any,
) -> Scaffold:
    """A job file that trains the embedder or reranker `model` on `sources`, whose other fields are `options`. `eval`
    names rows to validate on, and `overrides` change the job. Raises DataError for unusable data and ArtifactError for
    an unusable model."""
    folder = find_model(model, weights=False).folder
    task = require_pooling_task(folder, model)
    is_reranker = task == "rerank"
    own = read_own_split(sources, eval, overrides, options)
    instruction = _find_instruction(own.train)
    specs = tuple(map_source(spec, used=["prompt"] if instruction else []) for spec in own.train)
    if not is_reranker:
        specs = tuple(map(keep_positives, specs))
    data = make_data_spec(specs, overrides)
    examples = read_retrieval_examples(data, is_reranker=is_reranker)

    # Without a mapping, the plan would take short answers for labels, and train decisions.
    section: dict[str, Any] = {"train": [format_source(spec) | _name_format(spec) for spec in specs]}
    if held_out := _find_validation(data, own, is_named=bool(eval)):
        section["eval"] = {"sources": held_out}
    else:
        _, notes = find_retrieval_group(data.train, is_reranker=is_reranker, must_be_sure=not names_split(overrides))
        own.notes += notes
    tree = {"name": name, "model": {"source": model}, "data": section, "method": task}
    if instruction and not is_reranker:  # FlagEmbedding gives it only to rerankers that generate
        tree["model"] = {"source": model, "prompts": {"query": instruction}}
    text = render_train_job(tree, overrides)

    job = decode(TrainJob, Document("the draft", parse_value(text, "the draft")))
    notes = [
        *_describe_sources(specs, examples, has_prompt=bool(job.model.prompts)),
        *_describe_example(examples.train[0], read_pooling_spec(folder, task, job.model, may_quantize=True)),
        *own.notes,
        *describe_skipped(examples),
    ]
    return Scaffold(text, tuple(notes))


def _name_format(source: DataSource) -> dict[str, None]:
    return {"mapping": None} if source.mapping is None else {}


def _find_validation(data: DataSpec, own: OwnSplit, *, is_named: bool) -> list[dict[str, Any]]:
    """Returns the user's own validation sources, and adds what it found to the notes of `own`. If those rows cannot be
    read, that is an error only where the user named them with `--eval`, which `is_named` says."""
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
    return sources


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
