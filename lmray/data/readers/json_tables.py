"""Whole tables in one JSON object: LMFlow's `{type, instances}`, and data frames in each form that pandas writes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from lmray.data.readers.data_file import DataFile
from lmray.errors import DataError

_TURN = {"role", "from", "content", "value", "text", "type"}
"""Keys of what is one cell of a row, and no column of a table."""


def table_rows(value: dict[str, Any], file: DataFile, where: str) -> Iterable[Any] | None:
    """The rows in `value`; None where it is a row itself."""
    if is_lmflow(value):
        return _instances(value, where)
    data, columns, parts = value.get("data") or [], value.get("columns"), list(value.values())
    if _all(list, data) and isinstance(columns, list):  # orient="split"
        return [dict(zip(map(str, columns), row, strict=False)) for row in data]
    if _all(dict, data) and not {"role", "from"} & data[0].keys():  # orient="table"
        return data
    if _all(dict, parts):
        return parts if _are_rows(value, file) else _by_column(value)
    sizes = {0 if _all(dict, part) else len(part) for part in parts} if _all(list, parts) else {0}
    if len(sizes) == 1 and any(sizes):  # lists of cells, and no row with a list of turns
        return [dict(zip(value, row, strict=True)) for row in zip(*parts, strict=True)]
    return None


def is_lmflow(value: dict[str, Any]) -> bool:
    return "instances" in value and "type" in value


def _instances(value: dict[str, Any], where: str) -> list[Any]:
    """Each with the type that LMFlow gives all of them."""
    instances = value["instances"]
    if not isinstance(instances, list):
        found = f"is one JSON object with {', '.join(value)}"
        hint = "write the rows as an array, or one object a line"
        raise DataError(where, found, allowed="an array, JSON lines, or {type, instances}", hint=hint)
    return [{**one, "type": value["type"]} if isinstance(one, dict) else one for one in instances]


def _all(kind: type, values: Any) -> bool:
    return isinstance(values, list) and bool(values) and all(isinstance(one, kind) for one in values)


def _are_rows(value: dict[str, Any], file: DataFile) -> bool:
    """Whether the objects in `value` are rows by their labels (orient="index"), and not columns by their names."""
    outer, inner = file.names(list(value)), file.names(list(next(iter(value.values()))))
    return not outer and (inner > 1 or all(label.isdigit() for label in value))


def _by_column(value: dict[str, dict[str, Any]]) -> list[dict[str, Any]] | None:
    """pandas' default: of each column, what it holds by the label of the row."""
    labels = dict.fromkeys(label for column in value.values() for label in column)
    if _TURN & labels.keys():
        return None
    return [{name: column.get(label) for name, column in value.items()} for label in labels]
