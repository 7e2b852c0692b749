"""Tells from its cells what a column is: an id, a date, a number, a label, a text, JSON or messages.

The guesses for chat, labels and retrieval all judge columns here, and choose among them with `sort_by_name`.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

from lmray.data.base import DataRow
from lmray.data.cells.retrieval_cells import is_blank, parse_labels
from lmray.data.cells.text import find_turns
from lmray.data.columns.names import (
    FILLER_WORDS,
    ID_WORDS,
    ROLE_WORDS,
    Meaning,
    find_meaning,
    split_words,
    to_singular,
    translate_words,
)
from lmray.data.fields import get_field, parse_cell
from lmray.data.provenance import COLUMN as PROVENANCE

Kind = Literal["empty", "id", "date", "number", "label", "text", "JSON", "messages"]
GUESS_ROWS = 1000
"""The first rows of a source, from which the roles of its columns are guessed."""
MIN_SHARE = 0.9
"""The share of its cells that decides what a column is. Real tables have typos, and totals at the end."""
MAX_LABEL_WIDTH = 64
MAX_NUMBER_LABELS = 20
"""More distinct numbers are amounts, unless the column's name says otherwise."""
MIN_PROSE_WIDTH = 30
MAX_GRADE = 5
"""The top of the widest scale that is guessed. Wider ones are more often a search engine's scores."""
_ID_VALUE = re.compile(r"[\w.:/#-]*\d[\w.:/#-]*", re.ASCII)
_ADDRESS = re.compile(r"\w+://\S+|[\w.+-]{1,64}@[\w-]+\.[\w.-]+|<urn:\S+>", re.ASCII)
_NUMBER = re.compile(r"[-+]?[$€£¥￥]?(\d[\d,]*(\.\d*)?|\.\d+)([eE][-+]?\d+)?[%円]?")
_MONTH = r"(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*\.?"
_DATE = re.compile(
    rf"(\d{{1,4}}[-/.]\d\d?[-/.]\d{{1,4}}|(令和|平成)?\d{{1,4}}年\d\d?月(\d\d?日)?|\d\d?月\d\d?日|\d\d?:\d\d"
    rf"|(\w{{3}},? )?(\d\d?[-/ ]{_MONTH}[-/ ]\d|{_MONTH} \d))([-\d\s:.,+TZ時分秒]|[AP]M|UTC|GMT|[A-Z][SD]T)*",
    re.IGNORECASE,
)
_WIDE = re.compile(r"[\u3000-\ud7af]")
SENTENCE_ENDS = (".", "?", "!", "。", "？", "！")


