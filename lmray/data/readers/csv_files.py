"""Reads CSV as programs and spreadsheets write it, detecting the delimiter and the header."""

from __future__ import annotations

import csv
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from io import StringIO
from itertools import islice
from typing import Any

from lmray.data.base import DataRow
from lmray.data.limits import MAX_ROW_BYTES, make_size_error
from lmray.data.readers.data_file import DataFile, raise_error
from lmray.data.readers.encodings import iter_lines
from lmray.data.readers.tables import MAX_HEADER_SEARCH, SEPARATOR_LINE, Record, convert_records, find_header
from lmray.data.values import ERROR_VALUES
from lmray.errors import DataError

DELIMITERS = (",", ";", "\t", "|")
_SAMPLE_BYTES = 1 << 16
"""Bytes sampled to detect the delimiter."""
_OPENING_FENCE = re.compile(r"(`{3,}|~{3,})[^`~,;|\t]*")
_CLOSING_FENCE = re.compile(r"`{3,}|~{3,}")


@dataclass(frozen=True)
class CsvDialect:
    """The detected dialect of a CSV file."""

    delimiter: str
    skip_initial_space: bool = False
    """A space follows each delimiter and is not part of the cell."""
    is_rectangular: bool = False
    """The sampled records from the header on all have the same number of cells, and more than one."""
    num_known_columns: int = 0
    """Number of known column names in the header."""


def read_csv(file: DataFile, dialect: CsvDialect | None = None) -> Iterator[DataRow]:
    """Yields the rows of `file` with their line numbers. Blank records are skipped."""
    csv.field_size_limit(MAX_ROW_BYTES)  # the default of 128 KiB is shorter than a document
    dialect = dialect or sniff_dialect(file)
    with file.open() as opened:
        text = iter_lines(opened, file.name)
        reader = csv.reader(text, delimiter=dialect.delimiter, skipinitialspace=dialect.skip_initial_space, strict=True)
        yield from convert_records(_drop_code_fence(_read_records(reader, file), file), file, dialect.delimiter)


def find_sheet_rows(file: DataFile, lines: Collection[int]) -> dict[int, int]:
    """For each of `lines` on which a record starts, the row in which a spreadsheet shows that record. The two differ
    below a cell with a line break. Raises DataError, csv.Error or OSError if the file cannot be read."""
    csv.field_size_limit(MAX_ROW_BYTES)
    dialect = sniff_dialect(file)
    last_line = max(lines)
    rows = {}
    with file.open() as opened:
        text = iter_lines(opened, file.name)
        reader = csv.reader(text, delimiter=dialect.delimiter, skipinitialspace=dialect.skip_initial_space)
        line = 1
        for row, _ in enumerate(reader, start=1):
            if line in lines:
                rows[line] = row
            line = reader.line_num + 1
            if line > last_line:
                break
    return rows


def sniff_dialect(file: DataFile) -> CsvDialect:
    """Picks the delimiter that gives the most known column names, then the longest rectangular table. The fallback
    is a comma, or a tab for `.tsv`."""
    with file.open() as opened:
        sample = opened.read(_SAMPLE_BYTES)
    text = sample.decode("utf-8", "replace")
    if declared := re.match(rf"{SEPARATOR_LINE}(.)\1*[\r\n]", text, re.IGNORECASE):
        return CsvDialect(declared[1])
    default = "\t" if file.kind == ".tsv" else ","
    is_truncated = len(sample) == _SAMPLE_BYTES
    delimiters = sorted(DELIMITERS, key=lambda delimiter: delimiter != default)
    dialects = [_try_delimiter(text, delimiter, file, is_truncated) for delimiter in delimiters]
    return max(dialects, key=lambda item: (item[0].num_known_columns, item[1]))[0]


def _try_delimiter(text: str, delimiter: str, file: DataFile, is_truncated: bool) -> tuple[CsvDialect, int]:
    """The dialect, and the number of sampled records from the header on."""
    records = []
    with suppress(DataError):  # a sample may end within a cell
        reader = csv.reader(StringIO(text, newline="\n"), delimiter=delimiter)
        sampled = _read_records(reader, replace(file, bad_row=raise_error))
        records += islice(_drop_code_fence(sampled, file), 2 * MAX_HEADER_SEARCH)
    if is_truncated and len(records) < 2 * MAX_HEADER_SEARCH:
        records = records[:-1]
    records = [record for record in records if record.number >= (file.header_row or 0)]
    if not records:
        return CsvDialect(delimiter), 0
    table = records[0 if file.header_row else find_header(records, file) :]
    header = table[0].cells
    widths = {len(record.cells) for record in table}
    spaced = len(header) > 1 and all(name.startswith(" ") and name not in file.columns for name in header[1:])
    is_rectangular = len(widths) == 1 and widths != {1}
    return CsvDialect(delimiter, spaced, is_rectangular, file.count_known(header)), len(table) * is_rectangular


def _read_records(reader: Any, file: DataFile) -> Iterator[Record]:
    line = 1
    follows_blank = False
    while True:
        where = f"{file.name}:{line}"
        try:
            record = next(reader, None)
        except csv.Error as error:
            if "field limit" in str(error):
                raise make_size_error(where) from None
            problem = _make_malformed_error(file, where, error, reader.line_num - line)
            if "end of data" in str(error):  # an unclosed quote has consumed the rest of the file
                raise problem from None
            file.bad_row(problem)
            record = []
        if record is None:
            return
        is_blank = not any(map(str.strip, record))
        if not is_blank:
            errors = [column for column, cell in enumerate(record) if cell in ERROR_VALUES]
            yield Record(line, record, follows_blank, errors)
        line = reader.line_num + 1
        follows_blank = is_blank


def _drop_code_fence(records: Iterator[Record], file: DataFile) -> Iterator[Record]:
    """The records without the lines of the Markdown code fence that the table may have been pasted with."""
    record = next(records, None)
    is_fenced = record is not None and _is_only_cell(record, _OPENING_FENCE)
    if is_fenced:
        record = next(records, None)

    while record is not None:
        is_closing = _is_only_cell(record, _CLOSING_FENCE)
        may_end_in_fence = is_fenced and record.cells[-1].endswith("```") and record.cells[-1].count("```") == 1
        if not is_closing and not may_end_in_fence:
            yield record
            record = next(records, None)
            continue

        # Only the file's end closes the table. That holds without `is_fenced` too: a sentence may precede the fence.
        following = next(records, None)
        if following is None:
            if not is_closing:  # the fence has lost its line break
                yield replace(record, cells=[*record.cells[:-1], record.cells[-1].removesuffix("```")])
            return
        if is_closing and is_fenced:
            hint = "remove the lines of the fence, and any text that is not part of the table"
            raise DataError(f"{file.name}:{following.number}", "follows the end of the table's code fence", hint=hint)
        yield record
        record = following


def _is_only_cell(record: Record, pattern: re.Pattern[str]) -> bool:
    return pattern.fullmatch(record.cells[0].strip()) is not None and len(record.filled) == 1


def _make_malformed_error(file: DataFile, where: str, error: csv.Error, extra_lines: int) -> DataError:
    hint = 'quote cells that contain a comma, a quote or a line break, and double the quotes inside: "say ""hi"""'
    if file.name.rpartition("/")[2].startswith("part-"):  # Spark escapes quotes with a backslash
        hint += """; Spark does with `.write.csv(PATH, header=True, escape='"')`"""
    extent = f" in {extra_lines + 1} lines" if extra_lines > 0 else ""
    return DataError(where, f"malformed CSV{extent}: {error}", hint=hint)
