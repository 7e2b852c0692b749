"""Reads the data of an embedder or a reranker, and finds which column is what."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from lmray.data.base import DataRow, Example
from lmray.data.examples import DatasetSplits, read_examples
from lmray.data.guess import guess_source, read_head
from lmray.data.mappings.retrieval import Retrieval
from lmray.data.provenance import COLUMN as PROVENANCE
from lmray.data.spec import READER_FIELDS, DataSource, DataSpec
from lmray.errors import DataError

QUERY_COLUMNS = ("query", "anchor", "question", "sentence1", "text", "sentence", "utterance")
DOCUMENT_COLUMNS = ("positive", "pos", "document", "passage", "sentence2", "answer", "response")
LABEL_COLUMNS = ("label", "relevance", "score", "category", "intent", "class")
NEGATIVE_COLUMN = re.compile(r"(hard_)?(neg|negatives?)(_?\d+)?")


@dataclass(frozen=True)
class Query:
    text: str
    gains: dict[str, float]
    """The documents that are judged for it, with their relevance."""


def read_retrieval_examples(spec: DataSpec) -> DatasetSplits:
    """`read_examples`, with the mapping of `map_source` for each source that names none."""
    held_out = spec.eval and spec.eval.model_copy(update={"sources": tuple(map(map_source, spec.eval.sources))})
    return read_examples(spec.model_copy(update={"train": tuple(map(map_source, spec.train)), "eval": held_out}))


def map_source(source: DataSource) -> DataSource:
    """`source` with a mapping: `retrieval` by its column names, else as for a language model, whose prompt is then the
    query, and whose completion the positive. Raises DataError."""
    if source.mapping is not None:
        return source
    options = source.model_dump(include=READER_FIELDS)
    mapping = _guess_mapping(read_head(source.source, **options, split="train")[1])
    return source.model_copy(update={"mapping": mapping or guess_source(source.source, **options)[0].mapping})


def _guess_mapping(head: Sequence[DataRow]) -> Retrieval | None:
    if isinstance(provenance := head[0].value.get(PROVENANCE), dict) and "passage" in provenance:
        return Retrieval(query="messages", document=f"{PROVENANCE}.passage")
    names = {name.casefold(): name for row in head for name in row.value}
    query, document, label = (
        next((names[name] for name in known if name in names), None)
        for known in (QUERY_COLUMNS, DOCUMENT_COLUMNS, LABEL_COLUMNS)
    )
    if query is None or (document is None and label is None):
        return None
    negatives = tuple(name for folded, name in names.items() if NEGATIVE_COLUMN.fullmatch(folded))
    is_graded = label is not None and label.casefold() in LABEL_COLUMNS[:3] and not negatives
    label = label if document is None or is_graded else None
    return Retrieval(query=query, document=document, negatives=negatives if document else (), label=label)


def get_query(example: Example) -> str:
    """Raises DataError for plain text, and for a conversation that is more than a question and its answer."""
    turns = [turn for turn in example.messages if turn["role"] != "system"]
    if len(turns) != 2 or not turns[0]["content"].strip():
        allowed = "`query` and `positive`; `query`, `document` and `label`; or `text` and `label`"
        hint = "name the columns: `mapping: {name: retrieval, query: COLUMN, document: COLUMN}`"
        raise DataError(example.where, "is not a query with a document or a class", allowed=allowed, hint=hint)
    return turns[0]["content"]


def list_documents(example: Example) -> list[tuple[str, float]]:
    """The documents of a row with their relevance, its own first."""
    relevance = 1.0 if example.relevance is None else example.relevance
    return [(example.messages[-1]["content"], relevance), *((text, 0.0) for text in example.negatives)]
