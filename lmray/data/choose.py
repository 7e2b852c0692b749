"""Chooses what a `data` section leaves out, by the rules of `lmray new train`: the rows that are held out, the columns,
the labels, and the groups of a split. A written value is never replaced, and `null` counts as written.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from lmray.data.base import DataRow, Mapping
from lmray.data.column_kinds import Column
from lmray.data.detect import HEAD_ROWS, find_format
from lmray.data.fields import has_field
from lmray.data.guess import (
    GuessedSource,
    UnsureGuessError,
    describe_columns,
    find_example,
    find_roles,
    has_images,
    inspect_source,
    take_sample,
)
from lmray.data.guess_decisions import apply_split_labels
from lmray.data.mappings.decision import Decision
from lmray.data.mappings.preference import Preference
from lmray.data.new_labels import find_new_labels
from lmray.data.own_split import describe_part, find_group, find_own_split, inspect_held_out
from lmray.data.retrieval import find_retrieval_group, map_source
from lmray.data.roles.marks import is_named_split
from lmray.data.row_filter import read_value
from lmray.data.source_rows import has_split_files, open_rows
from lmray.data.spec import READER_FIELDS, DataSource, DataSpec, EvalData
from lmray.data.values import parse_bool
from lmray.errors import DataError

RowKind = Literal["answers", "text", "prompts", "preferences", "embed", "rerank"]
MAPPING_OPTION = "--mapping '"
"""Begins a mapping to paste, in the hints of a guess."""


@dataclass(frozen=True)
class RowUse:
    """What a job does with its rows."""

    kind: RowKind
    decides: bool = False
    """Whether a table of labels becomes decisions."""
    needs_decisions: bool = False
    """Whether it does so even if its columns have the names of a known format."""
    follows_marks: bool = True
    """Whether the rows of `data.train` are trained on or split, so that marked rows must be left out."""
    takes_images: Callable[[], bool] = lambda: False
    earlier: Sequence[Mapping] = ()
    """The mappings with which the last version of the job's artifact was trained."""


def choose_data(data: DataSpec, use: RowUse, key: str) -> tuple[DataSpec, list[str]]:
    """Returns `data`, which a job has at the dotted `key`, with the chosen values, and the plan's lines about them.

    Raises:
        DataError: The columns or the labels of a source have several readings.
    """
    chooser = _DataChooser(data, use, key)
    try:
        marked = chooser.follow_own_split() if use.follows_marks else []
        if use.kind in ("embed", "rerank") and data.question is None:
            chooser.choose_for_retrieval(marked)
        else:
            chooser.choose_for_examples(marked)
    except DataError as error:
        # Reading the data reports a missing or broken source, beside the job's other problems.
        if isinstance(error, UnsureGuessError) or chooser.has_guessed:
            raise
    return chooser.data, chooser.lines


