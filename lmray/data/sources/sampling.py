"""Samples large data instead of preparing it, for `lmray check`. A sample has cache entries of its own."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Literal, NamedTuple, NoReturn, TypeVar

from lmray.common.logs import get_logger
from lmray.data.base import DataRow
from lmray.data.caching import parallel
from lmray.data.readers.blocks import Piece, ReadFailure, measure_piece, parse_pieces
from lmray.data.sources.detect import HEAD_ROWS
from lmray.errors import DataError

logger = get_logger(__name__)

MIN_ROWS = 400
"""A source of no more rows is never sampled, however large they are."""
SAMPLE_SHARDS = 2
"""A source's sample has between half and all of this size."""
SAMPLE_HINT = "`lmray check --full` reads every row"
_MODE: ContextVar[Literal["off", "if large", "on"]] = ContextVar("whether data is sampled", default="off")
_Result = TypeVar("_Result")


class _LargeDataError(Exception):
    """The data is large, and not in the cache."""


class _Draw(NamedTuple):
    """A row, or its error, which stays in the sample while `rank` is below the sampling rate."""

    rank: float
    piece: Piece
    num_bytes: int


def sample_large_data(*, enabled: bool = True) -> AbstractContextManager[None]:
    """A context in which `call_or_sample` may sample."""
    return _set_mode("if large" if enabled else "off")


@contextmanager
def _set_mode(mode: Literal["off", "if large", "on"]) -> Iterator[None]:
    token = _MODE.set(mode)
    try:
        yield
    finally:
        _MODE.reset(token)


def is_sampling() -> bool:
    return _MODE.get() == "on"


def call_or_sample(prepare: Callable[[], _Result]) -> _Result:
    """Calls `prepare`. Within `sample_large_data`, if that meets large data that is not cached, calls it again with
    every source sampled."""
    if _MODE.get() != "if large":
        return prepare()
    try:
        with parallel.use_pool(_refuse), _set_mode("off"):
            return prepare()
    except _LargeDataError:
        pass
    try:
        with parallel.use_pool(None), _set_mode("on"):
            return prepare()
    except DataError:
        logger.warning(f"note: the data is large, so only a sample was checked; {SAMPLE_HINT}")
        raise


def _refuse() -> NoReturn:
    raise _LargeDataError


def draw_sample(pieces: Iterable[Piece], *, shard_rows: int) -> tuple[list[Piece], int]:
    """The first rows, which tell the format, and a seeded random sample of the others, in order; and the number of all
    rows. Only sampled rows are parsed."""
    chance = random.Random(0)
    rate = 1.0
    drawn = list[_Draw]()
    num_rows = num_bytes = 0
    for piece in pieces:
        if isinstance(piece, ReadFailure):
            raise piece.error
        for index in range(1 if isinstance(piece, DataRow | DataError) else len(piece)):
            num_rows += 1
            rank = chance.random() if num_rows > HEAD_ROWS else 0.0
            if rank >= rate:
                continue
            for row in _parse_row(piece, index):
                drawn.append(_Draw(rank, row, measure_piece(row)[1]))
                num_bytes += drawn[-1].num_bytes
            is_heavy = num_bytes > SAMPLE_SHARDS * parallel.SHARD_BYTES and len(drawn) > MIN_ROWS
            if is_heavy or len(drawn) > SAMPLE_SHARDS * shard_rows:
                rate /= 2
                drawn = [draw for draw in drawn if draw.rank < rate]
                num_bytes = sum(draw.num_bytes for draw in drawn)
    return [draw.piece for draw in drawn], num_rows if rate < 1 else len(drawn)


def _parse_row(piece: Piece, index: int) -> list[Piece]:
    """The row at `index` of `piece` or its error; nothing for a blank line."""
    if isinstance(piece, DataRow | DataError | ReadFailure):
        return [piece]
    errors: list[Piece] = []
    return [*parse_pieces([piece.select(index)], errors.append), *errors]
