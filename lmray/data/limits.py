"""Limits on what a data file may hold, so that a damaged or hostile one is refused before it fills the memory."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, BinaryIO

from lmray.errors import DataError
from lmray.units import human_bytes

MAX_ROW_BYTES = 16 * 2**20
"""Of a line, a cell or a row, after decompression."""
MAX_UNPACKED_BYTES = 512 * 2**20
"""Of what is decompressed into memory as a whole."""
MAX_DEPTH = 100
"""Of lists and objects within each other."""


class LimitError(DataError):
    """Beyond a limit; `bad_rows: skip` does not apply, because the rest of the file may not be worth reading."""


def make_size_error(where: str) -> LimitError:
    hint = "split it into several rows, or see whether a line break or a closing quote is missing"
    return LimitError(where, "the row is too large", allowed=f"{human_bytes(MAX_ROW_BYTES)} a row", hint=hint)


def read_lines(file: BinaryIO, name: str) -> Iterator[tuple[int, bytes]]:
    """The lines of `file` with their numbers. Raises LimitError at one that is too long."""
    for number, line in enumerate(iter(lambda: file.readline(MAX_ROW_BYTES + 1), b""), start=1):
        if len(line) > MAX_ROW_BYTES:
            raise make_size_error(f"{name}:{number}")
        yield number, line


def check_depth(value: Any, where: str) -> None:
    """Raises DataError for a value that is nested too deeply."""
    level = [value]
    for _ in range(MAX_DEPTH):
        inner = (one.values() if type(one) is dict else one for one in level)
        if not (level := [item for items in inner for item in items if type(item) in (dict, list)]):
            return
    raise DataError(where, "is nested too deeply", allowed=f"{MAX_DEPTH} levels of lists and objects")
