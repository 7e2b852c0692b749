"""A data file and the options for reading it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from lmray.common.units import human_bytes
from lmray.data.cells.column_types import FieldPath
from lmray.data.limits import MAX_ROW_BYTES, MAX_UNPACKED_BYTES, LimitError
from lmray.data.readers.encodings import BLANK, get_file_type, open_utf8
from lmray.data.readers.partitions import Partition
from lmray.errors import DataError

KNOWN_COLUMNS = (
    "messages",
    "conversations",
    "instruction",
    "output",
    "prompt",
    "completion",
    "chosen",
    "rejected",
    "text",
    "query",
    "anchor",
    "document",
    "passage",
)
"""The column names that identify a format."""


def raise_error(error: DataError) -> None:
    """The default `bad_row` callback: fails at the first unreadable row."""
    raise error


@dataclass(frozen=True)
class DataFile:
    """A file with its reader options."""

    path: Path
    name: str
    """Display name for messages."""
    encoding: str | None = None
    """Fallback encoding, for a file that is not UTF-8 and does not declare one."""
    columns: tuple[str, ...] = KNOWN_COLUMNS
    """Expected column names, used to tell the header from a title above it."""
    bad_row: Callable[[DataError], None] = raise_error
    """Called for each unreadable row; if it returns, reading continues."""
    sheet: str | None = None
    """The sheet to read from a workbook."""
    note: Callable[[str], None] = lambda text: None
    """Called with a note about content that is not read."""
    header_row: int | None = None
    """The row or line number of a table's header. Default: found by the table's shape."""
    partitions: tuple[Partition, ...] = ()
    """The columns that the names of its folders add."""
    find_day_fields: Callable[[], frozenset[FieldPath]] | None = None
    """Returns the fields that have only whole days in all files of the source. Default: those of this file."""

    @property
    def kind(self) -> str:
        return get_file_type(self.path)

    def open(self) -> BinaryIO:
        return open_utf8(self.path, self.encoding)

    def read_all(self) -> bytes:
        """The whole text. Raises LimitError if it decompresses to too large a size."""
        size = self.path.stat().st_size
        limit = max(MAX_UNPACKED_BYTES, 4 * size)
        content = bytearray()
        with self.open() as file:
            while len(content) <= limit and (chunk := file.read(MAX_ROW_BYTES)):
                content += chunk
        if len(content) > limit:
            allowed = f"{human_bytes(limit)} of JSON that is loaded at once"
            hint = "decompress it, or use JSON lines"
            raise LimitError(f"{self.name}:1", "is too large when decompressed", allowed=allowed, hint=hint)
        return bytes(content)

    def read_first_lines(self, count: int = 1) -> list[bytes]:
        """The first `count` non-blank lines, stripped. An overlong line counts as several."""
        lines = []
        with self.open() as file:
            for line in iter(lambda: file.readline(MAX_ROW_BYTES), b""):
                if stripped := line.strip(BLANK):
                    lines.append(stripped)
                if len(lines) == count:
                    break
        return lines

    def count_known(self, cells: list[str]) -> int:
        """The number of `columns` among `cells`, ignoring case."""
        return len({cell.strip().casefold() for cell in cells} & {column.casefold() for column in self.columns})
