"""One file of data as its readers see it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from lmray.data.limits import MAX_ROW_BYTES, MAX_UNPACKED_BYTES, LimitError
from lmray.data.readers.encodings import BLANK, kind_of, open_utf8
from lmray.errors import DataError
from lmray.units import human_bytes

COLUMNS = ("messages", "conversations", "instruction", "output", "prompt", "completion", "chosen", "rejected", "text")
"""By which lmray knows what rows are."""


def refuse(error: DataError) -> None:
    """Stops at the first row that cannot be read."""
    raise error


@dataclass(frozen=True)
class DataFile:
    """A file, and what reading it takes."""

    path: Path
    name: str
    """Stands for it in messages."""
    encoding: str | None = None
    """Of a file that neither says its own nor is UTF-8."""
    columns: tuple[str, ...] = COLUMNS
    """Some of which its header names: by these a header is told from a title above it."""
    bad_row: Callable[[DataError], None] = refuse
    """Is told of a row that cannot be read; where it returns, the next row is."""
    sheet: str | None = None
    """Of a workbook."""
    note: Callable[[str], None] = lambda text: None
    """Is told of what in the file is not read."""

    @property
    def kind(self) -> str:
        return kind_of(self.path)

    def open(self) -> BinaryIO:
        """Its text as UTF-8, from the beginning."""
        return open_utf8(self.path, self.encoding)

    def read_whole(self) -> bytes:
        """Its text. Raises LimitError where it is packed and too large to unpack into memory."""
        size = self.path.stat().st_size
        limit, content = max(MAX_UNPACKED_BYTES, 4 * size), bytearray()
        with self.open() as file:
            while len(content) <= limit and (chunk := file.read(MAX_ROW_BYTES)):
                content += chunk
        if len(content) > limit:
            allowed, hint = f"{human_bytes(limit)} of JSON that is read whole", "unpack it, or write one row a line"
            raise LimitError(f"{self.name}:1", "is too large when unpacked", allowed=allowed, hint=hint)
        return bytes(content)

    def first_lines(self, count: int = 1) -> list[bytes]:
        """The first that are not blank, stripped; one that is too long counts as several."""
        found = []
        with self.open() as file:
            for line in iter(lambda: file.readline(MAX_ROW_BYTES), b""):
                if stripped := line.strip(BLANK):
                    found.append(stripped)
                if len(found) == count:
                    break
        return found

    def names(self, cells: list[str]) -> int:
        """How many of `columns` are among `cells`, in whatever letters."""
        return len({cell.strip().casefold() for cell in cells} & {column.casefold() for column in self.columns})
