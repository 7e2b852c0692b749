"""Turns the records of a CSV file or a sheet into rows: finds the header, and names each cell's column."""

from __future__ import annotations

import json
import re
from ast import literal_eval
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, dropwhile, islice
from string import ascii_uppercase

from lmray.data.base import DataRow
from lmray.data.readers.data_file import DataFile
from lmray.data.readers.unused_columns import LIKELY_INPUT
from lmray.errors import DataError

MAX_HEADER_SEARCH = 20
"""Maximum number of records searched for the header."""
SEPARATOR_LINE = "sep="
"""Excel's delimiter declaration, on a line above the header."""
_NUMBER = re.compile(r"[^\w]*\d[\d\W]*")
"""Matches a number, and also a date or an amount."""
_ALSO_VALUES = ("positive", "negative", "chosen", "rejected")


@dataclass(frozen=True)
class Record:
    """A line of a table that is not blank."""

    number: int
    cells: list[str]
    follows_blank: bool = False
    errors: Sequence[int] = ()
    """The columns that hold a spreadsheet's error value."""

    @property
    def filled(self) -> list[str]:
        return [text for cell in self.cells if (text := cell.strip())]


def convert_records(
    records: Iterator[Record], file: DataFile, delimiter: str | None, *, hidden: Collection[int] = ()
) -> Iterator[DataRow]:
    """The rows below the header. `delimiter` is None for a sheet, whose rows may have any length. Of the `hidden`
    columns, only those in `file.columns` are read. An error value makes a bad row, unless no mapping reads it. With
    `file.keeps_bad_cells` no row is bad, and each row names the cells that cannot be read."""
    header, records = split_header(records, file)
    if header is None:
        return
    names = [name if name in file.columns else name.strip() for name in header.cells]
    duplicates = _find_duplicates(names, f"{file.name}:{header.number}")
    if duplicates and not file.keeps_bad_cells:
        raise next(iter(duplicates.values()))

    omitted = {column for column in hidden if not file.count_known(names[column : column + 1])}
    if shown := [f"`{names[column]}`" for column in sorted(omitted) if any(names[column : column + 1])]:
        file.note(f"{file.name}: hidden column {', '.join(shown)}; unhide it, or name it in `mapping`")
    used = ["" if column in omitted else name for column, name in enumerate(names)]
    read = {name.casefold() for name in (*file.columns, *LIKELY_INPUT)} if file.count_known(names) else None

    for record in _convert_literals(records):
        where = f"{file.name}:{record.number}"
        if len(record.cells) == len(names) and not (record.errors or omitted or duplicates):
            yield DataRow(where, _zip_cells(names, record.cells))
            continue

        cells = ["" if column in omitted else cell for column, cell in enumerate(record.cells)]
        misplaced = {} if delimiter is None else _find_misplaced(names, cells, where, delimiter)
        error_values = {}
        for column in record.errors:
            if column not in omitted:
                name = _get_name(names, column)
                found = f"column `{name}` holds the error value {cells[column]}"
                error_values[name] = DataError(where, found, hint="correct the cell's formula")

        if file.keeps_bad_cells:
            values = _zip_cells(used, cells[: len(names)] if misplaced else cells)
            yield DataRow(where, values, bad_cells=error_values | misplaced | duplicates)
            continue
        errors = [*misplaced.values()]
        errors += [error for name, error in error_values.items() if read is None or name.casefold() in read]
        if errors:
            file.bad_row(errors[0])
        else:
            yield DataRow(where, _zip_cells(used, cells))


def split_header(records: Iterator[Record], file: DataFile) -> tuple[Record | None, Iterator[Record]]:
    """The header and the records below it."""
    if (number := file.header_row) is not None:
        records = dropwhile(lambda record: record.number < number, records)
        if (header := next(records, None)) is None or header.number != number:
            hint = f"the next row with text: `header_row: {header.number}`" if header else "remove `header_row`"
            raise DataError(f"{file.name}:{number}", "is `header_row`, but is empty", hint=hint)
        return header, records
    head = list(islice(records, 2))
    if not head:
        return None, records
    if file.count_known(head[0].cells) and not _is_above_header(head, 0, file):
        return head[0], chain(head[1:], records)
    head += islice(records, 2 * MAX_HEADER_SEARCH - 1)
    index = find_header(head, file)
    if index and not head[index - 1].cells[0].lower().startswith(SEPARATOR_LINE):
        found = f"row {head[index].number} is the header, and the rows above it are not read"
        file.note(f"{file.name}: {found}; choose another with `header_row: NUMBER`")
    return head[index], chain(head[index + 1 :], records)


def find_header(records: Sequence[Record], file: DataFile) -> int:
    """The index of the header among the first `records`: the first with a known column below shorter ones, else the
    last that has only titles and notes above it. In doubt, the first."""
    candidates = range(min(len(records), MAX_HEADER_SEARCH))
    for index in candidates:
        width = len(records[index].filled)
        is_set_apart = records[index].follows_blank
        if all(len(above.filled) < width + (is_set_apart and width == 1) for above in records[:index]):
            if _is_above_header(records, index, file):
                return index + 1
            if file.count_known(records[index].cells) and not _follows_index_header(records, index):
                return index
    return next((index for index in reversed(candidates) if _is_header(records, index)), 0)


