"""Finds which columns of a source its mapping reads, and which non-empty columns it does not."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

from lmray.data.base import DataRow
from lmray.errors import DataError

MAX_COLUMNS = 100
LIKELY_INPUT = frozenset(
    "system system_prompt history input context passage tools functions reasoning thinking label labels "  # noqa: SIM905
    "image images image_path image_url audio audios video videos".split()
)
"""Columns that are usually meant as model input or training target."""


class UnusedColumns:
    """Tracks the columns that `read`, a mapping's conversion, accesses in the rows of one source."""

    def __init__(self, read: Callable[[DataRow], object], *, used: Iterable[str] = ()):
        self._read = read
        self._used = set(used)
        self._unused = dict[str, None]()
        self._known = set(self._used)

    @property
    def names(self) -> list[str]:
        return list(self._unused)

    def fork(self) -> UnusedColumns:
        """A tracker for a shard, whose `names` are the non-empty columns that this one has not seen."""
        return UnusedColumns(_read_nothing, used=self._known)

    def knows(self, names: Sequence[str]) -> bool:
        """Whether the rows in which a fork found `names` would change nothing here."""
        return len(self._unused) >= MAX_COLUMNS or (len(names) < MAX_COLUMNS and self._known.issuperset(names))

    def add(self, row: DataRow) -> None:
        """`row` must be valid for `read`."""
        if row.value.keys() <= self._known or len(self._unused) >= MAX_COLUMNS:
            return
        new = [name for name, value in row.value.items() if name not in self._known and value not in (None, "", [], {})]
        if new:
            self._read(DataRow(row.where, _AccessRecorder(row.value, self._used), row.class_names))
            self._unused |= dict.fromkeys(name for name in new if name not in self._used)
            self._known.update(new)


def check_cells(row: DataRow, read: Callable[[DataRow], object], *, used: Iterable[str | None] = ()) -> None:
    """Raises the error of a bad cell of `row`, if `read` accesses its column or `used` names it."""
    if not row.bad_cells:
        return
    accessed = set(filter(None, used))
    with suppress(DataError):  # the caller meets it again, unless a bad cell is its cause
        read(DataRow(row.where, _AccessRecorder(row.value, accessed), row.class_names))
    for column, error in row.bad_cells.items():
        if column in accessed:
            raise error


def _read_nothing(row: DataRow) -> None:
    pass


class _AccessRecorder(dict[str, Any]):
    def __init__(self, columns: dict[str, Any], used: set[str]):
        super().__init__(columns)
        self._used = used

    def __getitem__(self, name: str) -> Any:
        self._used.add(name)
        return super().__getitem__(name)

    def get(self, name: str, default: object = None) -> Any:  # type: ignore[override]
        self._used.add(name)
        return super().get(name, default)