class _DataChooser:
    def __init__(self, data: DataSpec, use: RowUse, key: str):
        self.data = data
        self.use = use
        self.key = key
        self.lines = list[str]()
        self.has_guessed = False

    def follow_own_split(self) -> list[DataSource]:
        """Keeps the rows out of training that a column or the name of their file marks as validation or test data.
        Returns the sources to validate on, if the job leaves that open."""
        selected = [source for source in self.data.train if _selects_split(source)]
        others = [source for source in self.data.train if not _selects_split(source)]
        if not others:
            return []

        own = find_own_split(others)
        if own.train != others:
            self.data = self.data.model_copy(update={"train": (*selected, *own.train)})
            self._note("train", "; ".join(map(describe_part, own.train)), "the other rows are marked as held out")
            self.lines += [line for line in own.notes if line.startswith("warning")]
        if "eval" in self.data.model_fields_set:
            return []

        folders = [source.model_copy(update={"filter": None}) for source in own.train if has_split_files(source)]
        return [source.model_copy(update={"weight": 1.0}) for source in (*folders, *own.held_out)]

    def choose_for_retrieval(self, marked: Sequence[DataSource]) -> None:
        """The reader of an embedder's rows guesses their columns itself."""
        usable = []
        for source in marked:
            with suppress(DataError):  # a test file may have no documents
                map_source(source)
                usable.append(source)
        self._validate_on(usable)

        if self._is_open("by"):
            mapped = [map_source(source) for source in self.data.train]
            self._group_by(*find_retrieval_group(mapped, is_reranker=self.use.kind == "rerank"))

    def choose_for_examples(self, marked: Sequence[DataSource]) -> None:
        given = self.data.train
        train = [self._inspect(source, index) for index, source in enumerate(given)]
        named = self.data.eval.sources if self.data.eval is not None else ()
        held_out = [inspect_held_out(source, train, is_named=False) for source in (*marked, *named)]

        # A known format says what its columns are, and so does a written mapping, unless it lacks its labels.
        has_labels = False
        if all(one.source != source or _lacks_labels(one) for one, source in zip(train, given, strict=True)):
            train, _, labels = apply_split_labels(train, held_out, decides=self.use.decides)
            self.lines += labels.notes
            has_labels = bool(labels.choices)
        if not has_labels and all(map(_lacks_labels, train)):
            train = _take_rare_labels(train)
        self.data = self.data.model_copy(update={"train": tuple(one.source for one in train)})
        self._describe_mappings(given, train)

        # A validation source without a mapping inherits the one that was chosen for training.
        inheriting = [source.model_copy(update={"mapping": None}) for source in marked]
        self._validate_on([source for source in inheriting if self._has_answers(source, train)])

        if self._is_open("by"):
            read = [column for one in train for column in find_roles(one.mapping, one.rows)]
            self._group_by(*find_group(self.data.train, read))
        if self._is_open("stratify") and (has_labels or self.data.question is not None):
            self._change_split("stratify", True, "each label gets its share of the validation rows")

    def _inspect(self, source: DataSource, index: int) -> GuessedSource:
        """`source` with its written mapping, its known format, the mapping of the last version, or a guess."""
        opened = open_rows(source, "train")
        rows = take_sample(opened.rows)
        if not rows:
            raise DataError(f"data source `{source.source}`", "is empty: it has no rows")
        if opened.mapping is not None:
            return GuessedSource(source, opened.mapping, rows)

        may_guess = "mapping" not in source.model_fields_set and self.use.kind != "preferences"
        try:
            known = find_format(rows[:HEAD_ROWS], require_completion=self.use.kind != "prompts").mapping
        except DataError:
            if not may_guess:
                raise
        else:
            # Only a table of answers can seem to have a format that it has not, as labels beside a column `text` do.
            if not may_guess or self.use.kind != "answers" or isinstance(known, Preference):
                return GuessedSource(source, known, rows)

        mapping = next((one for one in self.use.earlier if _can_read(one, rows)), None)
        if mapping is None:
            guessed = self._guess(source, index)
            if guessed.source.mapping is None and not self.use.needs_decisions:
                return GuessedSource(source, guessed.mapping, rows)
            mapping = guessed.mapping
        self.has_guessed = True
        return GuessedSource(source.model_copy(update={"mapping": mapping}), mapping, rows)

    def _guess(self, source: DataSource, index: int) -> GuessedSource:
        options = source.model_dump(include=READER_FIELDS)
        takes_images = has_images(source.source, **options) and self.use.takes_images()
        override = f"'{self.key}.train.{index}.mapping="
        try:
            guessed = inspect_source(source.source, takes_images=takes_images, filter=source.filter, **options)
        except UnsureGuessError as error:
            error.hint = (error.hint or "").replace(MAPPING_OPTION, override).replace("`--embed`", "`method=embed`")
            raise

        if guessed.warning and guessed.source.mapping is not None:
            self.lines.append(f"warning    {guessed.warning.replace(MAPPING_OPTION, override)}")
        return guessed

    def _describe_mappings(self, given: Sequence[DataSource], train: Sequence[GuessedSource]) -> None:
        for index, source in enumerate(self.data.train):
            mapping = source.mapping
            if mapping is None or mapping == given[index].mapping:
                continue

            choice = describe_columns(mapping, train[index].rows[0])
            if isinstance(mapping, Decision):
                choice += f", {len(mapping.choices)} labels"
            if given[index].mapping is not None:
                reason = "the labels are those of the column"
            elif any(_can_read(one, train[index].rows) for one in self.use.earlier):
                reason = "as the last version was trained"
            else:
                reason = "guessed from the columns"
            self._note(f"train.{index}.mapping", choice, reason)

    def _has_answers(self, source: DataSource, train: Sequence[GuessedSource]) -> bool:
        """A test file may hide its answers."""
        guessed = inspect_held_out(source, train, is_named=False)
        if self.use.kind == "prompts" or find_example(guessed.mapping, guessed.rows):
            return True
        self.lines.append(f"warning    {describe_part(source)}: has no answers, and is not used")
        return False

    def _validate_on(self, sources: Sequence[DataSource]) -> None:
        if sources:
            self.data = self.data.model_copy(update={"eval": EvalData(sources=tuple(sources))})
            self._note("eval", "; ".join(map(describe_part, sources)), "these rows are marked as held out")

    def _is_open(self, field: str) -> bool:
        """Whether the job has a split by content that leaves `field` open. A split by position stays as it is asked."""
        split = self.data.eval
        return split is not None and split.by_content and not split.by_prompt and field not in split.model_fields_set

    def _group_by(self, column: str | None, notes: Sequence[str]) -> None:
        if column is None:
            self.lines += [note.replace("`data.", f"`{self.key}.") for note in notes]
        else:
            self._change_split("by", column, "rows with one value of this column stay on one side")

    def _change_split(self, field: str, value: str | bool, reason: str) -> None:
        assert self.data.eval is not None
        self.data = self.data.model_copy(update={"eval": self.data.eval.model_copy(update={field: value})})
        self._note(f"eval.{field}", "true" if value is True else f"`{value}`", reason)

    def _note(self, field: str, choice: str, reason: str) -> None:
        self.lines.append(f"chosen     {self.key}.{field}: {choice}; {reason}")


def _selects_split(source: DataSource) -> bool:
    """Whether the user has said which splits of `source` are trained: by a filter on their column, or by none."""
    if source.filter:
        return any(is_named_split(Column(name, ())) for name in source.filter)
    return "filter" in source.model_fields_set


def _lacks_labels(source: GuessedSource) -> bool:
    """Whether `source` has the mapping `decision` without `choices`, and other labels than true and false."""
    mapping = source.mapping
    if not isinstance(mapping, Decision) or "choices" in mapping.model_fields_set:
        return False
    cells = {read_value(row, mapping.label) for row in source.rows} - {""}
    return not mapping.rename and any(parse_bool(cell) is None for cell in cells)


def _take_rare_labels(train: list[GuessedSource]) -> list[GuessedSource]:
    """The mapping `decision` says that a column has labels, even if they are too rare to be guessed as such."""
    choices = tuple(sorted(find_new_labels(DataSpec(train=tuple(one.source for one in train))).counts))
    if len(choices) < 2:
        return train
    return [one.with_mapping(one.mapping.model_copy(update={"choices": choices})) for one in train]


def _can_read(mapping: Mapping, rows: Sequence[DataRow]) -> bool:
    if isinstance(mapping, Decision):  # its labels are chosen afresh
        return all(has_field(rows[0].value, column) for column in (*mapping.input_columns, mapping.label))
    return find_example(mapping, rows) is not None
