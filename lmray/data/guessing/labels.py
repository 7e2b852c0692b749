"""Turns a column of labels into the choices of a new job.

What it finds is written into the mapping, as `choices` and `rename`. So the user can see and change it, and the job
reads every later file in the same way. Only the names of a `ClassLabel` are not: each file has its own.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from lmray.data.base import DataRow
from lmray.data.cells.spellings import FULL_STOPS, fold_label, group_by, quote_labels, split_label_sets
from lmray.data.cells.text import ColumnNames, format_cell, read_label
from lmray.data.fields import get_field
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.decision import Decision
from lmray.data.question import MAX_CHOICES, Choice
from lmray.data.readers.class_names import read_class_names
from lmray.data.readers.folder_splits import Split
from lmray.data.readers.sources import OpenedSource
from lmray.data.reasoning import split_reasoning
from lmray.data.sources.source_rows import has_split_files, open_rows
from lmray.data.spec import DataSource
from lmray.data.values import parse_bool
from lmray.errors import DataError

MIN_ROWS_PER_LABEL = 3
"""On average. With fewer, the column holds answers that happen to repeat."""
MAX_LABEL_WORDS = 8
MAX_LABEL_CHARS = 64
MAX_LISTED_CHOICES = 20
"""A longer list would be most of every prompt."""
MAX_DISTINCT_CELLS = 10_000
"""Counting stops here, since a column of free text may exceed memory."""
NO_LABEL = "-1"
"""What datasets on the Hub have in place of a missing or hidden label."""
PLACEHOLDERS = frozenset(("n/a", "na", "nan", "<na>", "null", "\\n", "-", "--", "?", "tbd"))
_WORD = re.compile(r"[^\W\d_]+")


@dataclass(frozen=True)
class LabelColumn:
    choices: tuple[Choice, ...] = ()
    """Empty unless each row has one of a few labels."""
    rename: dict[str, str | None] | None = None
    """The mapping's field. It applies without `choices` too."""
    notes: tuple[str, ...] = ()
    """Lines for the summary of a new job."""
    has_several: bool = False
    """Whether cells hold several labels."""
    num_too_many: int = 0
    """The number of labels, if there are more than a decision takes."""
    are_declared: bool = False
    """Whether the files list their labels, as a `ClassLabel` does."""
    unlabelled: tuple[str, ...] = ()
    """The sources whose validation or test files have no labels."""

    def to_decision(self, input: ColumnNames, label: str) -> Decision:
        is_predicate = self.choices == (True, False)
        return Decision(
            input=input,
            label=label,
            instructions=f"Is `{label}` true of this text?" if is_predicate else f"What is the {label} of this text?",
            choices=self.choices,
            list_choices=len(self.choices) <= MAX_LISTED_CHOICES,
            rename=self.rename,
        )


def read_labels(sources: Sequence[DataSource], columns: Sequence[str]) -> LabelColumn:
    """The labels in all rows of `sources`, and in the validation files of folders. `columns` has the label column of
    each source. Raises DataError if a source cannot be read, or has indices whose names are in doubt."""
    train = []
    held_out = {}
    declared = set[tuple[str, ...]]()
    for source, column in zip(sources, columns, strict=True):
        opened = _open(source, column, "train")
        train.append(_count_cells(_get_label(row, column) for row in opened.rows))
        declared |= read_class_names(source.source, opened.files, column)
        if has_split_files(source):
            validation = _open(source.model_copy(update={"filter": None}), column, "validation")
            held_out[source.source] = _count_cells(_get_label(row, column) for row in validation.rows)
            declared |= read_class_names(source.source, validation.files, column)

    parts = [*train, *held_out.values()]
    if declared:
        labels = _judge_classes(sum(parts, Counter[str]()), columns[0], sorted(declared))
    else:
        labels = _judge(parts, columns[0])

    rename = labels.rename or {}
    unlabelled = tuple(name for name, cells in held_out.items() if not any(rename.get(cell, cell) for cell in cells))
    notes = [f"warning    {name}: its validation or test files have no labels, and are not used" for name in unlabelled]
    return replace(labels, unlabelled=unlabelled, notes=(*labels.notes, *notes))


def _get_label(row: DataRow, column: str) -> object:
    """The cell of `column`, or the name that it stands for in the row's file."""
    if column in row.class_names:
        with suppress(DataError):  # reported when the data is read
            return read_label(row, column, {NO_LABEL: NO_LABEL})
        return None
    return get_field(row.value, column)


def _open(source: DataSource, column: str, split: Split) -> OpenedSource:
    return open_rows(source.model_copy(update={"mapping": source.mapping or Columns(completion=column)}), split)


