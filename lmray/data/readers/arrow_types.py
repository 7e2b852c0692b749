"""Applies `lmray.data.cells.column_types` to rows from Arrow, whose Python values have lost their column's type."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from importlib import import_module
from typing import Any
from uuid import UUID

import numpy as np
import pyarrow as pa

from lmray.data.cells.column_types import DayFields, FieldPath, cast_for_python, format_scalar, format_times

_NEEDS_CONVERSION = re.compile(r"float|date|time|duration|decimal|extension")
"""Matches the name of an Arrow type that JSON lacks, at any depth. A float64 is called `double`."""
_HAS_TIMES = re.compile(r"timestamp\[|duration\[")


def list_time_columns(schema: pa.Schema) -> list[str]:
    """The columns that `collect_day_fields` needs to see."""
    return [field.name for field in schema if _HAS_TIMES.search(str(field.type))]


def collect_day_fields(batches: Iterable[pa.RecordBatch | pa.Table]) -> frozenset[FieldPath]:
    """The columns and nested fields that have only whole days in all `batches` of a source."""
    day_fields = DayFields()
    for batch in batches:
        names = list_time_columns(batch.schema)
        for name, column in zip(batch.schema.names, batch.columns, strict=True):
            if name not in names:
                continue
            chunks = column.chunks if isinstance(column, pa.ChunkedArray) else [column]
            for chunk in chunks:
                for path, times in _iter_times(chunk, (name,)):
                    if path not in day_fields.with_time:
                        day_fields.add(times.unique().to_pylist(), path)
    return day_fields.paths


def _iter_times(array: pa.Array, path: FieldPath) -> Iterator[tuple[FieldPath, pa.Array]]:
    """Yields the timestamps or durations of each field in `array`, with the field's path."""
    if pa.types.is_timestamp(array.type) or pa.types.is_duration(array.type):
        yield path, array
    elif pa.types.is_dictionary(array.type):
        yield from _iter_times(array.dictionary_decode(), path)
    elif pa.types.is_struct(array.type):
        for field, inner in zip(array.type, array.flatten(), strict=True):
            yield from _iter_times(inner, (*path, field.name))
    elif _is_list(array.type):
        yield from _iter_times(array.flatten(), path)


def _is_list(data_type: pa.DataType) -> bool:
    return pa.types.is_list(data_type) or isinstance(data_type, pa.LargeListType | pa.FixedSizeListType)


def _find_period_frequency(field: pa.Field) -> str | None:
    """The frequency of a column of pandas' periods, such as months, which Arrow holds as their numbers since 1970."""
    if isinstance(field.type, pa.ExtensionType):
        return field.type.freq if field.type.extension_name == "pandas.period" else None
    metadata = field.metadata or {}  # the type is known only to a process in which pandas has registered it
    if metadata.get(b"ARROW:extension:name") == b"pandas.period":
        return json.loads(metadata[b"ARROW:extension:metadata"])["freq"]
    return None


class ArrowConverter:
    """Converts the rows of a table with `schema`. `day_fields` is the result of `collect_day_fields`, or None to leave
    timestamps and durations as they are."""

    def __init__(self, schema: pa.Schema, day_fields: Collection[FieldPath] | None):
        self._types = {field.name: field.type for field in schema if _NEEDS_CONVERSION.search(str(field.type))}
        self._day_fields = day_fields
        self._periods = {field.name: frequency for field in schema if (frequency := _find_period_frequency(field))}

    def convert(self, row: dict[str, Any]) -> dict[str, Any]:
        """`row`, whose NaN and NaT must be null already, in JSON's types. Bytes, such as images, stay bytes."""
        for name, frequency in self._periods.items():
            if isinstance(row.get(name), int):
                row = row | {name: str(import_module("pandas").Period(ordinal=row[name], freq=frequency))}
        types = self._types.items()
        return row | {name: self._convert(row[name], data_type, (name,)) for name, data_type in types if name in row}

    def _convert(self, value: object, data_type: pa.DataType, path: FieldPath) -> object:
        if isinstance(value, datetime | timedelta):
            return value if self._day_fields is None else format_times(value, self._day_fields, path)
        if isinstance(value, date | time | Decimal | UUID):
            return format_scalar(value)
        if isinstance(data_type, pa.BaseExtensionType):
            return self._convert(value, data_type.storage_type, path)
        if pa.types.is_dictionary(data_type):
            return self._convert(value, data_type.value_type, path)

        is_float = isinstance(value, float | np.floating)  # older releases of pyarrow give a float16 as NumPy's
        if is_float and (pa.types.is_float32(data_type) or pa.types.is_float16(data_type)):
            return cast_for_python(np.array(value, f"float{data_type.bit_width}")).item()
        if isinstance(value, dict) and pa.types.is_struct(data_type):
            types = {field.name: field.type for field in data_type}
            return {key: self._convert(inner, types.get(key, pa.null()), (*path, key)) for key, inner in value.items()}
        if isinstance(value, list) and pa.types.is_map(data_type):
            return [(key, self._convert(inner, data_type.item_type, path)) for key, inner in value]
        if isinstance(value, list) and _is_list(data_type):
            if pa.types.is_float32(data_type.value_type):  # Arrow writes a vector's numbers much faster than NumPy
                return pa.array(value, pa.float32()).cast(pa.string()).cast(pa.float64()).to_pylist()
            return [self._convert(inner, data_type.value_type, path) for inner in value]
        return value
