"""Streams rows from JSON, CSV, Parquet, Arrow, Excel and text files, compressed or not.

JSON other than JSON lines is loaded at once; other formats hold one row or record batch in memory at a time.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from lmray.data.base import DataRow
from lmray.data.cells.class_labels import parse_class_names
from lmray.data.cells.column_types import FieldPath
from lmray.data.fields import has_field
from lmray.data.limits import MAX_ROW_BYTES, make_size_error
from lmray.data.readers.arrow_types import ArrowConverter, collect_day_fields, list_time_columns
from lmray.data.readers.blocks import RowBlock, parse_pieces
from lmray.data.readers.csv_files import read_csv
from lmray.data.readers.data_file import KNOWN_COLUMNS, DataFile, Quoting, raise_error
from lmray.data.readers.encodings import get_file_type
from lmray.data.readers.excel import read_excel
from lmray.data.readers.json_files import read_json_pieces
from lmray.data.readers.partitions import Partition, PartitionColumns
from lmray.data.readers.text_files import read_text
from lmray.data.values import drop_nulls
from lmray.errors import DataError

TABLES = (".jsonl", ".ndjson", ".json", ".csv", ".tsv", ".parquet", ".arrow", ".xlsx")
TEXTS = (".txt", ".text", ".md")
WITH_HEADER = (".csv", ".tsv", ".xlsx", ".txt", ".text")
SPREADSHEETS = (".xls", ".ods", ".numbers")
SPREADSHEET_HINT = "save the sheet as .xlsx or CSV UTF-8"
ARCHIVES = (".zip", ".tar", ".tgz", ".7z", ".rar")
SUFFIXES = (*TABLES, *TEXTS)
BATCH_ROWS = 1024
BINARY_BATCH_ROWS = 16
"""Rows per batch of a table that may have embedded images."""
_MAY_HOLD_NAN = re.compile(r"float|double|timestamp|extension")
"""Matches the name of an Arrow type that has NaN or NaT, at any depth."""


def read_rows(
    path: Path,
    display_name: str | None = None,
    *,
    encoding: str | None = None,
    columns: tuple[str, ...] = (),
    bad_row: Callable[[DataError], None] = raise_error,
    sheet: str | None = None,
    note: Callable[[str], None] = lambda text: None,
    header_row: int | None = None,
    partitions: tuple[Partition, ...] = (),
    find_day_fields: Callable[[], frozenset[FieldPath]] | None = None,
    quoting: Quoting | None = None,
    keeps_bad_cells: bool = False,
) -> Iterator[DataRow]:
    """Yields the records of `path` with their locations: `file:line` for JSON lines, text and CSV, else `file:row`.

    `display_name` replaces the path in messages; the other options are as in `DataFile`. Running text is one row with
    the column `text`, or several if it is long, so that a single-file corpus can be split and
    streamed. Raises DataError; errors of single rows go to `bad_row`.
    """
    columns = (*KNOWN_COLUMNS, *columns)
    name = display_name or str(path)
    file = DataFile(path, name, encoding, columns, bad_row, sheet, note, header_row, partitions, find_day_fields)
    return parse_pieces(read_pieces(replace(file, quoting=quoting, keeps_bad_cells=keeps_bad_cells)), bad_row)


def read_pieces(file: DataFile) -> Iterator[DataRow | RowBlock]:
    """Like `read_rows`, but JSON lines, Parquet and Arrow stay unparsed."""
    if file.sheet is not None and file.kind != ".xlsx":
        raise DataError(file.name, f"has no sheet `{file.sheet}`: it is not an .xlsx file", hint="remove `sheet`")
    if file.header_row is not None and file.kind not in WITH_HEADER:
        allowed = " ".join(WITH_HEADER)
        raise DataError(file.name, "has no header row", allowed=allowed, hint="remove `header_row`")
    read = _READERS.get(file.kind)
    if read is None and _is_parquet(file.path):  # Hive's files have no suffix
        read = _read_parquet
    if read is None:
        hint = None
        if file.kind in SPREADSHEETS:
            hint = SPREADSHEET_HINT
        elif file.kind in ARCHIVES:
            hint = "extract it"
        raise DataError(file.name, f"unknown file type `{file.kind}`", allowed=" ".join(SUFFIXES), hint=hint)
    with _explain_file_errors(file.name):
        pieces = read(file)
        if file.partitions:
            pieces = PartitionColumns(file.partitions, file.columns).add_to_pieces(pieces, file.bad_row)
        yield from pieces


def _is_parquet(path: Path) -> bool:
    with suppress(OSError), open(path, "rb") as file:
        return file.read(4) == b"PAR1"
    return False


@contextmanager
def _explain_file_errors(name: str) -> Iterator[None]:
    try:
        yield
    except UnicodeError as error:  # in a cell of a Parquet or Arrow file
        raise DataError(name, f"does not match its declared encoding: {error}", hint="save it as UTF-8") from None
    except OSError as error:
        raise DataError(name, f"cannot be read: {error.strerror or error}") from None


def _read_parquet(file: DataFile) -> Iterator[RowBlock]:
    def read_batches() -> Iterator[pa.RecordBatch]:
        batch_rows = _choose_batch_rows(pq.read_schema(file.path))
        options: Any = {} if batch_rows == BATCH_ROWS else {"buffer_size": 2**20, "pre_buffer": False}  # page by page
        return pq.ParquetFile(file.path, **options).iter_batches(batch_size=batch_rows)

    return _read_batches(file, "Parquet", read_batches)


def _choose_batch_rows(schema: pa.Schema) -> int:
    return BINARY_BATCH_ROWS if any("binary" in str(field.type) for field in schema) else BATCH_ROWS


def _read_arrow(file: DataFile) -> Iterator[RowBlock]:
    return _read_batches(file, "Arrow", lambda: _iter_arrow_batches(file.path))


def _iter_arrow_batches(path: Path) -> Iterator[pa.RecordBatch]:
    """`datasets` writes Arrow's stream format, pandas and Polars its file format."""
    with pa.memory_map(str(path)) as source:
        if source.read_at(min(6, source.size()), 0) == b"ARROW1":
            reader = _open_arrow_file(source, path)
            batches = map(reader.get_batch, range(reader.num_record_batches))
        else:
            batches = pa.ipc.open_stream(source)
        for batch in batches:
            batch.validate(full=True)  # Arrow trusts the offsets in a file
            batch_rows = _choose_batch_rows(batch.schema)
            yield from (batch.slice(first, batch_rows) for first in range(0, len(batch), batch_rows))


