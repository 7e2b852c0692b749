"""A data file and the options for reading it."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from lmray.common.units import human_bytes
from lmray.data.cells.column_types import FieldPath
from lmray.data.limits import MAX_ROW_BYTES, MAX_UNPACKED_BYTES, LimitError, make_size_error
from lmray.data.readers.encodings import check_decoded, get_file_type, iter_text
from lmray.data.readers.partitions import Partition
from lmray.errors import DataError

Quoting = Literal["csv", "none"]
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
CODE_FENCE = re.compile(r"(`{3,}|~{3,})[^`~,;|\t]*")
"""Matches a line of the Markdown code fence that a file may have been pasted with."""
SAMPLE_CHARS = 2**16
MIN_SAMPLE_LINES = 20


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
    """The encoding of a file that is not UTF-8 and has no byte order mark."""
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
    quoting: Quoting | None = None
    """Whether quotes enclose a table's cells, or are ordinary characters. Default: told from the file."""
    wants_plain_text: bool = False
    """The job says that the file is running text, whatever shape its lines have."""
    keeps_bad_cells: bool = False
    """Whether a table's rows are yielded with their `bad_cells`, for a caller that needs only some columns."""

    @property
    def kind(self) -> str:
        return get_file_type(self.path)

    def iter_numbered_lines(self) -> Iterator[tuple[int, str]]:
        """Yields lines that have yet to pass `check_decoded`. Raises LimitError for a line that is too long."""
        for number, line in enumerate(iter_text(self.path, self.name, self.encoding), start=1):
            if len(line) > MAX_ROW_BYTES:
                raise make_size_error(f"{self.name}:{number}")
            yield number, line

    def iter_lines(self) -> Iterator[str]:
        """Yields the lines with their line breaks. Raises DataError for a line that cannot be decoded."""
        return (check_decoded(line, self.name, number) for number, line in self.iter_numbered_lines())

    def read_all(self) -> str:
        """The whole text. Raises LimitError if it decompresses to too large a size."""
        limit = max(MAX_UNPACKED_BYTES, 4 * self.path.stat().st_size)
        pieces = []
        for piece in iter_text(self.path, self.name, self.encoding, by_line=False):
            pieces.append(piece)
            if sum(map(len, pieces)) > limit:
                allowed = f"{human_bytes(limit)} of JSON that is loaded at once"
                hint = "decompress it, or use JSON lines"
                raise LimitError(f"{self.name}:1", "is too large when decompressed", allowed=allowed, hint=hint)
        return check_decoded("".join(pieces), self.name)

    def read_sample(self) -> list[str]:
        """The first lines, from which the file's shape is told. An overlong line counts as several."""
        lines = []
        num_chars = 0
        for line in iter_text(self.path, self.name, self.encoding):
            lines.append(line)
            num_chars += len(line)
            if num_chars >= MAX_ROW_BYTES or (num_chars >= SAMPLE_CHARS and len(lines) >= MIN_SAMPLE_LINES):
                break
        return lines

    def count_known(self, cells: list[str]) -> int:
        """The number of `columns` among `cells`, ignoring case."""
        return len({cell.strip().casefold() for cell in cells} & {column.casefold() for column in self.columns})
