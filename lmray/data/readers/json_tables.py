"""Tables in a single JSON object: LMFlow's `{type, instances}`, and every `orient` of a pandas DataFrame."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from lmray.data.readers.data_file import DataFile
from lmray.errors import DataError

_CELL_KEYS = {"role", "from", "content", "value", "text", "type"}
"""Keys that mark an object as a cell of one row rather than a column of a table."""


def extract_rows(value: dict[str, Any], file: DataFile, where: str) -> Iterable[Any] | None:
    """The rows in `value`; None if it is itself a row."""
    if is_lmflow(value):
        return _read_instances(value, where)
    data, columns, parts = value.get("data") or [], value.get("columns"), list(value.values())
    if _is_list_of(list, data) and isinstance(columns, list):  # orient="split"
        return [dict(zip(map(str, columns), row, strict=False)) for row in data]
    if _is_list_of(dict, data) and not {"role", "from"} & data[0].keys():  # orient="table"
        return data
    if _is_list_of(dict, parts):
        return parts if _are_rows(value, file) else _read_columns(value)
    sizes = {0 if _is_list_of(dict, part) else len(part) for part in parts} if _is_list_of(list, parts) else {0}
    if len(sizes) == 1 and any(sizes):  # columns of cells, not one row with a list of turns
        return [dict(zip(value, row, strict=True)) for row in zip(*parts, strict=True)]
    return None


def is_lmflow(value: dict[str, Any]) -> bool:
    return "instances" in value and "type" in value


def _read_instances(value: dict[str, Any], where: str) -> list[Any]:
    """LMFlow's instances, each tagged with the file's type."""
    instances = value["instances"]
    if not isinstance(instances, list):
        found = f"is one JSON object with {', '.join(value)}"
        hint = "write the rows as an array, or one object per line"
        raise DataError(where, found, allowed="an array, JSON lines, or {type, instances}", hint=hint)
    return [{**item, "type": value["type"]} if isinstance(item, dict) else item for item in instances]


def _is_list_of(kind: type, values: Any) -> bool:
    return isinstance(values, list) and bool(values) and all(isinstance(item, kind) for item in values)


def _are_rows(value: dict[str, Any], file: DataFile) -> bool:
    """True if `value` maps row labels to rows (orient="index") rather than names to columns."""
    outer, inner = file.count_known(list(value)), file.count_known(list(next(iter(value.values()))))
    return not outer and (inner > 1 or all(label.isdigit() for label in value))


def _read_columns(value: dict[str, dict[str, Any]]) -> list[dict[str, Any]] | None:
    """pandas' default layout: column name -> row label -> cell."""
    labels = dict.fromkeys(label for column in value.values() for label in column)
    if _CELL_KEYS & labels.keys():
        return None
    return [{name: column.get(label) for name, column in value.items()} for label in labels]
