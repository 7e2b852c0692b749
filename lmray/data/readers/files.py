"""Rows out of files, one at a time: JSON, CSV and its kin, Parquet, Arrow, Excel, plain text; packed or not.

JSON that is no lines is in memory as a whole while it is read; of the others, a row or a batch of them is.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from lmray.data.base import Row
from lmray.data.limits import MAX_ROW_BYTES, make_size_error
from lmray.data.readers.csv_files import Style, csv_rows, style_of
from lmray.data.readers.data_file import COLUMNS, DataFile, refuse
from lmray.data.readers.encodings import BROKEN, lines, own_encoding
from lmray.data.readers.excel import sheet_rows
from lmray.data.readers.json_files import json_rows
from lmray.data.values import drop_nulls
from lmray.errors import DataError

TABLES = (".jsonl", ".ndjson", ".json", ".csv", ".tsv", ".parquet", ".arrow", ".xlsx")
TEXTS = (".txt", ".text", ".md")
SHEETS, SHEET = (".xls", ".ods", ".numbers"), "save the sheet as .xlsx or CSV UTF-8"
ARCHIVES = (".zip", ".tar", ".tgz", ".7z", ".rar")
SUFFIXES = (*TABLES, *TEXTS)
BATCH_ROWS = 1024
PIECE = 65_536
"""Characters of a text after which the next blank line ends the row; where there is none, a line does after four
times as many."""


def read_rows(
    path: Path,
    shown: str | None = None,
    *,
    encoding: str | None = None,
    columns: tuple[str, ...] = (),
    bad_row: Callable[[DataError], None] = refuse,
    sheet: str | None = None,
    note: Callable[[str], None] = lambda text: None,
) -> Iterator[Row]:
    """Every record of `path` with its place: `file:line` for JSON lines, text and CSV, else `file:row`.

    `shown` stands for the path in messages, `encoding` is that of a file that neither says its own nor is UTF-8, and
    `columns` are looked for beside the known ones. A text file is one row with the column `text`; a longer one than
    PIECE is cut at blank lines, so that a corpus in one file can be split and is never in memory as a whole. Raises
    DataError; of single rows that cannot be read, `bad_row` is told, and where it returns, the next is read.
    """
    file = DataFile(path, shown or str(path), encoding, (*COLUMNS, *columns), bad_row, sheet, note)
    if sheet is not None and file.kind != ".xlsx":
        raise DataError(file.name, f"has no sheet `{sheet}`: it is no .xlsx file", hint="leave `sheet` out")
    read = _READERS.get(file.kind)
    if read is None:
        hint = SHEET if file.kind in SHEETS else "unpack it" if file.kind in ARCHIVES else None
        raise DataError(file.name, f"unknown kind of file `{file.kind}`", allowed=" ".join(SUFFIXES), hint=hint)
    try:
        yield from read(file)
    except BROKEN as error:
        raise DataError(file.name, f"cannot be unpacked: {error}", hint="copy or pack it again") from None
    except UnicodeError as error:
        raise DataError(file.name, f"is not what it says it is: {error}", hint="save it as UTF-8") from None
    except OSError as error:
        raise DataError(file.name, f"cannot be read: {error.strerror or error}") from None


def _text_rows(file: DataFile) -> Iterator[Row]:
    if file.kind != ".md" and (rows := _saved_as_text(file)):
        yield from rows
        return
    name, piece = file.name, list[str]()
    size, begin = 0, 1
    with file.open() as opened:
        for number, line in enumerate(lines(opened, name), start=1):
            piece.append(line.removesuffix("\r\n") + "\n" if line.endswith("\r\n") else line)
            size += len(line)
            if size >= PIECE and (not line.strip() or size >= 4 * PIECE):
                yield Row(f"{name}:{begin}", {"text": "".join(piece)})
                piece, size, begin = [], 0, number + 1
    if piece:
        yield Row(f"{name}:{begin}", {"text": "".join(piece)})


def _saved_as_text(file: DataFile) -> Iterator[Row] | None:
    """The rows of a table that only its name calls a text."""
    first = next(iter(file.first_lines()), b"")
    if first.startswith(b"{"):
        with suppress(ValueError, RecursionError):
            return json_rows(file) if file.names(list(json.loads(first))) else None
    style = _table_style(file)
    return csv_rows(file, style) if style else None


def _table_style(file: DataFile) -> Style | None:
    """That of a spreadsheet saved as text: its header names known columns, or it is in UTF-16 as Excel saves one."""
    style = style_of(file)
    is_even = style.is_even and style.delimiter == "\t"
    is_sheet = is_even and (style.named or own_encoding(file.path).startswith("utf-16"))
    return style if style.named > 1 or is_sheet else None


def _parquet_rows(data: DataFile) -> Iterator[Row]:
    return _batch_rows(data, "Parquet", lambda: pq.ParquetFile(data.path).iter_batches(batch_size=BATCH_ROWS))


def _arrow_rows(data: DataFile) -> Iterator[Row]:
    """`datasets` writes Arrow's stream format, pandas and Polars its file format."""

    def read_batches() -> Iterator[pa.RecordBatch]:
        with pa.memory_map(str(data.path)) as source:
            if source.read_at(min(6, source.size()), 0) == b"ARROW1":
                reader = pa.ipc.open_file(source)
                batches = map(reader.get_batch, range(reader.num_record_batches))
            else:
                batches = pa.ipc.open_stream(source)
            for batch in batches:
                batch.validate(full=True)  # Arrow trusts the offsets in a file
                yield from (batch.slice(first, BATCH_ROWS) for first in range(0, len(batch), BATCH_ROWS))

    return _batch_rows(data, "Arrow", read_batches)


def _batch_rows(data: DataFile, kind: str, read_batches: Callable[[], Iterator[pa.RecordBatch]]) -> Iterator[Row]:
    number, name = 0, data.name
    try:
        for batch in read_batches():
            for row in range(len(batch)) if batch.nbytes > MAX_ROW_BYTES else ():
                if batch.slice(row, 1).nbytes > MAX_ROW_BYTES:
                    raise make_size_error(f"{name}:{number + row + 1}")
            nested = any(pa.types.is_nested(field.type) for field in batch.schema)
            for value in batch.to_pylist():
                number += 1
                yield Row(f"{name}:{number}", without_gaps(value) if nested else value)
    except (pa.ArrowException, OSError) as error:
        found = f"is no readable {kind} file: {error}" if number == 0 else f"is damaged after row {number}: {error}"
        raise DataError(name, found, hint="write the file again; it may have been cut off while copied") from None


def without_gaps(value: dict[str, Any]) -> dict[str, Any]:
    """A row of an Arrow table whose nested objects lose the keys that hold nothing: Arrow gives every object in a
    column the keys of all others."""
    return {column: drop_nulls(inner) for column, inner in value.items()}


_READERS = {
    ".jsonl": json_rows,
    ".ndjson": json_rows,
    ".json": json_rows,
    ".csv": csv_rows,
    ".tsv": csv_rows,
    ".parquet": _parquet_rows,
    ".arrow": _arrow_rows,
    ".xlsx": sheet_rows,
    **dict.fromkeys(TEXTS, _text_rows),
}
