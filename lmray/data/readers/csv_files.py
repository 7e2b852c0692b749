"""Reads CSV as programs and spreadsheets write it, detecting the delimiter and the header."""

from __future__ import annotations

import csv
import re
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import chain, islice
from typing import Any

from lmray.data.base import DataRow
from lmray.data.limits import MAX_ROW_BYTES, make_size_error
from lmray.data.readers.data_file import CODE_FENCE, SAMPLE_CHARS, DataFile, raise_error
from lmray.data.readers.encodings import choose_codec
from lmray.data.readers.quoting import (
    JOINED_DELIMITERS,
    MIN_SWALLOWED_LINES,
    check_long_record,
    follows_csv_quoting,
    has_quoted_cell,
    split_line,
)
from lmray.data.readers.tables import MAX_HEADER_SEARCH, SEPARATOR_LINE, Record, convert_records, find_header
from lmray.data.values import ERROR_VALUES
from lmray.errors import DataError

DELIMITERS = (",", ";", "\t", "|")
POSITION_NAME = re.compile(r"column [1-9]\d*")
"""Matches the name of a column of a file without a header."""
_SAMPLE_RECORDS = 200
_MARKDOWN_RULE = re.compile(r"\|?(?: *:?-{3,}:? *\|)+(?: *:?-{3,}:? *)?")
"""Matches the line below the header of a Markdown table."""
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
    header: Record | None = None
    """On line 0 if the file has none, and its columns are named by position."""


def name_by_position(num_columns: int) -> list[str]:
    return [f"column {number}" for number in range(1, num_columns + 1)]


def read_csv(file: DataFile, dialect: CsvDialect | None = None) -> Iterator[DataRow]:
    """Yields the rows of `file` with their line numbers. Blank records are skipped."""
    dialect = dialect or sniff_dialect(file)

    # A stray quote makes one bad record of many lines. The search for the header reads ahead, so several are kept.
    recent = deque[Record](maxlen=3 * MAX_HEADER_SEARCH)

    def remember(record: Record) -> Record:
        recent.append(record)
        return record

    def report(error: DataError) -> None:
        file.bad_row(error)
        for record in recent:
            if error.where == f"{file.name}:{record.number}" and not record.errors:
                num_breaks = sum(len(re.findall(r"\r\n?|\n", cell)) for cell in record.cells)
                _report_swallowed_lines(file, record.number, record.number + num_breaks)

    records = map(remember, read_records(file, dialect))
    table = replace(file, bad_row=report)
    if dialect.header is not None and dialect.header.number == 0:
        records = chain([dialect.header], records)
        table = replace(table, header_row=0)
    yield from convert_records(records, table, dialect.delimiter)


def read_records(file: DataFile, dialect: CsvDialect) -> Iterator[Record]:
    """The records of `file` that are not blank, with its header and any lines above that."""
    reader = _open_reader(file, dialect, _iter_table_lines(file), strict=True)
    return _drop_code_fence(_read_records(reader, file), file)


def _iter_table_lines(file: DataFile) -> Iterator[str]:
    """The lines of `file`. A line break in a cell becomes a line feed, unless the file is UTF-8 and not of an old Mac.
    Stored runs know their rows by that text."""
    lines = file.iter_lines()
    first = next(lines, "")
    lines = chain([first], lines)
    if choose_codec(file.path, file.encoding) == "utf-8" and not first.endswith("\r"):
        return lines
    return (line.replace("\r\n", "\n").replace("\r", "\n") for line in lines)


def find_sheet_rows(file: DataFile, lines: Collection[int]) -> dict[int, int]:
    """For each of `lines` on which a record starts, the row in which a spreadsheet shows that record. The two differ
    below a cell with a line break. Raises DataError, csv.Error or OSError if the file cannot be read."""
    text = (line for _, line in file.iter_numbered_lines())  # only quotes, delimiters and line breaks matter here
    reader = _open_reader(file, sniff_dialect(file), text, strict=False)
    last_line = max(lines)
    rows = {}
    line = 1
    for row, _ in enumerate(reader, start=1):
        if line in lines:
            rows[line] = row
        line = reader.line_num + 1
        if line > last_line:
            break
    return rows


def _open_reader(file: DataFile, dialect: CsvDialect, lines: Iterable[str], *, strict: bool) -> Any:
    """A `csv.reader` of the `lines` of `file`, which reads quotes as the file means them."""
    delimiter = dialect.delimiter
    if file.quoting == "none":
        lines = _protect_quotes(lines, delimiter, lambda: False)
    elif file.quoting is None and delimiter in JOINED_DELIMITERS and dialect.header and not dialect.skip_initial_space:
        table = islice(file.iter_numbered_lines(), max(dialect.header.number - 1, 0), None)
        is_quoted = cache(partial(follows_csv_quoting, table, delimiter, dialect.header.cells, file.name))
        lines = _protect_quotes(lines, delimiter, is_quoted)
    return csv.reader(lines, delimiter=delimiter, skipinitialspace=dialect.skip_initial_space, strict=strict)


def _protect_quotes(lines: Iterable[str], delimiter: str, is_quoted: Callable[[], bool]) -> Iterator[str]:
    """Yields `lines` as CSV. `is_quoted` reads the whole file, so it is only called when a line needs the answer."""
    for line in lines:
        if '"' in line and has_quoted_cell(line, delimiter) and not is_quoted():
            cells = (cell.replace('"', '""') for cell in split_line(line, delimiter))
            yield delimiter.join(f'"{cell}"' for cell in cells)
        else:
            yield line


