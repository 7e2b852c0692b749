"""Rows for embedders and rerankers: a query with documents, or a text with its class."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field, model_validator

from lmray.config.writer import to_inline_yaml
from lmray.data.base import DataRow, Example, Mapping
from lmray.data.cells.retrieval_cells import (
    is_blank,
    is_conversation,
    parse_labels,
    parse_texts,
    read_document,
    read_texts,
)
from lmray.data.values import ERROR_VALUES
from lmray.errors import DataError

MISSING_TEXTS = ("nan", "NaN", "None", "null", "NULL", "<NA>", "NA", "N/A", "n/a", "\\N", "-")
"""What programs and people write for a negative that is missing."""
FILL_HINT = "fill it in, or leave such rows out with `data.bad_rows: skip`"


class Retrieval(Mapping):
    """A query with positives and optional hard negatives; a query with documents and their relevance; or a text and its
    class."""

    query: str = "query"
    """Column with the query, or with the text that has a class."""
    document: str | None = "positive"
    """Column with the document or a list of them, which are positives unless `label` says otherwise. `a.b` is the field
    `b` of the column `a`. Empty: the rows are texts with a class."""
    positives: tuple[str, ...] = ()
    """Columns with more positives: each holds a text, a list of texts, or nothing."""
    negatives: tuple[str, ...] = ()
    """Columns with hard negatives: each holds a text, a list of texts, or nothing."""
    label: str | None = None
    """Column with the relevance of each document, as a number or as yes or no; without `document`, with the class."""
    label_range: tuple[float, float] = (0.0, 1.0)
    """The labels of an irrelevant and of a fully relevant document, like `[0, 3]`: a relevance of 0 and of 1."""
    min_relevance: Annotated[float, Field(gt=0.0, le=1.0)] | None = None
    """For an embedder: documents of at least this relevance, from 0 to 1, are positives, and the row's others are hard
    negatives. Rows without a positive are left out, and counted. Empty: every document keeps its relevance."""

    @model_validator(mode="after")
    def _check_columns(self):
        if self.document is None and self.label is None:
            raise ValueError("needs `document` or `label`; hint: `{name: retrieval, document: null, label: COLUMN}`")
        if (self.positives or self.negatives) and self.label is not None:
            raise ValueError("rows with a `label` have no `positives` and `negatives`; hint: remove one of them")
        if not (self.document and self.label) and (self.min_relevance or self.label_range != (0, 1)):
            raise ValueError("`label_range` and `min_relevance` need `document` and `label`; hint: remove them")
        if self.label_range[0] == self.label_range[1]:
            raise ValueError("`label_range` needs two different labels; hint: `label_range: [0, 3]`")
        return self

    def accepts(self, row: DataRow) -> bool:
        if self.min_relevance is None:
            return True
        try:
            return max(self._read_relevances(row)) >= self.min_relevance
        except DataError:  # `to_example` reports it
            return True

    def describe_unused(self, row: DataRow) -> str | None:
        turns = row.value.get(self.query)
        if isinstance(turns, list) and is_conversation(turns) and turns[0]["role"] == "system":
            return "system turns are not read: an instruction for queries belongs in `model.prompts`"
        return None

    def to_example(self, row: DataRow) -> Example:
        query = self._read_query(row)
        if self.document is None:
            name = _read_single(row, self.label or "", "class")
            return Example(_make_turns(query, name), row.where, row.value, is_class=True)

        (document, relevance), *others = self._read_documents(row, self.document)
        if (query, document) == (self.query, self.document):
            raise DataError(row.where, "repeats the header", hint="remove the row")
        negatives = [text for column in self.negatives for text in _read_optional(row, column)]
        if not {document, *(text for text, _ in others)}.isdisjoint(negatives):
            raise DataError(row.where, "has its positive among its negatives", hint="remove that negative")
        return Example(
            _make_turns(query, document),
            row.where,
            row.value,
            negatives=tuple(negatives),
            relevance=relevance if self.label else None,
            other_documents=tuple(others),
        )

    def _read_query(self, row: DataRow) -> str:
        """The text of the row's query; if that column holds a conversation, its last user turn."""
        turns = _parse_single(row, self.query)
        if is_conversation(turns):
            asked = [turn.get("content") for turn in turns if turn["role"] == "user"]
            row = DataRow(row.where, {self.query: asked[-1:]})
        return _read_single(row, self.query, "query")

    def _read_documents(self, row: DataRow, column: str) -> list[tuple[str, float]]:
        """The row's documents with their relevance, the most relevant first. There is at least one."""
        texts = read_texts(get_cell(row, column), row.locate(column))
        texts += [text for other in self.positives for text in _read_optional(row, other)]
        if not any(map(str.strip, texts)):
            raise DataError(row.locate(column), f"has no {'document' if self.label else 'positive'}", hint=FILL_HINT)
        if self.label is None:
            return [(text, 1.0) for text in dict.fromkeys(texts) if text.strip()]

        relevances = self._read_relevances(row)
        if len(relevances) != len(texts):
            found = f"has {len(relevances)} label(s) for {len(texts)} document(s)"
            raise DataError(row.locate(self.label), found, allowed="one label for each document")
        if not all(map(str.strip, texts)):
            raise DataError(row.locate(column), "has a label for an empty document", hint=FILL_HINT)
        if self.min_relevance is not None:
            relevances = [float(relevance >= self.min_relevance) for relevance in relevances]
        return sorted(zip(texts, relevances, strict=True), key=lambda pair: -pair[1])

    def _read_relevances(self, row: DataRow) -> list[float]:
        assert self.label is not None
        cell = get_cell(row, self.label)
        labels = parse_labels(cell)
        irrelevant = self.label_range[0]
        low, high = sorted(self.label_range)
        allowed = f"a relevance from {low:g} to {high:g}, true or false, yes or no"
        if labels is None:
            raise DataError(row.locate(self.label), f"is {str(cell)[:40]!r}", allowed=allowed)
        if min(labels) < low or max(labels) > high:
            wider = self.model_copy(update={"label_range": (min(low, *labels), max(high, *labels))})
            hint = f"name the scale of the labels: `mapping: {format_mapping(wider)}`"
            raise DataError(row.locate(self.label), f"is {str(cell)[:40]!r}", allowed=allowed, hint=hint)
        return [abs(label - irrelevant) / (high - low) for label in labels]