@dataclass(frozen=True, eq=False)
class Column:
    """A column, or a field nested in one, in the first rows of a table."""

    name: str
    values: Sequence[Any]
    """One for each row."""
    key: str | None = None
    """For a nested field: the part of `name` that says what it is, if not all of it."""

    @cached_property
    def cells(self) -> list[Any]:
        """The values that are not blank."""
        return [value for value in self.values if not is_blank(value)]

    @cached_property
    def texts(self) -> list[str]:
        """Each row's value as text."""
        return ["" if is_blank(value) else str(value).strip() for value in self.values]

    @cached_property
    def words(self) -> list[str]:
        return translate_words(self.key or self.name)

    @cached_property
    def meaning(self) -> Meaning | None:
        return find_meaning(self.words)

    @cached_property
    def retrieval_role(self) -> str | None:
        """A key of `ROLE_WORDS`, if every word of its name is known: `negative_reason` holds no negatives."""
        known = " ".join([*ROLE_WORDS.values(), FILLER_WORDS])
        return next((role for role, words in ROLE_WORDS.items() if self.is_named(words, known) and self.has_text), None)

    @property
    def is_translated(self) -> bool:
        return self.words != split_words(self.name)

    @cached_property
    def kind(self) -> Kind:
        if not self.cells:
            return "empty"
        if self.measure_share(find_turns) >= 0.5:  # a log has other calls too
            return "messages"
        if self.measure_share(lambda cell: isinstance(parse_cell(cell), dict | list)) >= 0.5:
            return "JSON"
        if self.measure_share(_is_date) >= MIN_SHARE:
            return "date"
        if self.is_id:
            return "id"

        repeats = 2 * self.num_distinct <= len(self.cells)
        if self.is_numeric:
            if self._counts_rows():
                return "id"
            return "label" if repeats and self.num_distinct <= MAX_NUMBER_LABELS else "number"
        if self.has_addresses:
            return "id"
        if self.measure_share(lambda cell: isinstance(cell, bool)) >= MIN_SHARE:
            return "label"
        if repeats and self.width <= MAX_LABEL_WIDTH and not self.has_sentences:
            return "label"
        return "id" if self.has_codes else "text"

    @cached_property
    def has_id_name(self) -> bool:
        """Whether it is called an id. A `label_id` whose values repeat holds labels; an `id` of texts, Indonesian."""
        last = self.words[-1] if self.words else None
        is_serial = last in ("no", "nr") and not (self.is_flag and self.repeats)  # unlike `yes_no`
        if not (
            is_serial
            or last in (*ID_WORDS.split(), "uid")
            or (self.has_word("index") and (self.is_numeric or self.has_codes))
        ):
            return False
        is_label = self.meaning in ("class", "attribute") or self.has_word("target")
        if self.has_word("relevance") or (is_label and 2 * self.num_distinct <= len(self.cells)):
            return False
        return self.measure_share(lambda cell: isinstance(cell, str) and len(cell.split()) > 2) < 0.5

    @cached_property
    def is_id(self) -> bool:
        """Whether it is called an id, or is the index that pandas writes without a name."""
        if self.words[:1] in ([], ["unnamed"]):  # a label's name may be missing too
            return len(self.grades) == len(self.cells)
        return self.has_id_name

    @cached_property
    def has_codes(self) -> bool:
        """Whether its cells, or their items, are like `doc-17`."""
        return self.measure_share(_is_code) >= MIN_SHARE

    @cached_property
    def has_addresses(self) -> bool:
        return self.measure_share(lambda cell: isinstance(cell, bytes) or _ADDRESS.fullmatch(str(cell))) >= MIN_SHARE

    @cached_property
    def has_text(self) -> bool:
        """Whether any cell has letters that are no grade, date or id."""
        return not self.grades and not self.is_id and self.kind != "date" and any(map(_has_letters, self.cells))

    @cached_property
    def grades(self) -> set[float]:
        """Its values as numbers, if most are numbers or yes and no. The others are left to be refused as bad rows."""
        parsed = [labels for cell in self.cells if (labels := parse_labels(cell))]
        if len(parsed) <= 0.8 * len(self.cells):
            return set()

        # A typo or a total among labels from 0 to 1 must not stretch the scale, which would make a 1 irrelevant.
        values = [label for labels in parsed for label in labels]
        usual = [label for label in values if 0 <= label <= 1]
        has_strays = len(usual) > MAX_GRADE and len(values) - len(usual) <= max(1, len(values) // 100)
        return set(usual if has_strays else values)

    @property
    def is_flag(self) -> bool:
        """Whether it holds only 0 and 1, or yes and no."""
        return bool(self.grades) and self.grades <= {0, 1}

    @property
    def repeats(self) -> bool:
        """Whether a value has three rows or more, on average."""
        return 3 * self.num_distinct <= len(self.cells)

    @property
    def has_classes(self) -> bool:
        """Whether its cells are too short, and repeat too often, to be queries or documents."""
        are_short = all(isinstance(cell, str) and len(cell) < 40 and len(cell.split()) < 4 for cell in self.cells)
        return are_short and self.repeats

    @property
    def has_marks(self) -> bool:
        """Whether it holds a few short values that repeat, like `✓` and `✗`, or `4/5`."""
        are_short = all(len(str(cell)) <= MAX_GRADE for cell in self.cells)
        return are_short and self.repeats and 0 < self.num_distinct <= MAX_GRADE + 1

    @cached_property
    def is_numeric(self) -> bool:
        return self.measure_share(is_number) >= MIN_SHARE

    @cached_property
    def num_distinct(self) -> int:
        return len(set(map(str, self.cells)))

    @cached_property
    def width(self) -> float:
        """The mean length of its cells."""
        return sum(map(measure_width, self.texts)) / max(1, len(self.cells))

    @cached_property
    def has_sentences(self) -> bool:
        return self.measure_share(lambda cell: str(cell).rstrip().endswith(SENTENCE_ENDS)) > 0.5

    @property
    def is_prose(self) -> bool:
        """Whether it holds more than names or keywords."""
        return self.kind == "text" and (self.has_sentences or self.width >= MIN_PROSE_WIDTH)

    def measure_share(self, holds: Callable[[Any], object]) -> float:
        """The share of its cells of which `holds` is true."""
        return sum(bool(holds(cell)) for cell in self.cells) / max(1, len(self.cells))

    def rank(self, words: str) -> int | None:
        """The position of the first of `words` that its name has."""
        return next((rank for rank, word in enumerate(words.split()) if word in self.words), None)

    def is_named(self, words: str, filler: str) -> bool:
        """Whether its name has one of `words`, and else only words of `filler`."""
        return self.rank(words) is not None and set(self.words) <= {*words.split(), *filler.split()}

    def has_word(self, words: str) -> bool:
        """Whether its name has one of `words`, or the plural of one."""
        return not set(words.split()).isdisjoint(map(to_singular, self.words))

    def is_part_of(self, other: Column) -> bool:
        """Whether `other` repeats its text, row by row."""
        found = sum(own in text for own, text in zip(self.texts, other.texts, strict=True) if own)
        return found >= MIN_SHARE * len(self.cells)

    def has_groups_of(self, other: Column) -> bool:
        """Whether rows have the same value in it exactly when they have the same value in `other`."""
        pairs = set(zip(self.texts, other.texts, strict=True))
        return len(pairs) == len(set(self.texts)) == len(set(other.texts))

    def is_renaming_of(self, other: Column) -> bool:
        """Whether it has the labels of `other` in other words, as `label_text` has those of `label`."""
        return self.has_groups_of(other) and 2 * len(set(self.texts)) <= len(self.texts)

    def select(self, path: str) -> Column:
        """The nested field at `path`."""
        return Column(f"{self.name}.{path}", [get_field({"cell": value}, f"cell.{path}") for value in self.values])

    def _counts_rows(self) -> bool:
        if self.num_distinct < len(self.cells):
            return False
        if self.name.casefold().endswith("id") or self.has_word("number"):
            return True
        numbers = [int(text) for text in self.texts if text.isdecimal() and len(text) <= MAX_LABEL_WIDTH]
        return len(numbers) > 2 and numbers == list(range(numbers[0], numbers[0] + len(numbers)))


def list_columns(rows: Sequence[DataRow]) -> list[Column]:
    names = dict.fromkeys(name for row in rows for name in row.value if name != PROVENANCE)
    return [Column(name, [row.value.get(name) for row in rows]) for name in names]


def sort_by_name(columns: Sequence[Column], words: str) -> list[Column]:
    """First the column whose name has the most indicative of `words`. Ties go to the name with the fewest words, and
    then to the left."""

    def rank(column: Column) -> tuple[bool, int, bool, int]:
        position = column.rank(words)
        return position is None, position or 0, position is None and column.meaning is None, len(column.words)

    return sorted(columns, key=rank)


def choose_by_name(columns: Sequence[Column], words: str) -> Column | None:
    return next(iter(sort_by_name(columns, words)), None)


def measure_width(text: str) -> int:
    """The length of `text`, in which a Japanese character counts twice, as it says about twice as much."""
    return len(text) if text.isascii() else len(text) + len(_WIDE.findall(text[:1000]))


def is_number(cell: object) -> bool:
    return _NUMBER.fullmatch(str(cell).strip()) is not None


def _is_date(cell: object) -> bool:
    if isinstance(cell, str):
        return len(cell) <= MAX_LABEL_WIDTH and _DATE.fullmatch(cell.strip()) is not None
    return isinstance(cell, datetime.date | datetime.time)


def _has_letters(cell: object) -> bool:
    """Whether `cell` has text, which a date, a time or an amount has not."""
    if isinstance(cell, list | dict):
        return any(map(_has_letters, cell.values() if isinstance(cell, dict) else cell))
    return isinstance(cell, str) and any(map(str.isalpha, cell)) and not re.match(r"\d{4}-\d\d-\d\dT", cell)


def _is_code(cell: object) -> bool:
    if isinstance(cell, list):
        return all(map(_is_code, cell))
    return isinstance(cell, str) and len(cell) <= MAX_LABEL_WIDTH and _ID_VALUE.fullmatch(cell) is not None
