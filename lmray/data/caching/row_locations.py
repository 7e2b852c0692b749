"""Compact storage of `file:row` locations: twelve bytes each, formatted on access."""

from __future__ import annotations

from array import array
from collections.abc import Iterable

import numpy as np

from lmray.data.caching.lazy import LazySequence


class RowLocations(LazySequence[str]):
    """M locations: row `rows_M[i]` of file `names[files_M[i]]`. A location without a row number is just the name."""

    def __init__(self, names: tuple[str, ...], files_M: np.ndarray, rows_M: np.ndarray):
        self.names = names
        self.files_M = files_M
        self.rows_M = rows_M

    @classmethod
    def from_strings(cls, locations: Iterable[str]) -> RowLocations:
        builder = RowLocationsBuilder()
        for location in locations:
            builder.add(location)
        return builder.build()

    def __len__(self) -> int:
        return len(self.files_M)

    def item(self, index: int) -> str:
        name = self.names[self.files_M[index]]
        row = int(self.rows_M[index])
        return name if row == NO_ROW else f"{name}:{row}"

    def select(self, indices: np.ndarray) -> RowLocations:
        return RowLocations(self.names, self.files_M[indices], self.rows_M[indices])


NO_ROW = -1
NO_LOCATIONS = RowLocations((), np.zeros(0, np.int32), np.zeros(0, np.int64))


class RowLocationsBuilder:
    """Builds `RowLocations` incrementally."""

    def __init__(self):
        self.names: dict[str, int] = {}
        self._files = array("i")
        self._rows = array("q")

    def add(self, location: str) -> None:
        name, _, row = location.rpartition(":")
        if not (row.isascii() and row.isdigit() and str(int(row)) == row):  # would not round-trip as an int
            name = location
            row = NO_ROW
        self._files.append(self.names.setdefault(name, len(self.names)))
        self._rows.append(int(row))

    def extend(self, locations: RowLocations) -> None:
        files = np.array([self.names.setdefault(name, len(self.names)) for name in locations.names], dtype=np.int32)
        self._files.extend(files[locations.files_M].tolist())
        self._rows.extend(locations.rows_M.tolist())

    def build(self) -> RowLocations:
        files = np.array(self._files, dtype=np.int32)
        rows = np.array(self._rows, dtype=np.int64)
        return RowLocations(tuple(self.names), files, rows)
