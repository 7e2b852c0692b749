"""Rows out of tables in text: CSV as programs and spreadsheets write it, whatever stands between the cells."""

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

from lmray.data.base import Row
from lmray.data.limits import MAX_ROW_BYTES, make_size_error
from lmray.data.readers.data_file import DataFile
from lmray.data.readers.encodings import lines
from lmray.errors import DataError

DELIMITERS = (",", ";", "\t", "|")
_SAMPLE = 1 << 16
"""Bytes by which the delimiter is told."""
_ABOVE = 10
"""So many records may stand above the header."""
_SAID = "sep="
"""Excel's way to say the delimiter, on a line above the header."""
Record = tuple[str, list[str]]
"""With its place."""


@dataclass(frozen=True)
class Style:
    """How a table is written."""

    delimiter: str
    spaced: bool = False
    """A space follows each delimiter and is no part of a cell."""
    is_even: bool = False
    """All its first records have the same number of cells, and more than one."""
    named: int = 0
    """Known columns in its header."""


def csv_rows(file: DataFile, style: Style | None = None) -> Iterator[Row]:
    """The rows of `file`, each with its line. Records without a word in them are none."""
    csv.field_size_limit(MAX_ROW_BYTES)  # the default of 128 KiB is shorter than a document
    style = style or style_of(file)
    with file.open() as opened:
        text = lines(opened, file.name)
        reader = csv.reader(text, delimiter=style.delimiter, skipinitialspace=style.spaced, strict=True)
        yield from record_rows(_records(reader, file), file, style.delimiter)


def record_rows(records: Iterator[Record], file: DataFile, delimiter: str) -> Iterator[Row]:
    """The rows of a table whose header is among the first `records`."""
    header, records = _header(records, file)
    names = _names(header, file) if header else []
    for where, record in _with_json(records):
        try:
            row = Row(where, _cells(names, record, where, delimiter))
        except DataError as error:
            file.bad_row(error)
        else:
            yield row


def style_of(file: DataFile) -> Style:
    """Told from the beginning of `file`: what makes a header with columns that are looked for, else a table of one
    width; where nothing does, a comma, or a tab in `.tsv`."""
    with file.open() as opened:
        sample = opened.read(_SAMPLE)
    text = sample.decode("utf-8", "replace")
    said = text[len(_SAID) : len(_SAID) + 1]
    if text[: len(_SAID)].lower() == _SAID and text[len(_SAID) + 1 :].lstrip(said)[:1] in ("\r", "\n"):
        return Style(said)
    usual = "\t" if file.kind == ".tsv" else ","
    is_cut = len(sample) == _SAMPLE
    styles = [_tried(text, one, file, is_cut) for one in sorted(DELIMITERS, key=lambda one: one != usual)]
    return max(styles, key=lambda style: (style.named, style.is_even))


def _tried(text: str, delimiter: str, file: DataFile, is_cut: bool) -> Style:
    records = []
    with suppress(csv.Error):  # a sample may end within a cell
        reader = csv.reader(StringIO(text, newline="\n"), delimiter=delimiter)
        records += islice((record for record in reader if any(record)), 2 * _ABOVE)
    if is_cut and len(records) < 2 * _ABOVE:
        records = records[:-1]
    if not records:
        return Style(delimiter)
    widths = {len(record) for record in records}
    header = max(records[:_ABOVE], key=file.names)
    spaced = len(header) > 1 and all(name.startswith(" ") and name not in file.columns for name in header[1:])
    return Style(delimiter, spaced, len(widths) == 1 and widths != {1}, file.names(header))


def _records(reader: Any, file: DataFile) -> Iterator[Record]:
    """All that are not empty."""
    line = 1
    while True:
        where = f"{file.name}:{line}"
        try:
            record = next(reader, None)
        except csv.Error as error:
            if "field limit" in str(error):
                raise make_size_error(where) from None
            problem = _malformed(where, error, reader.line_num - line)
            if "end of data" in str(error):  # of the whole rest of the file nothing is known
                raise problem from None
            file.bad_row(problem)
            record = []
        if record is None:
            return
        line = reader.line_num + 1
        if any(map(str.strip, record)):
            yield where, record


def _malformed(where: str, error: csv.Error, more: int) -> DataError:
    hint = 'a cell with a comma, a quote or a line break stands in quotes, a quote in it is doubled: "say ""hi"""'
    return DataError(where, f"malformed CSV{f' in {more + 1} lines' if more > 0 else ''}: {error}", hint=hint)


def _header(records: Iterator[Record], file: DataFile) -> tuple[Record | None, Iterator[Record]]:
    """The header, and the records below it: the first record, unless that names no known column and is a title, with
    fewer cells filled, above one that does."""
    above = list[Record]()
    for one in islice(records, _ABOVE):
        filled = sum(map(bool, one[1]))
        if file.names(one[1]) and all(sum(map(bool, title)) < filled for _, title in above):
            return one, records
        above.append(one)
    return (above[0], chain(above[1:], records)) if above else (None, records)


def _with_json(records: Iterator[Record]) -> Iterator[Record]:
    """`records` with lists of objects as JSON where Python wrote them, as pandas does: `[{'role': 'user', ...}]`."""
    first = next(records, None)
    if first is None:
        return
    places = [place for place, cell in enumerate(first[1]) if cell.startswith("[{'")]
    for record in chain([first], records):
        for place in places:
            if place < len(record[1]):
                record[1][place] = _json(record[1][place])
        yield record


def _json(cell: str) -> str:
    """`cell` as JSON; as it is where it holds no list in Python's form."""
    try:
        return json.dumps(literal_eval(cell.replace("}\n {", "}, {")), ensure_ascii=False)  # numpy writes no commas
    except (ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
        return cell


def _names(header: Record, file: DataFile) -> list[str]:
    where, cells = header
    names = [name if name in file.columns else name.strip() for name in cells]
    twice = sorted({name for name in names if name and names.count(name) > 1})
    if twice:
        raise DataError(where, f"the header names a column twice: {', '.join(twice)}")
    return names


def _cells(names: list[str], record: list[str], where: str, delimiter: str) -> dict[str, str]:
    """What `record` holds by column. Columns without a name may end before the others."""
    if len(record) != len(names) and (any(record[len(names) :]) or any(names[len(record) :])):
        sign = {",": "comma", ";": "semicolon", "\t": "tab"}.get(delimiter, delimiter)
        longer = f"put cells that hold a {sign} in quotes; delete what stands above the header"
        hint = longer if len(record) > len(names) else "see whether a quote is missing"
        found = f"has {len(record)} fields, the header {len(names)}: {', '.join(names)}"
        raise DataError(where, found, hint=hint)
    return dict(zip(names, record, strict=False))