def _is_above_header(records: Sequence[Record], index: int, file: DataFile) -> bool:
    """Whether the next record has more known names, as `query,document,score` has below `Input,,Output`. Classes like
    `positive` and `negative` are known names too, so it needs one that is no such value."""
    if index + 1 >= len(records):
        return False
    below = records[index + 1].cells
    names = [cell for cell in below if cell.strip().casefold() not in _ALSO_VALUES]
    return file.count_known(names) > 0 and file.count_known(below) > max(1, file.count_known(records[index].cells))


def _follows_index_header(records: Sequence[Record], index: int) -> bool:
    """Whether the record is the first row below a header whose first column, pandas' index, has no name."""
    cells = records[index].cells
    return index > 0 and not records[index - 1].cells[0] and _NUMBER.fullmatch(cells[0]) is not None


def _is_header(records: Sequence[Record], index: int) -> bool:
    header = records[index]
    below = records[index + 1 :]
    is_table = header.follows_blank or 2 * sum(len(record.filled) > 1 for record in below) > len(below)
    if not (below and is_table) or _NUMBER.fullmatch(header.filled[0]):
        return False
    gaps = [record.follows_blank for record in records[: index + 1]]
    return all(_is_note(records[above], header, is_set_apart=any(gaps[above + 1 :])) for above in range(index))


def _is_note(record: Record, header: Record, *, is_set_apart: bool) -> bool:
    """Whether `record` is a title, a note or a row of group names, if `header` is below it."""
    texts = record.filled
    width = len(header.filled)
    is_labeled = len(texts) == 2 and not texts[1].endswith(":")
    is_labeled = is_labeled and (texts[0].endswith(":") or _NUMBER.fullmatch(texts[1]) is not None)
    if len(texts) >= width:
        is_sentence = len(record.cells) > len(header.cells) and all(cell.startswith(" ") for cell in record.cells[1:])
        return is_set_apart and (is_labeled or is_sentence)
    is_merged = any(cell and cell == name for cell, name in zip(record.cells, header.cells, strict=False))
    return is_set_apart or is_labeled or is_merged or len(texts) == 1 or 2 * len(texts) < width


def _convert_literals(records: Iterator[Record]) -> Iterator[Record]:
    """Converts Python literals like `[{'role': 'user', ...}]`, which pandas writes, to JSON."""
    first = next(records, None)
    if first is None:
        return
    literal_columns = [column for column, cell in enumerate(first.cells) if cell.startswith("[{'")]
    for record in chain([first], records):
        for column in literal_columns:
            if column < len(record.cells):
                record.cells[column] = _literal_to_json(record.cells[column])
        yield record


def _literal_to_json(cell: str) -> str:
    """`cell` as JSON, or unchanged if it is not a Python literal."""
    try:
        return json.dumps(literal_eval(cell.replace("}\n {", "}, {")), ensure_ascii=False)  # numpy writes no commas
    except (ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
        return cell


def _find_duplicates(names: list[str], where: str) -> dict[str, DataError]:
    """The error of each name that several columns have."""
    hint = "rename one; if the header is another row, name it with `header_row: NUMBER`"
    duplicates = sorted(name for name, count in Counter(names).items() if name and count > 1)
    return {name: DataError(where, f"the header names a column twice: {name}", hint=hint) for name in duplicates}


def _find_misplaced(names: list[str], cells: list[str], where: str, delimiter: str) -> dict[str, DataError]:
    """The error of each column that a record of the wrong length leaves in doubt. Trailing unnamed columns may be
    missing."""
    if any(cells[len(names) :]):  # any of its cells may have been split
        sign = {",": "comma", ";": "semicolon", "\t": "tab"}.get(delimiter, delimiter)
        hint = f"quote cells that contain a {sign}; if the header is another row, set `header_row: NUMBER`"
        columns = range(len(names))
    elif any(names[len(cells) :]):
        hint = "check for a missing quote"
        may_hold_rows = any("\n" in cell or "\r" in cell for cell in cells)  # behind a stray quote
        columns = range(0 if may_hold_rows else len(cells), len(names))
    else:
        return {}
    error = DataError(where, f"has {len(cells)} fields, the header {len(names)}: {', '.join(names)}", hint=hint)
    return {_get_name(names, column): error for column in columns}


def _zip_cells(names: list[str], cells: list[str]) -> dict[str, str]:
    """A column without a name is there only where it has text."""
    if len(names) == len(cells) and all(names):
        return dict(zip(names, cells, strict=True))
    row = dict.fromkeys(filter(None, names), "")
    return row | {_get_name(names, column): cell for column, cell in enumerate(cells) if cell}


def _get_name(names: list[str], column: int) -> str:
    return names[column] if column < len(names) and names[column] else f"unnamed {to_letters(column)}"


def to_letters(column: int) -> str:
    """A spreadsheet's name of the column with this index: A, ..., Z, AA, ..."""
    return (to_letters(column // 26 - 1) if column >= 26 else "") + ascii_uppercase[column % 26]
