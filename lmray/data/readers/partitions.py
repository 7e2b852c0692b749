"""Hive partitioning: a folder named `COLUMN=VALUE` holds that column of all rows below it.

A name has no type, so the value is text, like a cell of a CSV file: `zip=00123` keeps its zeros.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from urllib.parse import unquote

from lmray.config.paths import is_partition, leave_partitions
from lmray.data.base import DataRow
from lmray.data.readers.blocks import RowBlock
from lmray.data.readers.unused_columns import LIKELY_INPUT
from lmray.errors import DataError

NULLS = ("__HIVE_DEFAULT_PARTITION__", "NULL")
"""How a null is written; the second by DuckDB."""


@dataclass(frozen=True)
class Partition:
    """A column that a folder gives to its rows."""

    column: str
    value: str | None
    is_inside_source: bool
    """False if the source's own path has the folder. That may be no partition, like `prompt=v2/train.jsonl`."""


def find_partitions(
    root: Path, files: Sequence[Path], *, full_root: Path | None = None
) -> dict[Path, tuple[Partition, ...]]:
    """The partitions of each of `files`: its folders below `root`, and those that `root` ends with. `full_root` is the
    absolute path of a relative `root`."""
    full_root = full_root or root
    named = full_root.relative_to(leave_partitions(full_root)).parts
    outer = [_parse_folder(name, is_inside_source=False) for name in named]
    by_folder = {}
    for folder in {file.parent for file in files}:
        names = filter(is_partition, folder.relative_to(root).parts)
        by_folder[folder] = [*outer, *(_parse_folder(name, is_inside_source=True) for name in names)]

    nans = _find_nans(partition for partitions in by_folder.values() for partition in partitions)
    return {
        file: tuple(replace(one, value=None) if one in nans else one for one in by_folder[file.parent])
        for file in files
    }


def _parse_folder(name: str, *, is_inside_source: bool) -> Partition:
    column, _, value = name.partition("=")
    return Partition(_unescape(column), None if value in NULLS else _unescape(value), is_inside_source)


def _unescape(text: str) -> str:
    try:
        return unquote(text, errors="strict")
    except UnicodeDecodeError:  # its writer escapes nothing
        return text


def _find_nans(partitions: Iterable[Partition]) -> set[Partition]:
    """Those that are NaN in a column of numbers. Among words, `nan` is one: the code of a language."""
    columns = defaultdict[str, set[Partition]](set)
    for partition in partitions:
        if partition.value is not None:
            columns[partition.column].add(partition)

    found = set[Partition]()
    for column in columns.values():
        nans = {one for one in column if str(one.value).lower() == "nan"}
        others = column - nans
        if others and all(isinstance(_parse_value(str(one.value)), int | float) for one in others):
            found |= nans
    return found


def _parse_value(text: str) -> int | float | datetime | str:
    """The number or time that `text` spells, else the text in one letter case."""
    for parse in (int, float, datetime.fromisoformat):
        with suppress(ValueError):
            return parse(text)
    return text.casefold()


def _agrees(cell: object, text: str) -> bool:
    """Whether `text` can be how a writer spelled `cell` in a folder's name."""
    if cell == text or not isinstance(cell, str | int | float):  # each writer spells other types in its own way
        return True
    own = _parse_value(str(cell))
    named = _parse_value(text)
    if isinstance(own, float) and isinstance(named, int | float):
        return math.isclose(own, named, rel_tol=1e-6)  # the column may be float32
    return own == named


@dataclass(frozen=True)
class PartitionColumns:
    """Adds the partitions of one file to its rows."""

    partitions: tuple[Partition, ...]
    expected: tuple[str, ...]
    """The columns that a mapping may read. Only there is it an error if a row contradicts its folder."""

    def add_to_pieces(
        self, pieces: Iterable[DataRow | RowBlock], bad_row: Callable[[DataError], None]
    ) -> Iterator[DataRow | RowBlock]:
        for piece in pieces:
            if isinstance(piece, DataRow):
                yield from self.add_to_rows([piece], bad_row)
            else:
                yield PartitionedRows(piece, self)

    def add_to_rows(self, rows: Iterable[DataRow], bad_row: Callable[[DataError], None]) -> Iterator[DataRow]:
        for row in rows:
            try:
                complete = self._add(row)
            except DataError as error:
                bad_row(error)
            else:
                yield complete

    def _add(self, row: DataRow) -> DataRow:
        """`row` with the partitions. A cell that it has stays: some writers keep the column, with its type."""
        cells = dict(row.value)
        for partition in self.partitions:
            cell = cells.get(partition.column)
            is_written_nan = partition.value is None and cell in ("nan", "NaN")  # in a CSV file
            if partition.column in cells and not partition.is_inside_source and not is_written_nan:
                continue  # also an empty cell stays: `input=raw/` may be only a name
            if cell is None or cell == "" or is_written_nan:
                cells[partition.column] = partition.value
            else:
                self._check_cell(row, cell, partition)
        return replace(row, value=cells)

    def _check_cell(self, row: DataRow, cell: object, partition: Partition) -> None:
        if partition.value is None or _agrees(cell, partition.value):
            return
        if partition.column.casefold() in {name.casefold() for name in (*self.expected, *LIKELY_INPUT)}:
            found = f"is {str(cell)[:40]!r}, but the name of its folder says {partition.value!r}"
            hint = "remove the column from the file, or the `=` from the folder's name"
            raise DataError(row.locate(partition.column), found, hint=hint)


@dataclass(frozen=True)
class PartitionedRows:
    """A `RowBlock` of a file in partition folders."""

    block: RowBlock
    columns: PartitionColumns

    @property
    def num_bytes(self) -> int:
        return self.block.num_bytes

    def __len__(self) -> int:
        return len(self.block)

    def select(self, index: int) -> PartitionedRows:
        return replace(self, block=self.block.select(index))

    def parse(self, bad_row: Callable[[DataError], None]) -> Iterator[DataRow]:
        return self.columns.add_to_rows(self.block.parse(bad_row), bad_row)
