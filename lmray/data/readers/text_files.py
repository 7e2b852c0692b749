"""Reads a `.txt` file by the shape of its lines: as JSON, as a table, as labeled lines, or as running text."""

from __future__ import annotations

import csv
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice

from lmray.data.base import DataRow
from lmray.data.readers.csv_files import DELIMITERS, name_by_position, read_csv, sniff_dialect
from lmray.data.readers.data_file import CODE_FENCE, DataFile
from lmray.data.readers.json_files import read_json_rows
from lmray.errors import DataError

TEXT_CHUNK_CHARS = 65_536
"""After this many characters, the next blank line ends a text row; after four times as many, any line does."""
MAX_OTHER_SHARE = 0.1
"""So many of the lines may lack the shape of the others. They may be a header, or damaged."""
MIN_TABLE_LINES = 3
MIN_LABELED_LINES = 6
FASTTEXT_PREFIX = "__label__"
_JSON_LINE = re.compile(r"""(\{\s*(["'][^"']+["']\s*:.*)|\[\s*(["'{].*|\d+\s*,\s*["'].*))[}\]],?""")
_JSON_START = re.compile(r"""(\[\s*)?\{\s*"[^"\n]+"\s*:""")
_LABEL = r"-?\w[\w./&+-]{0,39}(?: [\w./&+-]{1,20}){0,2}"
"""Up to three words."""


@dataclass(frozen=True)
class LineShape:
    """A way to write two cells on a line."""

    pattern: re.Pattern[str]
    """Has a group for each cell."""
    label: int | None = None
    """The group whose values must recur. None if no running text has this shape."""
    min_labels: int = 1
    """One label is enough where a sign sets it apart, since a file may be sorted by its labels."""


_FASTTEXT_LABELS = rf"{FASTTEXT_PREFIX}[^\s,]+(?:[\s,]+{FASTTEXT_PREFIX}[^\s,]+)*+"
_MARKED_SHAPES = (
    LineShape(re.compile(rf"({_FASTTEXT_LABELS})(?: ?,)?\s(.+)")),
    LineShape(re.compile(rf"(.+?)\s({FASTTEXT_PREFIX}.+)")),
    LineShape(re.compile(r"(.+?)(?:\|\|\|| \|\| | => | -> | → | :: | ### )(.+)")),
)
_LABELED_SHAPES = (
    LineShape(re.compile(r"(\w+:[\w-]+) (.+)"), label=1),  # TREC's `DESC:manner How ...`
    LineShape(re.compile(rf"[\[(<【]({_LABEL})[\])>】]:?\s*(.+)"), label=1),
    LineShape(re.compile(rf"({_LABEL})(?:\s?[:：;|]|,(?=\S)| [-–] )\s*(?!//)(.+)"), label=1),
    LineShape(re.compile(rf"(.+)(?:[;|@,]|\s#| [-–] |: )\s?({_LABEL})(?<!\.)"), label=2),
    LineShape(re.compile(rf"(.+)[\[(<【]({_LABEL})[\])>】]"), label=2),
    # Where only a space sets a label apart, it must not look like a word of the sentence.
    LineShape(
        re.compile(r"([+-]?\d{1,3}|[A-Z][A-Z_-]+|\w{1,30}_\w{1,30}|[a-z][\w-]*(?=,? +[A-Z]))(?:, | +)(.+)"), 1, 2
    ),
    LineShape(re.compile(rf"({_LABEL}), (.+)"), 1, 2),
    LineShape(re.compile(r"(.+[.!?。]) +([\w-]+)"), 2, 2),
    LineShape(re.compile(r"(.+) ([01]|[A-Z][A-Z_-]*)"), 2, 2),
)