def sniff_dialect(file: DataFile, delimiters: Sequence[str] = DELIMITERS) -> CsvDialect:
    """Picks the delimiter that gives the most known column names, then the longest rectangular table. The fallback
    is a comma, or a tab for `.tsv`."""
    csv.field_size_limit(MAX_ROW_BYTES)  # the default of 128 KiB is shorter than a document
    sample = file.read_sample()
    if declared := re.match(rf"{SEPARATOR_LINE}(.)\1*[\r\n]", "".join(sample[:1]), re.IGNORECASE):
        return CsvDialect(declared[1])

    default = "\t" if file.kind == ".tsv" else ","
    dialects = []
    for delimiter in sorted(delimiters, key=lambda delimiter: delimiter != default):
        if file.quoting != "none":
            dialects.append(_try_delimiter(sample, delimiter, file))
        if file.quoting == "none" or (file.quoting is None and delimiter in JOINED_DELIMITERS):
            dialects.append(_try_delimiter(list(_protect_quotes(sample, delimiter, lambda: False)), delimiter, file))
    return max(dialects, key=lambda item: (item[0].num_known_columns, item[1]))[0]


def _try_delimiter(sample: Sequence[str], delimiter: str, file: DataFile) -> tuple[CsvDialect, int]:
    """The dialect, and the number of records from the header on that it makes a rectangular table of."""
    sampled = []
    with suppress(DataError):
        reader = csv.reader(sample, delimiter=delimiter)
        records = _read_records(reader, replace(file, bad_row=raise_error))
        sampled += islice(_drop_code_fence(records, file), _SAMPLE_RECORDS)
    if len(sampled) > 1 and sum(map(len, sample)) >= SAMPLE_CHARS:  # the sample may end within a cell
        sampled.pop()
    sampled = [record for record in sampled if record.number >= (file.header_row or 0)]
    head = sampled[: 2 * MAX_HEADER_SEARCH]
    if not head:
        return CsvDialect(delimiter), 0

    table = head[0 if file.header_row else find_header(head, file) :]
    header = table[0]
    names = header.cells
    widths = {len(record.cells) for record in table}
    spaced = len(names) > 1 and all(name.startswith(" ") and name not in file.columns for name in names[1:])
    is_rectangular = len(widths) == 1 and widths != {1}
    num_known = file.count_known(names)
    if file.header_row is None and _lacks_header(header, sampled, file):
        width, _ = Counter(len(record.cells) for record in sampled).most_common(1)[0]
        header = Record(0, name_by_position(width))
    return CsvDialect(delimiter, spaced, is_rectangular, num_known, header), len(table) * is_rectangular


def _lacks_header(first: Record, records: Sequence[Record], file: DataFile) -> bool:
    """Whether the job names columns by position, or `first` is plainly an example: a text with a label that other
    `records` have too. One recurring cell is not enough, since a column `spam` may hold the label `spam`."""
    if any(map(POSITION_NAME.fullmatch, file.columns)):
        return not any(map(POSITION_NAME.fullmatch, first.cells))
    if file.count_known(first.cells):
        return False
    others = [
        record.cells for record in records if len(record.cells) == len(first.cells) and record.cells != first.cells
    ]
    labels = [
        cell for column, cell in enumerate(first.cells) if cell and any(cells[column] == cell for cells in others)
    ]
    has_text = any(_is_sentence(cell) for cell in first.cells if cell not in labels)
    return len(labels) > len(set(labels)) or (bool(labels) and has_text)


def _is_sentence(cell: str) -> bool:
    """Chinese and Japanese have no spaces, and three bytes for each character."""
    return len(cell.split()) > 2 or len(cell.encode(errors="replace")) > 30


def _read_records(reader: Any, file: DataFile) -> Iterator[Record]:
    line = 1
    follows_blank = False
    while True:
        try:
            record = next(reader, None)
        except csv.Error as error:
            where = f"{file.name}:{line}"
            if "field limit" in str(error):
                raise make_size_error(where) from None
            problem = _make_malformed_error(file, where, error, reader.line_num - line)
            if "end of data" in str(error):  # an unclosed quote has consumed the rest of the file
                raise problem from None
            file.bad_row(problem)
            _report_swallowed_lines(file, line, reader.line_num)
            record = []
        if record is None:
            return
        if reader.line_num - line >= MIN_SWALLOWED_LINES and reader.dialect.strict:  # a sample is read leniently
            check_long_record(record, reader.dialect.delimiter, file, line)
        is_blank = not any(map(str.strip, record))
        is_rule = line <= 3 and _MARKDOWN_RULE.fullmatch(reader.dialect.delimiter.join(record))
        if not is_blank and not is_rule:
            errors = [column for column, cell in enumerate(record) if cell in ERROR_VALUES]
            yield Record(line, record, follows_blank, errors)
        line = reader.line_num + 1
        follows_blank = is_blank


def _report_swallowed_lines(file: DataFile, first_line: int, last_line: int) -> None:
    """Each further line of a bad record may have been a row, and so counts as a bad row."""
    for line in range(first_line + 1, last_line + 1):
        file.bad_row(DataError(f"{file.name}:{line}", f"is inside the quotes that line {first_line} opens"))


def _drop_code_fence(records: Iterator[Record], file: DataFile) -> Iterator[Record]:
    """The records without the lines of the Markdown code fence that the table may have been pasted with."""
    record = next(records, None)
    is_fenced = record is not None and _is_only_cell(record, CODE_FENCE)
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
    elif file.quoting is None:
        hint += "; or set `quoting: none` if each line is a row and its quotes are text"
    extent = f" in {extra_lines + 1} lines" if extra_lines > 0 else ""
    return DataError(where, f"malformed CSV{extent}: {error}", hint=hint)
