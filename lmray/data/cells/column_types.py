"""Turns typed cells, such as dates and float32, into JSON's types, alike for files, DataFrames and Datasets.

How a time is written depends on its column: `2025-03-01` if the column has only whole days, and else
`2025-03-01 00:00:00`. So rows take two passes: `DayFields` sees all of them, and then `format_times` writes each.

No library is imported to recognize its types. A program that holds such an object has imported the library already.
"""

from __future__ import annotations

import base64
import math
import os
import sys
from collections.abc import Collection, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from lmray.errors import DataError

FieldPath = tuple[str, ...]
"""A column, followed by the keys of a field that is nested in it. The items of a list have the path of the list."""
MIDNIGHT = " 00:00:00"


def format_scalar(value: object) -> str:
    """The text of a number, a time or a UUID. Raises TypeError for any other value."""
    if isinstance(value, timedelta):
        return _format_duration(value)
    if isinstance(value, Decimal):
        return f"{value:f}"  # `str` writes a database's 0.00000000 as 0E-8
    if not isinstance(value, int | float | date | time | UUID):
        raise TypeError(type(value).__name__)
    return str(value)


def _format_duration(value: timedelta) -> str:
    """Writes `value` as pandas does, since Arrow returns a DataFrame's duration as Python's."""
    if is_instance(value, "pandas", "Timedelta"):
        return str(value)
    clock = (datetime.min + timedelta(seconds=value.seconds, microseconds=value.microseconds)).time()
    return f"{value.days} days {'+' if value.days < 0 else ''}{clock}"


def convert_row(row: object, where: str) -> dict[str, Any]:
    """`row` in JSON's types, with None for every kind of missing value. Timestamps and durations are left to
    `format_times`. Raises DataError."""
    if not isinstance(row, Mapping):
        allowed = 'a dict, like {"prompt": ..., "completion": ...} or {"text": ...}'
        raise DataError(where, f"is of type `{type(row).__name__}`", allowed=allowed)
    return {str(column): convert_cell(cell, f"{where}: column `{column}`") for column, cell in row.items()}


def convert_cell(cell: Any, where: str) -> Any:
    """One cell of `convert_row`."""
    if cell is None or isinstance(cell, str | int):
        return cell
    if isinstance(cell, float):
        return None if math.isnan(cell) else cell
    if isinstance(cell, Mapping):
        if isinstance(cell.get("bytes"), bytes):  # an image, as `datasets` stores it
            cell = {**cell, "bytes": base64.b64encode(cell["bytes"]).decode()}
        return {str(key): convert_cell(inner, where) for key, inner in cell.items()}
    if isinstance(cell, list | tuple):
        return [convert_cell(inner, where) for inner in cell]

    pandas = sys.modules.get("pandas")
    if pandas is not None and (cell is pandas.NA or cell is pandas.NaT):
        return None
    if isinstance(cell, Decimal) and cell.is_nan():
        return None
    if isinstance(cell, datetime | timedelta):
        return cell
    if isinstance(cell, date | time | Decimal | UUID):
        return format_scalar(cell)
    if pandas is not None and isinstance(cell, pandas.Interval | pandas.Period):
        return str(cell)
    if isinstance(cell, os.PathLike):  # an image, which does not lie beside the snapshot
        return os.path.abspath(cell)
    if is_instance(cell, "torch", "Tensor") and str(cell.dtype) in ("torch.float32", "torch.float16"):
        cell = cell.numpy(force=True)
    if is_instance(cell, "numpy", "ndarray") or is_instance(cell, "numpy", "generic"):
        cell = cast_for_python(cell)
    if hasattr(cell, "tolist"):  # an array, a tensor, or one of their scalars
        return convert_cell(cell.tolist(), where)

    allowed = "text, numbers, dates, paths, and lists and dicts of them"
    hint = "drop or convert the column; images in memory need a `datasets.Dataset` with the feature `Image`"
    raise DataError(where, f"holds a value of type `{type(cell).__name__}`", allowed=allowed, hint=hint)


def cast_for_python(values: Any) -> Any:
    """A NumPy array or scalar in a dtype for which `tolist` gives the values that NumPy prints."""
    kind = values.dtype.kind
    if kind == "f" and values.dtype != float:  # a float32 of 4.2 would be trained as the text 4.199999809265137
        return values.astype(str).astype(float)
    if kind in ("M", "m"):  # a date or a duration in nanoseconds would become a number
        return values.astype(f"{kind}8[us]")
    return values


def is_instance(value: object, module: str, name: str) -> bool:
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


class DayFields:
    """Finds the columns and nested fields whose timestamps or durations are all whole days."""

    def __init__(self):
        self._seen = set[FieldPath]()
        self.with_time = set[FieldPath]()
        """The fields that are known to have a time of day, or a time zone."""

    @property
    def paths(self) -> frozenset[FieldPath]:
        return frozenset(self._seen - self.with_time)

    def add(self, value: object, path: FieldPath = ()) -> None:
        """Takes note of a row, or of the value of the field at `path`."""
        if isinstance(value, str):
            if value.endswith(MIDNIGHT):  # a text among dates must not be shortened with them
                self.with_time.add(path)
        elif isinstance(value, dict):
            for key, inner in value.items():
                self.add(inner, (*path, key))
        elif isinstance(value, list):
            for inner in value:
                self.add(inner, path)
        elif isinstance(value, datetime | timedelta) and value == value:  # NaT is a `datetime` too
            self._seen.add(path)
            if not format_scalar(value).endswith((MIDNIGHT, " +00:00:00")):
                self.with_time.add(path)


def format_times(value: object, day_fields: Collection[FieldPath], path: FieldPath = ()) -> Any:
    """A row, or the value of the field at `path`, with its timestamps and durations as text. In `day_fields` they have
    no time of day, also if `format_scalar` has written them already."""
    if isinstance(value, dict):
        return {key: format_times(inner, day_fields, (*path, key)) for key, inner in value.items()}
    if isinstance(value, list):
        return [format_times(inner, day_fields, path) for inner in value]
    if isinstance(value, datetime | timedelta):
        value = format_scalar(value)
    if isinstance(value, str) and path in day_fields:
        return value.removesuffix(MIDNIGHT).replace(" days +00:00:00", " days")
    return value


def convert_rows(rows: Sequence[object], noun: str) -> list[dict[str, Any]]:
    """All `rows` of a table in JSON's types. Raises DataError, which calls the third row `NOUN 3`."""
    converted = [convert_row(row, f"{noun} {number}") for number, row in enumerate(rows, start=1)]
    day_fields = DayFields()
    day_fields.add(converted)
    return format_times(converted, day_fields.paths)
