"""Rows for embedders and rerankers: a query with a document, or a text with its class."""

from __future__ import annotations

from pydantic import model_validator

from lmray.data.base import DataRow, Example, Mapping
from lmray.data.cells import read_cell
from lmray.data.values import parse_bool
from lmray.errors import DataError


class Retrieval(Mapping):
    """A query with a positive and optional hard negatives; a query, a document and its relevance; or a text and its
    class."""

    query: str = "query"
    """Column with the query, or with the text that has a class."""
    document: str | None = "positive"
    """Column with the document, which is a positive unless `label` says otherwise. `a.b` is the field `b` of the column
    `a`. Empty: the rows are texts with a class."""
    negatives: tuple[str, ...] = ()
    """Columns with hard negatives: each holds a text, a list of texts, or nothing."""
    label: str | None = None
    """Column with the document's relevance, from 0 to 1 or as a boolean; without `document`, with the class."""

    @model_validator(mode="after")
    def _check_columns(self):
        if self.document is None and self.label is None:
            raise ValueError("needs `document` or `label`; hint: `{name: retrieval, document: null, label: COLUMN}`")
        if self.negatives and self.label is not None:
            raise ValueError("rows with a `label` have no `negatives`; hint: remove one of them")
        return self

    def to_example(self, row: DataRow) -> Example:
        query = self._read_query(row)
        target = _read_required(row, self.document or self.label or "", "positive" if self.document else "class")
        turns = {"role": "user", "content": query}, {"role": "assistant", "content": target}
        negatives = tuple(text for column in self.negatives for text in _read_negatives(row, column))
        if target in negatives:
            raise DataError(row.where, "has its positive among its negatives", hint="remove that negative")
        relevance = _read_relevance(row, self.label) if self.document and self.label else None
        is_class = self.document is None
        return Example(turns, row.where, row.value, negatives=negatives, relevance=relevance, is_class=is_class)

    def _read_query(self, row: DataRow) -> str:
        """The text of the row's query; if that column holds a conversation, its last user turn."""
        if isinstance(turns := row.value.get(self.query), list):
            asked = [turn.get("content") for turn in turns if isinstance(turn, dict) and turn.get("role") == "user"]
            row = DataRow(row.where, {self.query: asked[-1] if asked else turns})
        return _read_required(row, self.query, "query")


def _read_required(row: DataRow, column: str, role: str) -> str:
    outer, _, inner = column.partition(".")
    value = row.value.get(column)
    if value is None and inner and isinstance(nested := row.value.get(outer), dict):
        value = nested.get(inner)
    if isinstance(value, list) and len(value) == 1:
        value = value[0]
    if value is None or value == [] or (isinstance(value, str) and not value.strip()):
        hint = "fill it in, or leave such rows out with `data.bad_rows: skip`"
        raise DataError(row.locate(column), f"has no {role}", hint=hint)
    if isinstance(value, list):
        raise DataError(row.locate(column), f"holds {len(value)} items", hint=f"write a row for each {role}")
    return read_cell(DataRow(row.where, {column: value}), column)


def _read_negatives(row: DataRow, column: str) -> list[str]:
    value = row.value.get(column)
    cells = [cell for cell in (value if isinstance(value, list) else [value]) if cell is not None]
    return [text for cell in cells if (text := read_cell(DataRow(row.where, {column: cell}), column)).strip()]


def _read_relevance(row: DataRow, column: str) -> float:
    value = row.value.get(column)
    try:
        relevance = float(flag if (flag := parse_bool(value)) is not None else value)  # type: ignore[arg-type]
    except (TypeError, ValueError):
        relevance = -1.0
    if not 0 <= relevance <= 1:
        raise DataError(row.locate(column), f"is {str(value)[:40]!r}", allowed="a relevance from 0 to 1, true or false")
    return relevance
