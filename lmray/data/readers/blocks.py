"""Blocks of rows that are read but not yet parsed, so that another process can parse them."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Protocol, TypeVar

from lmray.data.base import DataRow
from lmray.errors import DataError

_Item = TypeVar("_Item")


class RowBlock(Protocol):
    """Consecutive rows of one file. It can be pickled."""

    @property
    def num_bytes(self) -> int: ...

    def __len__(self) -> int: ...

    def select(self, index: int) -> RowBlock:
        """The block of the row at `index` alone."""
        ...

    def parse(self, bad_row: Callable[[DataError], None]) -> Iterator[DataRow]:
        """Yields the rows. Errors of single rows go to `bad_row`."""
        ...


@dataclass(frozen=True)
class ReadFailure:
    """The error that ended the reading of a source. It is raised after the rows before it."""

    error: DataError


Piece = DataRow | RowBlock | DataError | ReadFailure
"""A part of a source: a parsed row, unparsed rows, the error of an unreadable row, or a failure."""


def parse_pieces(pieces: Iterable[Piece], bad_row: Callable[[DataError], None]) -> Iterator[DataRow]:
    for piece in pieces:
        if isinstance(piece, DataRow):
            yield piece
        elif isinstance(piece, DataError):
            bad_row(piece)
        elif isinstance(piece, ReadFailure):
            raise piece.error
        else:
            yield from piece.parse(bad_row)


def measure_piece(piece: Piece) -> tuple[int, int]:
    """The number of rows, and about that of their bytes."""
    if isinstance(piece, DataRow):
        return 1, len(pickle.dumps(piece.value))
    return (1, 0) if isinstance(piece, DataError | ReadFailure) else (len(piece), piece.num_bytes)


def iter_batches(
    items: Iterable[_Item], measure: Callable[[_Item], tuple[int, int]], *, max_rows: int, max_bytes: int
) -> Iterator[list[_Item]]:
    """Yields lists of `items`, each ending with the item that reaches a limit. `measure` gives an item's rows and
    bytes. An error from `items` is raised after the items before it."""
    batch: list[_Item] = []
    num_rows = num_bytes = 0
    try:
        for item in items:
            batch.append(item)
            item_rows, item_bytes = measure(item)
            num_rows += item_rows
            num_bytes += item_bytes
            if num_rows >= max_rows or num_bytes >= max_bytes:
                yield batch
                batch = []
                num_rows = num_bytes = 0
    except Exception:
        if batch:
            yield batch
        raise
    if batch:
        yield batch
