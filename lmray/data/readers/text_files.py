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
from lmray.data.readers.tables import MAX_HEADER_SEARCH
from lmray.errors import DataError

TEXT_CHUNK_CHARS = 65_536
"""After this many characters, the next blank line ends a text row; after four times as many, any line does."""
MAX_OTHER_SHARE = 0.1
"""So many of the lines may lack the shape of the others. They may be a header, or damaged."""
MIN_TABLE_LINES = 3
MIN_LABELED_LINES = 6
MIN_LINES_PER_WORD = 10
"""A word that begins a line is taken for a label only if such words begin so many lines each."""
MAX_SEARCHED_LINES = 200_000
"""So many lines are searched for labels that the first lines do not show, as in a file that is sorted by them."""
FASTTEXT_PREFIX = "__label__"
_JSON_LINE = re.compile(r"""(\{\s*(["'][^"']+["']\s*:.*)|\[\s*(["'{].*|\d+\s*,\s*["'].*))[}\]],?""")
_JSON_START = re.compile(r"""(\[\s*)?\{\s*"[^"\n]+"\s*:""")
_SNAKE_CASE = r"[^\W_]{1,30}_\w{1,80}\??"
_LABEL = rf"(?:{_SNAKE_CASE}|-?\w[\w./&+-]{{0,39}}(?: [\w./&+-]{{1,20}}){{0,2}})"
"""Up to three words."""
_COLON = r"(?:(?<!\d):|:(?!\d))"
"""Between digits, a colon belongs to a time of day or to the number of a verse."""
_MILLISECONDS = re.compile(r"(?<=:\d\d),(?=\d{3}[ \]])")
_DELIMITER = re.compile(f"[{''.join(DELIMITERS)}]")


@dataclass(frozen=True)
class LineShape:
    """A way to write two cells on a line."""

    pattern: re.Pattern[str]
    """Has a group for each cell."""
    label: int | None = None
    """The group whose values must recur. None if no running text has this shape."""
    min_labels: int = 1
    """One label is enough where a sign sets it apart, since a file may be sorted by its labels."""
    is_like_a_word: bool = False
    """Whether nothing but the other lines tells the label from the first word of a sentence."""


_FASTTEXT_LABELS = rf"{FASTTEXT_PREFIX}[^\s,]+(?:[\s,]+{FASTTEXT_PREFIX}[^\s,]+)*+"
_NO_WORD = rf"[A-Z][A-Z_-]+|{_SNAKE_CASE}"
_MARKED_SHAPES = (
    LineShape(re.compile(rf"({_FASTTEXT_LABELS})(?: ?,)?\s(.+)")),
    LineShape(re.compile(rf"(.+?)\s({FASTTEXT_PREFIX}.+)")),
    LineShape(re.compile(r"(.+?)(?:\|\|\|| \|\| | => | -> | → | :: | ### |_!_|\x01|\[SEP\]| \+\+\+\$\+\+\+ )(.+)")),
)
_LABELED_SHAPES = (
    LineShape(re.compile(rf"(\w+{_COLON}[\w-]+) (.+)"), label=1),  # TREC's `DESC:manner How ...`
    LineShape(re.compile(rf"\w+=({_LABEL})[,;]? +\w+=(.+)"), 1, 2),
    LineShape(re.compile(rf"[\[(<【]({_LABEL})[\])>】]:?\s*(.+)"), label=1),
    LineShape(
        re.compile(rf"({_LABEL})(?:\s?(?:::|{_COLON}|[：;|~])|,(?=\S)|(?<!-) [-–] (?!- ))\s*(?!//)(.+)"), label=1
    ),
    LineShape(re.compile(rf"(.+)(?:[;|@,~]|::|\s#| [-–] |: )\s?({_LABEL})(?<!\.)"), label=2),
    LineShape(re.compile(rf"(.+)[\[(<【]({_LABEL})[\])>】]"), label=2),
    # Where only a space sets a label apart, it must not look like a word of the sentence.
    LineShape(
        re.compile(rf"({_NO_WORD}|[+-]?\d{{1,3}}(?:\.\d+)?|#(?!define)\S+|[a-zA-Z][\w-]*(?=,? +[A-Z])),? +(.+)"), 1, 2
    ),
    LineShape(re.compile(rf"({_LABEL}), (.+)"), 1, 2),
    LineShape(re.compile(r"(.+[.!?。]) +([\w-]+)"), 2, 2),
    LineShape(re.compile(rf"(.+) ({_NO_WORD}|[01A-Z])"), 2, 2),
    LineShape(re.compile(r"([a-z][\w-]*) +(\S+ .+)"), 1, 2, is_like_a_word=True),
)