def _open_arrow_file(source: pa.NativeFile, path: Path) -> pa.ipc.RecordBatchFileReader:
    try:
        return pa.ipc.open_file(source)
    except TypeError as error:  # pandas cannot restore the type that it writes for a result of `pandas.cut`
        hint = "convert columns of intervals with `astype(str)`, and write the file again"
        raise DataError(str(path), f"has a column whose type cannot be read: {error}", hint=hint) from None


def scan_day_fields(paths: Sequence[Path]) -> frozenset[FieldPath]:
    """The fields that have only whole days in all the Parquet and Arrow files among `paths`."""

    def iter_batches() -> Iterator[pa.RecordBatch]:
        for path in paths:
            with suppress(pa.ArrowException, OSError):  # reported when the file's rows are read
                if get_file_type(path) == ".arrow":
                    yield from _iter_arrow_batches(path)
                elif _is_parquet(path) and (columns := list_time_columns(pq.read_schema(path))):
                    yield from pq.ParquetFile(path).iter_batches(batch_size=BATCH_ROWS, columns=columns)

    return collect_day_fields(iter_batches())


def _read_batches(
    file: DataFile, kind: str, read_batches: Callable[[], Iterator[pa.RecordBatch]]
) -> Iterator[RowBlock]:
    first = 0
    day_fields = frozenset[FieldPath]()
    try:
        for batch in read_batches():
            if not first and list_time_columns(batch.schema):
                day_fields = file.find_day_fields() if file.find_day_fields else scan_day_fields([file.path])
            if batch.nbytes > MAX_ROW_BYTES:  # otherwise none of its rows can be too large
                for row in range(len(batch)):
                    if batch.slice(row, 1).nbytes > MAX_ROW_BYTES:
                        raise make_size_error(f"{file.name}:{first + row + 1}")
            yield ArrowRows(file.name, kind, first, batch, day_fields, file.columns)
            first += len(batch)
    except (pa.ArrowException, OSError) as error:
        raise _make_corrupt_error(file.name, kind, first, error) from None