def format_mapping(mapping: Retrieval) -> str:
    """`mapping` as one line of a job file."""
    columns = {"name": mapping.name, "query": mapping.query, "document": mapping.document}
    return to_inline_yaml(columns | mapping.model_dump(mode="json", exclude_defaults=True))


def get_cell(row: DataRow, column: str) -> Any:
    """The cell in `column`. For `a.b`, the field `b` of the object in `a`, or of each object of its list."""
    outer, _, inner = column.partition(".")
    cell = row.value.get(column)
    if cell is not None or not inner:
        return cell
    nested = parse_texts(row.value.get(outer), row.locate(outer))
    if isinstance(nested, list):
        return [item.get(inner) if isinstance(item, dict) else None for item in nested]
    return nested.get(inner) if isinstance(nested, dict) else None


def _make_turns(query: str, target: str) -> tuple[dict[str, Any], ...]:
    return {"role": "user", "content": query}, {"role": "assistant", "content": target}


def _parse_single(row: DataRow, column: str) -> Any:
    """The cell of a column that has one text in a row, which may well begin with a bracket."""
    cell = get_cell(row, column)
    try:
        return parse_texts(cell, row.locate(column))
    except DataError:
        if "role" in cell[:20] or "content" in cell[:20]:  # a conversation that is cut off
            raise
        return cell


def _read_single(row: DataRow, column: str, role: str) -> str:
    value = _parse_single(row, column)
    items = value if isinstance(value, list) else [value]
    if len(items) > 1:
        raise DataError(row.locate(column), f"holds {len(items)} items", hint=f"write a row for each {role}")
    if not items or is_blank(items[0]):
        raise DataError(row.locate(column), f"has no {role}", hint=FILL_HINT)
    if isinstance(items[0], bool):
        return str(items[0])
    return read_document(items[0], row.locate(column))


def _read_optional(row: DataRow, column: str) -> list[str]:
    texts = read_texts(get_cell(row, column), row.locate(column))
    if errors := ERROR_VALUES.intersection(texts):
        raise DataError(row.locate(column), f"holds the error value {min(errors)}", hint="correct the cell's formula")
    return [text for text in texts if text.strip() not in ("", *MISSING_TEXTS)]