def read_text(file: DataFile) -> Iterator[DataRow]:
    """Yields the rows of a `.txt` or `.md` file."""
    if file.kind == ".md":
        return _read_running_text(file)
    if file.header_row is not None:
        return read_csv(file)

    lines = list(_strip_lines(file.read_sample()))
    if not lines:
        return _read_running_text(file)
    with suppress(ValueError, RecursionError):
        if lines[0].startswith("{") and file.count_known(list(json.loads(lines[0]))):
            return read_json_rows(file)
    cells = [cell.strip('" ') for line in lines[: 2 * MAX_HEADER_SEARCH] for cell in _DELIMITER.split(line)]
    if file.count_known(cells):  # trying each delimiter would be slow for a corpus of many files
        dialect = sniff_dialect(file)
        is_sheet = dialect.is_rectangular and dialect.delimiter == "\t"
        if dialect.num_known_columns > 1 or (is_sheet and dialect.num_known_columns):
            return read_csv(file, dialect)
    if file.wants_plain_text:
        return _read_running_text(file)

    lines = [_MILLISECONDS.sub(".", line) for line in lines]  # the comma of a log's time parts no cells
    has_tabs = len(lines) > 1 and _are_most(("\t" in line for line in lines), len(lines))
    lines = [line.rstrip() for line in lines]
    if _JSON_START.match("\n".join(lines[:3])) or _are_most(map(_JSON_LINE.fullmatch, lines), len(lines)):
        return read_json_rows(file)
    if shape := _find_shape(file, lines, _MARKED_SHAPES, min_lines=MIN_TABLE_LINES):
        return _read_labeled_lines(file, shape)
    delimiter = "\t" if has_tabs else _find_delimiter(lines)
    if delimiter:
        return read_csv(file, sniff_dialect(file, [delimiter]))
    if shape := _find_shape(file, lines, _LABELED_SHAPES, min_lines=MIN_LABELED_LINES):
        return _read_labeled_lines(file, shape)
    return _read_running_text(file)


def _strip_lines(lines: Iterable[str]) -> Iterator[str]:
    """The lines that have text. A tab at the end stays, since an empty cell follows it."""
    for line in lines:
        text = line.strip()
        if text and not CODE_FENCE.fullmatch(text):
            yield line.lstrip().rstrip(" \r\n")


def _are_most(matches: Iterable[object], count: int) -> bool:
    """Whether most of the `count` `matches` are true. It stops early, since a corpus may have many files."""
    misses = (match for match in matches if not match)
    max_misses = int(count * MAX_OTHER_SHARE)
    return len(list(islice(misses, max_misses + 1))) <= max_misses


def _find_delimiter(lines: Sequence[str]) -> str | None:
    """The delimiter of the table that the stripped `lines` are, if they are one."""
    for delimiter in DELIMITERS:
        with suppress(csv.Error):
            records = list(csv.reader(lines, delimiter=delimiter))
            width, _ = Counter(map(len, records)).most_common(1)[0]
            are_rows = (len(cells) == width and not _is_punctuation(cells, delimiter) for cells in records)
            if width == 1 or len(records) < MIN_TABLE_LINES or not _are_most(are_rows, len(records)):
                continue
            num_filled = sum(len(cells) - cells.count("") > 1 for cells in records)
            if 2 * num_filled > len(records):  # verses and statements may all end in a comma or a semicolon
                return delimiter
    return None