def read_text(file: DataFile) -> Iterator[DataRow]:
    """Yields the rows of a `.txt` or `.md` file."""
    if file.kind == ".md":
        return _read_running_text(file)
    if file.header_row is not None:
        return read_csv(file)

    lines = [text for line in file.read_sample() if (text := line.strip()) and not CODE_FENCE.fullmatch(text)]
    if not lines:
        return _read_running_text(file)
    with suppress(ValueError, RecursionError):
        if lines[0].startswith("{") and file.count_known(list(json.loads(lines[0]))):
            return read_json_rows(file)
    dialect = sniff_dialect(file)
    is_sheet = dialect.is_rectangular and dialect.delimiter == "\t"
    if dialect.num_known_columns > 1 or (is_sheet and dialect.num_known_columns):
        return read_csv(file, dialect)
    if file.wants_plain_text:
        return _read_running_text(file)

    if _JSON_START.match("\n".join(lines[:3])) or _are_most(map(_JSON_LINE.fullmatch, lines), len(lines)):
        return read_json_rows(file)
    if shape := _find_shape(lines, _MARKED_SHAPES, min_lines=MIN_TABLE_LINES):
        return _read_labeled_lines(file, shape)
    if delimiter := _find_delimiter(lines):
        return read_csv(file, sniff_dialect(file, [delimiter]))
    if shape := _find_shape(lines, _LABELED_SHAPES, min_lines=MIN_LABELED_LINES):
        return _read_labeled_lines(file, shape)
    return _read_running_text(file)


def _are_most(matches: Iterable[object], count: int) -> bool:
    """Whether most of the `count` `matches` are true. It stops early, since a corpus may have many files."""
    misses = (match for match in matches if not match)
    max_misses = int(count * MAX_OTHER_SHARE)
    return len(list(islice(misses, max_misses + 1))) <= max_misses


def _find_delimiter(lines: Sequence[str]) -> str | None:
    """The delimiter of the table that the stripped `lines` are, if they are one."""
    if len(lines) > 1 and _are_most(("\t" in line for line in lines), len(lines)):
        return "\t"
    for delimiter in DELIMITERS:
        with suppress(csv.Error):
            records = list(csv.reader(lines, delimiter=delimiter))
            width, _ = Counter(map(len, records)).most_common(1)[0]
            are_rows = (len(cells) == width and _is_row(cells, delimiter) for cells in records)
            if len(records) >= MIN_TABLE_LINES and _are_most(are_rows, len(records)):
                return delimiter
    return None


def _is_row(cells: Sequence[str], delimiter: str) -> bool:
    """In a sentence, a space or the end of the line follows a comma."""
    is_punctuation = delimiter in ",;" and any(cell.startswith(" ") for cell in cells)
    return sum(map(bool, cells)) > 1 and not is_punctuation


def _find_shape(lines: Sequence[str], shapes: Sequence[LineShape], *, min_lines: int) -> LineShape | None:
    if len(lines) < min_lines:
        return None
    for shape in shapes:
        if not _are_most(map(shape.pattern.fullmatch, lines), len(lines)):
            continue
        if shape.label is None:
            return shape
        labels = {match[shape.label] for match in map(shape.pattern.fullmatch, lines) if match}
        if shape.min_labels <= len(labels) <= len(lines) / 2:
            return shape
    return None


def _read_labeled_lines(file: DataFile, shape: LineShape) -> Iterator[DataRow]:
    names = name_by_position(2)
    for number, line in enumerate(file.iter_lines(), start=1):
        text = line.strip()
        if not text or CODE_FENCE.fullmatch(text):
            continue
        where = f"{file.name}:{number}"
        if match := shape.pattern.fullmatch(text):
            cells = [cell.replace(FASTTEXT_PREFIX, "").strip() for cell in match.groups()]
            yield DataRow(where, dict(zip(names, cells, strict=True)))
        else:
            hint = "write it like them; if the file is running text, set `mapping: {name: text}`"
            file.bad_row(DataError(where, "lacks the two parts that the other lines have", hint=hint))


def _read_running_text(file: DataFile) -> Iterator[DataRow]:
    chunk = list[str]()
    size = 0
    first_line = 1
    for number, line in enumerate(file.iter_lines(), start=1):
        chunk.append(line.rstrip("\r\n") + "\n" if line.endswith(("\r", "\r\n")) else line)
        size += len(line)
        if size >= TEXT_CHUNK_CHARS and (not line.strip() or size >= 4 * TEXT_CHUNK_CHARS):
            yield DataRow(f"{file.name}:{first_line}", {"text": "".join(chunk)})
            chunk = []
            size = 0
            first_line = number + 1
    if chunk:
        yield DataRow(f"{file.name}:{first_line}", {"text": "".join(chunk)})