def _count_cells(cells: Iterable[Any]) -> Counter[str]:
    counts = Counter[str]()
    for cell in cells:
        if text := (format_cell(cell) or "").strip():
            counts[text] += 1
        if len(counts) > MAX_DISTINCT_CELLS:
            break
    return counts


def _judge(parts: Sequence[Counter[str]], column: str) -> LabelColumn:
    """`parts` are the counts of the cells in each source and split."""
    counts = sum(parts, Counter[str]())
    num_long = sum(len(cell) > 4 * MAX_LABEL_CHARS for cell in counts)
    if len(counts) > MAX_DISTINCT_CELLS or num_long > MAX_CHOICES:
        return LabelColumn()

    sets = split_label_sets(counts)
    if any(len(labels) != 1 for labels in sets.values()):
        return _judge_sets(counts, sets, column)

    # What is left of `sets` are lists of one label.
    unwrapped = {cell: sets.get(cell, [cell])[0] for cell in counts}
    spellings = _merge_spellings(_count_renamed(counts, unwrapped))
    rename: dict[str, str | None] = {cell: spellings.get(label, label) for cell, label in unwrapped.items()}
    if _means_no_label(parts):
        rename |= {cell: None for cell in counts if fold_label(cell) == NO_LABEL}
    rename = {cell: label for cell, label in sorted(rename.items()) if cell != label}

    labels = _count_renamed(counts, rename)
    if not _are_few(labels):
        return LabelColumn(num_too_many=len(labels) if _are_too_many(labels) else 0)
    if others := _find_other_texts(labels):
        if 2 * len(others) >= len(labels):
            return LabelColumn()
        note = f"column `{column}` has labels, but also {quote_labels(others)}, so the model writes its cells as text"
        return LabelColumn(notes=(f"labels     {note}",))

    notes = [*_describe_merges(spellings, column), *_describe_missing(counts, rename, column)]
    return LabelColumn(_list_choices(labels), rename or None, tuple(notes))


def _judge_classes(counts: Counter[str], column: str, declared: Sequence[Sequence[str]]) -> LabelColumn:
    """`declared` has each list of names that a file declares for `column`. Cells in `counts` that are still indices
    come from a file without names, such as a CSV file. Raises DataError if the lists disagree about them."""
    names = dict.fromkeys(name for listed in declared for name in listed)
    notes = [f"labels     column `{column}` holds the indices of {quote_labels(names)}"]
    rename: dict[str, str | None] = {}
    if any(cell.strip("[]").partition(",")[0].isdecimal() and cell not in names and "" not in names for cell in counts):
        if len(declared) > 1:
            lists = " against ".join(map(quote_labels, declared))
            found = f"has bare indices in one file, and other class names from file to file: {lists}"
            raise DataError(f"column `{column}`", found, hint="save the names in place of their indices")
        rename = {str(index): name for index, name in enumerate(declared[0]) if name != str(index)}
    if any(cell.startswith("[") for cell in counts):
        notes.append(_describe_several(max(counts, key=len), column))
        return LabelColumn(rename=rename or None, notes=tuple(notes), has_several=True)

    if rename or NO_LABEL in counts:
        rename[NO_LABEL] = None
    labels = _count_renamed(counts, rename)
    choices = _list_choices(labels) if 2 <= len(labels) <= MAX_CHOICES else ()
    notes += _describe_missing(counts, rename, column)
    num_too_many = len(labels) if len(labels) > MAX_CHOICES else 0
    return LabelColumn(choices, rename or None, tuple(notes), num_too_many=num_too_many, are_declared=True)


def _judge_sets(counts: Counter[str], sets: Mapping[str, list[str]], column: str) -> LabelColumn:
    """A column whose cells list several items. If those are labels, the cells of one set get one spelling."""
    labels = Counter[str]()
    for cell, items in sets.items():
        labels.update(dict.fromkeys(map(fold_label, items), counts[cell]))
    has_repeats = any(len(set(items)) < len(items) for items in sets.values())  # as the tags of a sentence's words
    if has_repeats or not _are_few(labels) or _find_other_texts(labels):
        return LabelColumn()

    notes = [_describe_several(max(sets, key=lambda cell: len(sets[cell])), column)]
    groups = group_by(counts, lambda cell: frozenset(map(fold_label, sets[cell])))
    spellings = _choose_spellings(groups, counts)

    # Where no cell has a single label, the order may be the answer, as in a ranking.
    if len(spellings) <= MAX_CHOICES and any(len(items) == 1 for items in sets.values()):
        notes += _describe_merges(spellings, column)
        return LabelColumn(rename={**spellings} or None, notes=tuple(notes), has_several=True)
    if spellings:
        pair = quote_labels(next(iter(spellings.items())))
        notes.append(f"warning    cells such as {pair} are different answers; sort them if their order means nothing")
    return LabelColumn(notes=tuple(notes), has_several=True)