def _make_corrupt_error(name: str, kind: str, num_rows: int, error: Exception) -> DataError:
    found = f"is corrupt after row {num_rows}: {error}" if num_rows else f"is not a readable {kind} file: {error}"
    return DataError(name, found, hint="write the file again; it may have been truncated during a copy")


@dataclass(frozen=True)
class ArrowRows:
    """A `RowBlock` of the Parquet or Arrow file `name`, after its `first` rows."""

    name: str
    kind: str
    first: int
    batch: pa.RecordBatch
    day_fields: frozenset[FieldPath] = frozenset()
    columns: tuple[str, ...] = ()
    """The columns and nested fields that the job names."""

    @property
    def num_bytes(self) -> int:
        return self.batch.nbytes

    def __len__(self) -> int:
        return len(self.batch)

    def select(self, index: int) -> ArrowRows:
        return replace(self, first=self.first + index, batch=self.batch.slice(index, 1))

    def parse(self, bad_row: Callable[[DataError], None]) -> Iterator[DataRow]:
        with _explain_file_errors(self.name):
            try:
                values = self.batch.to_pylist()
                class_names = parse_class_names(self.batch.schema.metadata)
            except (pa.ArrowException, json.JSONDecodeError) as error:
                raise _make_corrupt_error(self.name, self.kind, self.first, error) from None
        for name, column in zip(self.batch.schema.names, self.batch.columns, strict=True):
            if _may_hold_nan(column):
                for value in values:
                    value[name] = replace_nans(value[name])
        nested = any(pa.types.is_nested(field.type) for field in self.batch.schema)
        converter = ArrowConverter(self.batch.schema, self.day_fields)
        for number, value in enumerate(map(converter.convert, values), start=self.first + 1):
            cells = drop_nested_nulls(value, self.columns) if nested else value
            yield DataRow(f"{self.name}:{number}", cells, class_names)

    def __reduce__(self) -> Any:
        """Pickles in Arrow's stream format: a pickled slice would hold the whole batch that it was cut from."""
        stream = pa.BufferOutputStream()
        with pa.ipc.new_stream(stream, self.batch.schema) as writer:
            writer.write_batch(self.batch)
        content = stream.getvalue().to_pybytes()
        return _load_arrow_rows, (self.name, self.kind, self.first, content, self.day_fields, self.columns)


def _load_arrow_rows(
    name: str, kind: str, first: int, stream: bytes, day_fields: frozenset[FieldPath], columns: tuple[str, ...]
) -> ArrowRows:
    return ArrowRows(name, kind, first, pa.ipc.open_stream(stream).read_next_batch(), day_fields, columns)


def _may_hold_nan(column: pa.Array) -> bool:
    """Spares `replace_nans` the columns of vectors, whose numbers it would visit one by one."""
    while isinstance(column.type, pa.LargeListType | pa.FixedSizeListType) or pa.types.is_list(column.type):
        column = column.flatten()
    if pa.types.is_floating(column.type):
        return bool(np.isnan(column.to_numpy(zero_copy_only=False)).any())
    return _MAY_HOLD_NAN.search(str(column.type)) is not None


def replace_nans(value: object) -> Any:
    """`value` with null for NaN and NaT, pandas' missing values, at any depth."""
    if isinstance(value, dict):
        return {key: replace_nans(item) for key, item in value.items()}
    if isinstance(value, list | tuple):  # the entries of a map are tuples
        return type(value)(map(replace_nans, value))
    is_missing = isinstance(value, float | np.floating | datetime) and value != value
    return None if is_missing else value


def drop_nested_nulls(value: dict[str, Any], named: Sequence[str] = ()) -> dict[str, Any]:
    """Drops null keys from nested objects: Arrow gives every object in a column the keys of all the others. A null
    among the `named` fields becomes a column, so that it is read as empty and not as missing."""
    cells = {column: drop_nulls(inner) for column, inner in value.items()}
    nested = (name for name in named if "." in name)
    return cells | {name: None for name in nested if not has_field(cells, name) and has_field(value, name)}


_READERS = {
    **dict.fromkeys((".jsonl", ".ndjson", ".json"), read_json_pieces),
    **dict.fromkeys((".csv", ".tsv"), read_csv),
    ".parquet": _read_parquet,
    ".arrow": _read_arrow,
    ".xlsx": read_excel,
    **dict.fromkeys(TEXTS, read_text),
}