def _is_punctuation(cells: Sequence[str], delimiter: str) -> bool:
    """In a sentence, a space follows a comma."""
    return delimiter in ",;" and any(cell.startswith(" ") for cell in cells)


def _find_shape(
    file: DataFile, lines: Sequence[str], shapes: Sequence[LineShape], *, min_lines: int
) -> LineShape | None:
    """The one of `shapes` that fits the most of the first `lines` of `file`, if it fits most of them."""
    if len(lines) < min_lines:
        return None
    fitting = [shape for shape in shapes if _are_most(map(shape.pattern.fullmatch, lines), len(lines))]
    for shape in sorted(fitting, key=lambda shape: sum(not shape.pattern.fullmatch(line) for line in lines)):
        more_lines = (line.strip() for _, line in islice(file.iter_numbered_lines(), MAX_SEARCHED_LINES))
        if _labels_recur(lines, shape) or _labels_recur(more_lines, shape):
            return shape
    return None


def _labels_recur(lines: Iterable[str], shape: LineShape) -> bool:
    if shape.label is None:
        return True
    matches = list(filter(None, map(shape.pattern.fullmatch, lines)))
    labels = {match[shape.label] for match in matches}
    if not shape.is_like_a_word:
        return shape.min_labels <= len(labels) <= len(matches) / 2

    # Sentences begin with many different words, and have those words in other places too.
    if not shape.min_labels <= len(labels) <= len(matches) / MIN_LINES_PER_WORD:
        return False
    return 2 * sum(labels.isdisjoint(match[2].split()) for match in matches) > len(matches)


def _read_labeled_lines(file: DataFile, shape: LineShape) -> Iterator[DataRow]:
    # Once a label is known, it is one also before a text that begins in lower case.
    matches = filter(None, map(shape.pattern.fullmatch, _strip_lines(file.read_sample())))
    labels = {match[1] for match in matches if match[0].startswith(f"{match[1]} ") and shape.min_labels > 1}
    names = name_by_position(2)
    for number, line in enumerate(file.iter_lines(), start=1):
        text = line.strip()
        if not text or CODE_FENCE.fullmatch(text):
            continue
        where = f"{file.name}:{number}"
        if match := shape.pattern.fullmatch(text):
            cells = [cell.replace(FASTTEXT_PREFIX, "").strip() for cell in match.groups()]
            if number == 1 and file.count_known(cells):
                names = cells
            else:
                yield DataRow(where, dict(zip(names, cells, strict=True)))
        elif shape.label == 1 and " " in text and text.split()[0] in labels:
            yield DataRow(where, dict(zip(names, text.split(maxsplit=1), strict=True)))
        else:
            hint = "write it like them; if the file is running text, set `mapping: {name: text}`"
            file.bad_row(DataError(where, "lacks the two parts that the other lines have", hint=hint))


def _read_running_text(file: DataFile) -> Iterator[DataRow]:
    chunk = list[str]()
    size = 0
    first_line = 1
    line_ends = ("\n",)
    for number, line in enumerate(file.iter_lines(), start=1):
        if number == 1 and line.endswith("\r"):  # elsewhere, a lone carriage return is a part of the text
            line_ends = ("\n", "\r")
        is_whole = line.endswith(line_ends)
        chunk.append(line.rstrip("\r\n") + "\n" if is_whole else line)
        size += len(line)
        if is_whole and size >= TEXT_CHUNK_CHARS and (not line.strip() or size >= 4 * TEXT_CHUNK_CHARS):
            yield DataRow(f"{file.name}:{first_line}", {"text": "".join(chunk)})
            chunk = []
            size = 0
            first_line = number + 1
    if chunk:
        yield DataRow(f"{file.name}:{first_line}", {"text": "".join(chunk)})
