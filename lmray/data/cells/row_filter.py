"""The `filter` of a source, which keeps rows by the values of their columns."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Annotated, Literal

from pydantic import BeforeValidator

from lmray.config.writer import to_inline_yaml
from lmray.data.base import DataRow
from lmray.data.cells.spellings import quote_labels
from lmray.data.cells.text import format_cell, read_label
from lmray.data.fields import get_field, has_field, list_neighbors
from lmray.errors import DataError, did_you_mean

MAX_REMEMBERED = 20
"""Values of a column that are kept for the error of a filter that no row passes."""
FORMS = "write a value, a list of values, or bounds: `{split: train, language: [en, de], rating: {min: 3}}`"


def _check_condition(condition: object) -> object:
    """Gives one error for a wrong condition, where pydantic would give one for each form."""
    if isinstance(condition, Mapping):
        are_numbers = all(type(bound) in (int, float) and math.isfinite(bound) for bound in condition.values())
        if not condition or not condition.keys() <= {"min", "max"} or not are_numbers:
            raise ValueError(f"is {dict(condition)}, but bounds are the numbers `min` and `max`; hint: {FORMS}")
        if condition.get("min", -math.inf) > condition.get("max", math.inf):
            raise ValueError("has a `min` above its `max`, which no row can meet; hint: swap them")
        return condition

    values = condition if isinstance(condition, list | tuple) else [condition]
    if not values or not all(isinstance(value, str | int | float | None) for value in values):
        raise ValueError(f"is {condition!r}; hint: {FORMS}")
    return condition


Value = str | bool | int | float | None
Condition = Value | tuple[Value, ...] | dict[Literal["min", "max"], int | float]
RowFilter = dict[str, Annotated[Condition, BeforeValidator(_check_condition)]]


def read_value(row: DataRow, column: str) -> str:
    """The text that a filter compares: empty for a missing cell, and the name for a `ClassLabel`. Raises DataError."""
    if column in row.class_names:
        return read_label(row, column, {})
    return (format_cell(get_field(row.value, column)) or "").strip()


def _fold(text: str) -> str | float:
    """A CSV file has `4` where a DataFrame has `4.0`, and a spreadsheet writes `TRUE`."""
    try:
        number = float(text)
    except ValueError:
        return text.strip().casefold()
    return number if abs(number) < 2**53 else text.strip().casefold()  # long ids would be rounded to one number


class FilteredRows:
    """The `rows` of `source` that meet all `conditions`. They can be iterated once."""

    def __init__(
        self, rows: Iterable[DataRow], conditions: RowFilter | None, source: str, bad_row: Callable[[DataError], None]
    ):
        self._rows = rows
        self._conditions = conditions or {}
        self._source = source
        self._bad_row = bad_row
        self._allowed = dict[str, set[str | float]]()
        for column, condition in self._conditions.items():
            if not isinstance(condition, dict):
                values = condition if isinstance(condition, tuple) else (condition,)
                self._allowed[column] = {_fold(format_cell(value) or "") for value in values}
        self._seen = {column: dict[str, None]() for column in self._conditions}
        self.num_left_out = 0

    def __iter__(self) -> Iterator[DataRow]:
        """Raises DataError at the end if the rows lack a column of the filter, or none of them passes."""
        if not self._conditions:
            yield from self._rows
            return

        row = None
        num_kept = 0
        missing = list(self._conditions)
        for row in self._rows:
            if missing:
                missing = [column for column in missing if not has_field(row.value, column)]
            try:
                failed = [column for column in self._conditions if not self._passes(row, column)]
            except DataError as error:
                self._bad_row(error)
                continue
            if failed:
                self.num_left_out += 1
            else:
                num_kept += 1
                yield row

        where = f"data source `{self._source}`"
        if row is not None and missing:
            names = list_neighbors(row.value, missing[0])
            hint = did_you_mean(missing[0], names) or "remove the column from the source's `filter`"
            found = f"has no column `{missing[0]}`, which its `filter` names"
            raise DataError(where, found, allowed=", ".join(names), hint=hint)
        if self.num_left_out and not num_kept:
            found = f"none of its {self.num_left_out} rows passes `filter: {self._format_conditions()}`"
            allowed = "; ".join(f"`{column}` has {quote_labels(values)}" for column, values in self._seen.items())
            raise DataError(where, found, allowed=allowed, hint="change or remove the source's `filter`")

    def _passes(self, row: DataRow, column: str) -> bool:
        text = read_value(row, column)
        if len(self._seen[column]) < MAX_REMEMBERED:
            self._seen[column][text] = None

        value = _fold(text)
        bounds = self._conditions[column]
        if not isinstance(bounds, dict):
            return value in self._allowed[column]
        if not text:
            return False
        if isinstance(value, str):
            found = f"is {quote_labels([text])}, but the source's `filter` has bounds for it"
            hint = "correct the cell, or list the values to keep"
            raise DataError(row.locate(column), found, allowed="a number, or an empty cell", hint=hint)
        return bounds.get("min", -math.inf) <= value <= bounds.get("max", math.inf)

    def _format_conditions(self) -> str:
        conditions = self._conditions.items()
        return to_inline_yaml({column: list(one) if isinstance(one, tuple) else one for column, one in conditions})