def _merge_spellings(counts: Counter[str]) -> dict[str, str]:
    groups = group_by(counts, fold_label)
    if len(groups) < 2 or None not in map(parse_bool, counts):  # a decision reads booleans in any case
        return {}
    return _choose_spellings(groups, counts)


def _choose_spellings(groups: Iterable[list[str]], counts: Counter[str]) -> dict[str, str]:
    """Maps the other cells of each group to its most frequent one. Among equals, the plainest wins."""
    spellings = {}
    for group in groups:
        best = min(
            group, key=lambda cell: (not cell.isprintable(), -counts[cell], cell != fold_label(cell), len(cell), cell)
        )
        spellings |= {cell: best for cell in group if cell != best}
    return dict(sorted(spellings.items()))


def _means_no_label(parts: Sequence[Counter[str]]) -> bool:
    """Whether -1 marks rows without a label. In a scale such as -1, 0, 1 it is a label."""
    folded = [set(map(fold_label, part)) for part in parts]
    labels = set[str]().union(*folded) - {NO_LABEL}
    fills_its_files = all(part == {NO_LABEL} for part in folded if NO_LABEL in part)
    if fills_its_files and any(len(part) > 1 for part in folded):
        return True
    if len(labels) > 1 and all(map(_WORD.search, labels)):
        return True
    return len(labels) > 2 and labels == set(map(str, range(len(labels))))


def _count_renamed(counts: Counter[str], rename: Mapping[str, str | None]) -> Counter[str]:
    labels = Counter[str]()
    for cell, count in counts.items():
        if label := rename.get(cell, cell):
            labels[label] += count
    return labels


def _are_few(labels: Counter[str]) -> bool:
    return 2 <= len(labels) <= min(MAX_CHOICES, labels.total() / MIN_ROWS_PER_LABEL)


def _are_too_many(labels: Counter[str]) -> bool:
    """Whether only their number keeps `labels` from being choices. Numbers that repeat are answers."""
    is_repeated = MAX_CHOICES < len(labels) <= labels.total() / MIN_ROWS_PER_LABEL
    return is_repeated and all(map(_WORD.search, labels)) and not _find_other_texts(labels)


def _find_other_texts(labels: Counter[str]) -> list[str]:
    """Those that are no short phrases. Full stops mark sentences only if most have one, since `Misc.` is a label."""
    sentences = [label for label in labels if label.endswith(FULL_STOPS)]
    if 2 * len(sentences) > len(labels):
        return sentences
    return [label for label in labels if not _is_phrase(label)]


def _is_phrase(text: str) -> bool:
    is_short = len(text) <= MAX_LABEL_CHARS and len(_WORD.findall(text)) <= MAX_LABEL_WORDS
    return is_short and "\n" not in text and not text.startswith(("{", "[")) and split_reasoning(text)[1] == text


def _list_choices(labels: Counter[str]) -> tuple[Choice, ...]:
    return (True, False) if set(map(parse_bool, labels)) == {True, False} else tuple(sorted(labels))


def _describe_several(cell: str, column: str) -> str:
    found = f"column `{column}` has several labels in a cell, such as {quote_labels([cell])}"
    return f"labels     {found}; a decision has one label, so the model writes them as text"


def _describe_merges(spellings: Mapping[str, str], column: str) -> list[str]:
    if not spellings:
        return []
    targets = dict.fromkeys(spellings.values())
    found = f"column `{column}` has other spellings of {quote_labels(targets)}: {quote_labels(spellings)}"
    return [f"labels     {found}; the mapping's `rename` merges them"]


def _describe_missing(counts: Counter[str], rename: Mapping[str, str | None], column: str) -> list[str]:
    """Notes on the cells that mean, or may mean, that a row has no label."""
    notes = []
    if num_dropped := sum(count for cell, count in counts.items() if rename.get(cell, cell) is None):
        found = f"{num_dropped} rows have -1 in column `{column}`, which means no label on the Hub, and are not used"
        notes.append(f"labels     {found}; if it is a label, move it from the mapping's `rename` to its `choices`")

    for cell in sorted(counts.keys() - rename.keys()):
        if fold_label(cell) in (*PLACEHOLDERS, NO_LABEL):
            found = f"{quote_labels([cell])} is read as a label, in {counts[cell]} rows"
            notes.append(
                f"labels     {found}; if it means no label, drop those with `rename: {{{json.dumps(cell)}: null}}`"
            )
    return notes
