"""Where a row is in its user's files, as every sheet and page of a run names it.

The light client imports this module, so it imports no library at its top.
"""

from __future__ import annotations

import csv
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.config.uploaded import UPLOADS_FOLDER
from lmray.errors import DataError
from lmray.store.metrics.page import Cell
from lmray.store.runs.layout import UPLOAD_FOLDER
from lmray.store.storage.snapshots import find_snapshots

MAX_SHEET_BYTES = 128 * 2**20
"""A larger CSV file is not read again for the numbers that a spreadsheet gives its rows."""
MAX_FILE_CHARS = 40
_COPY_FOLDERS = re.compile(rf"(.*/{UPLOADS_FOLDER}/[^/]+/)?((.*/)?{UPLOAD_FOLDER}/)?")
"""The start of the path of a file that was sent to a cluster. The user's own path follows it."""
_LOCATION = re.compile(r"(?P<file>.*?):(?P<row>[0-9]+)(: column `.*`)?", re.DOTALL)
logger = get_logger(__name__)


@dataclass(frozen=True)
class RowPlace:
    file: str
    row: int | None
    """The line of a text file, the row of a workbook's sheet, or else the record's number, counted from 1."""
    sheet_row: int | None = None
    """For a CSV file whose cells have line breaks, the row in which a spreadsheet shows the line `row`."""


class PlacedRow(Protocol):
    """A line of a sheet, which has the fields of a `RowPlace` among its own."""

    @property
    def file(self) -> str: ...
    @property
    def row(self) -> int | None: ...
    @property
    def sheet_row(self) -> int | None: ...


def find_places(locations: Iterable[str]) -> list[RowPlace]:
    """The place of each of `locations`, which are `Example.where`. Local CSV files are read again."""
    places = []
    for where in locations:
        match = _LOCATION.fullmatch(where)
        file = redact_urls(match["file"] if match else where)
        places.append(RowPlace(file, int(match["row"]) if match else None))
    return _restore_file_names(_add_sheet_rows(places))


def _add_sheet_rows(places: Sequence[RowPlace]) -> list[RowPlace]:
    """Adds the spreadsheet's numbers to the rows of each local CSV file in which they differ from the lines."""
    from lmray.data.readers.csv_files import find_sheet_rows
    from lmray.data.readers.data_file import DataFile

    lines_by_file = defaultdict[str, set[int]](set)
    for place in places:
        if place.row is not None and place.file.lower().endswith((".csv", ".tsv")):
            lines_by_file[place.file].add(place.row)

    sheet_rows: dict[tuple[str, int | None], int] = {}
    for file, lines in lines_by_file.items():
        path = Path(file)
        try:
            if not path.is_file() or path.stat().st_size > MAX_SHEET_BYTES:
                continue
            numbers = find_sheet_rows(DataFile(path, file), lines)
        except (DataError, csv.Error, OSError) as error:
            logger.warning(f"{file}: its listed rows get only their line numbers, and none for a spreadsheet: {error}")
            continue

        if numbers.keys() != lines:
            logger.warning(f"{file} has changed since the job read it; its listed rows have their earlier line numbers")
        elif any(line != number for line, number in numbers.items()):
            sheet_rows |= {(file, line): number for line, number in numbers.items()}
    return [replace(place, sheet_row=sheet_rows.get((place.file, place.row))) for place in places]


def _restore_file_names(places: Sequence[RowPlace]) -> list[RowPlace]:
    """Names the files as their user knows them, and not by a cluster's copies, unless two would get the same name."""
    names = {file: _COPY_FOLDERS.sub("", file, count=1) for file in {place.file for place in places}}
    counts = Counter(names.values())
    for file, name in names.items():
        if counts[name] > 1:
            names[file] = re.sub(rf"^.*/{UPLOADS_FOLDER}/[^/]+/", "", file)
    return [replace(place, file=names[place.file]) for place in places]


def shorten_files(rows: Iterable[PlacedRow]) -> dict[str, str]:
    """Each file without its folders, unless another file has the same name."""
    names = {row.file: row.file.rpartition("/")[2] for row in rows}
    counts = Counter(names.values())
    return {file: name if counts[name] == 1 and name else file for file, name in names.items()}


def make_place_cell(row: PlacedRow, names: Mapping[str, str]) -> Cell:
    """`file:row`, or the position of a row from memory, with the whole path as its tooltip. `names` are those of
    `shorten_files`."""
    name = names[row.file] or "a row"
    text = name if row.row is None else f"{name}:{row.row}"
    note = "" if row.sheet_row is None else f"sheet row {row.sheet_row}"
    if row.row is not None and find_snapshots(row.file):  # the user has never seen this file
        text = f"iloc[{row.row - 1}]"
    return Cell(text, "unwrapped" if len(name) <= MAX_FILE_CHARS else "text", title=row.file, note=note)
