"""Reads CSV as programs and spreadsheets write it, detecting the delimiter and the header."""

from __future__ import annotations

import csv
import json
from ast import literal_eval
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from io import StringIO
from itertools import chain, islice
from typing import Any

from lmray.data.base import DataRow
from lmray.data.limits import MAX_ROW_BYTES, make_size_error
from lmray.data.readers.data_file import DataFile
from lmray.data.readers.encodings import iter_lines
from lmray.errors import DataError

DELIMITERS = (",", ";", "\t", "|")
_SAMPLE_BYTES = 1 << 16
"""Bytes sampled to detect the delimiter."""
_MAX_HEADER_SEARCH = 10
"""Maximum number of records searched for the header."""
_SEP = "sep="
"""Excel's delimiter declaration, on a line above the header."""
Record = tuple[str, list[str]]
"""A location and its cells."""


@dataclass(frozen=True)
class CsvDialect:
    """The detected dialect of a CSV file."""

    delimiter: str
    skip_initial_space: bool = False
    """A space follows each delimiter and is not part of the cell."""
    is_rectangular: bool = False
    """The sampled records all have the same number of cells, and more than one."""
    num_known_columns: int = 0
    """Number of known column names in the header."""


def read_csv(file: DataFile, dialect: CsvDialect | None = None) -> Iterator[DataRow]:
    """Yields the rows of `file` with their line numbers. Blank records are skipped."""
    csv.field_size_limit(MAX_ROW_BYTES)  # the default of 128 KiB is shorter than a document
    dialect = dialect or sniff_dialect(file)
    with file.open() as opened:
        text = iter_lines(opened, file.name)
        reader = csv.reader(text, delimiter=dialect.delimiter, skipinitialspace=dialect.skip_initial_space, strict=True)
        yield from convert_records(_read_records(reader, file), file, dialect.delimiter)


def convert_records(records: Iterator[Record], file: DataFile, delimiter: str) -> Iterator[DataRow]:
    """Converts `records` to rows, using the header found among the first few."""
    header, records = _find_header(records, file)
    names = _read_column_names(header, file) if header else []
    for where, record in _convert_literals(records):
        try:
            row = DataRow(where, _zip_cells(names, record, where, delimiter))
        except DataError as error:
            file.bad_row(error)
        else:
            yield row


def sniff_dialect(file: DataFile) -> CsvDialect:
    """Picks the delimiter that gives the most known column names, then one that gives a rectangular table. The fallback
    is a comma, or a tab for `.tsv`."""
    with file.open() as opened:
        sample = opened.read(_SAMPLE_BYTES)
    text = sample.decode("utf-8", "replace")
    declared = text[len(_SEP) : len(_SEP) + 1]
    if text[: len(_SEP)].lower() == _SEP and text[len(_SEP) + 1 :].lstrip(declared)[:1] in ("\r", "\n"):
        return CsvDialect(declared)
    default = "\t" if file.kind == ".tsv" else ","
    is_truncated = len(sample) == _SAMPLE_BYTES
    delimiters = sorted(DELIMITERS, key=lambda delimiter: delimiter != default)
    dialects = [_try_delimiter(text, delimiter, file, is_truncated) for delimiter in delimiters]
    return max(dialects, key=lambda dialect: (dialect.num_known_columns, dialect.is_rectangular))


def _try_delimiter(text: str, delimiter: str, file: DataFile, is_truncated: bool) -> CsvDialect:
    records = []
    with suppress(csv.Error):  # a sample may end within a cell
        reader = csv.reader(StringIO(text, newline="\n"), delimiter=delimiter)
        records += islice((record for record in reader if any(record)), 2 * _MAX_HEADER_SEARCH)
    if is_truncated and len(records) < 2 * _MAX_HEADER_SEARCH:
        records = records[:-1]
    if not records:
        return CsvDialect(delimiter)
    widths = {len(record) for record in records}
    header = max(records[:_MAX_HEADER_SEARCH], key=file.count_known)
    spaced = len(header) > 1 and all(name.startswith(" ") and name not in file.columns for name in header[1:])
    return CsvDialect(delimiter, spaced, len(widths) == 1 and widths != {1}, file.count_known(header))


def _read_records(reader: Any, file: DataFile) -> Iterator[Record]:
    line = 1
    while True:
        where = f"{file.name}:{line}"
        try:
            record = next(reader, None)
        except csv.Error as error:
            if "field limit" in str(error):
                raise make_size_error(where) from None
            problem = _make_malformed_error(where, error, reader.line_num - line)
            if "end of data" in str(error):  # an unclosed quote has consumed the rest of the file
                raise problem from None
            file.bad_row(problem)
            record = []
        if record is None:
            return
        line = reader.line_num + 1
        if any(map(str.strip, record)):
            yield where, record


def _make_malformed_error(where: str, error: csv.Error, extra_lines: int) -> DataError:
    hint = 'quote cells that contain a comma, a quote or a line break, and double the quotes inside: "say ""hi"""'
    extent = f" in {extra_lines + 1} lines" if extra_lines > 0 else ""
    return DataError(where, f"malformed CSV{extent}: {error}", hint=hint)


def _find_header(records: Iterator[Record], file: DataFile) -> tuple[Record | None, Iterator[Record]]:
    """The header and the records below it. The header is the first record, unless that is a title: a record with no
    known column and fewer filled cells than a later one that has a known column."""
    above = list[Record]()
    for record in islice(records, _MAX_HEADER_SEARCH):
        filled = sum(map(bool, record[1]))
        if file.count_known(record[1]) and all(sum(map(bool, title)) < filled for _, title in above):
            return record, records
        above.append(record)
    return (above[0], chain(above[1:], records)) if above else (None, records)


def _convert_literals(records: Iterator[Record]) -> Iterator[Record]:
    """Converts Python literals like `[{'role': 'user', ...}]`, which pandas writes, to JSON."""
    first = next(records, None)
    if first is None:
        return
    literal_columns = [column for column, cell in enumerate(first[1]) if cell.startswith("[{'")]
    for record in chain([first], records):
        for column in literal_columns:
            if column < len(record[1]):
                record[1][column] = _literal_to_json(record[1][column])
        yield record


def _literal_to_json(cell: str) -> str:
    """`cell` as JSON, or unchanged if it is not a Python literal."""
    try:
        return json.dumps(literal_eval(cell.replace("}\n {", "}, {")), ensure_ascii=False)  # numpy writes no commas
    except (ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
        return cell


def _read_column_names(header: Record, file: DataFile) -> list[str]:
    where, cells = header
    names = [name if name in file.columns else name.strip() for name in cells]
    if duplicates := sorted({name for name in names if name and names.count(name) > 1}):
        raise DataError(where, f"the header names a column twice: {', '.join(duplicates)}")
    return names


def _zip_cells(names: list[str], record: list[str], where: str, delimiter: str) -> dict[str, str]:
    """Maps column names to cells. Trailing unnamed columns may be missing."""
    if len(record) != len(names) and (any(record[len(names) :]) or any(names[len(record) :])):
        sign = {",": "comma", ";": "semicolon", "\t": "tab"}.get(delimiter, delimiter)
        too_long_hint = f"quote cells that contain a {sign}; delete any lines above the header"
        hint = too_long_hint if len(record) > len(names) else "check for a missing quote"
        found = f"has {len(record)} fields, the header {len(names)}: {', '.join(names)}"
        raise DataError(where, found, hint=hint)
    return dict(zip(names, record, strict=False))
