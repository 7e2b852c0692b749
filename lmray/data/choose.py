"""Chooses what a `data` section leaves out: the rows that are held out, the columns, the labels, and the groups of a
split. A written value is never replaced, and `null` counts as written.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Literal

from lmray.common.redaction import shorten_url
from lmray.data.base import DataRow, Mapping
from lmray.data.cells.row_filter import read_value
from lmray.data.columns.kinds import Column
from lmray.data.columns.marks import is_named_split, read_split
from lmray.data.examples import DatasetSplits, read_examples
from lmray.data.fields import has_field
from lmray.data.guessing.decisions import apply_labels, apply_split_labels, check_choices
from lmray.data.guessing.guess import (
    GuessedSource,
    UnsureGuessError,
    describe_columns,
    find_example,
    find_roles,
    has_images,
    inspect_source,
    take_sample,
)
from lmray.data.guessing.new_labels import find_new_labels
from lmray.data.guessing.own_split import check_ratings, describe_part, find_group, find_own_split, inspect_held_out
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.decision import Decision
from lmray.data.mappings.preference import Preference
from lmray.data.mappings.retrieval import Retrieval
from lmray.data.provenance import read_parents
from lmray.data.retrieval import (
    MIN_RELEVANCE,
    find_retrieval_group,
    keep_positives,
    map_source,
    read_retrieval_examples,
)
from lmray.data.sources.detect import HEAD_ROWS, find_format
from lmray.data.sources.sampling import call_or_sample
from lmray.data.sources.source_rows import has_split_files, open_rows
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
    trains: bool = True
    """Whether the rows are trained on, and not only scored or shown to a teacher."""
    splits: bool = False
    """Whether a fraction of the rows is held out if the job names no validation set, and the data marks none."""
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
        chooser.check_split()
    except UnsureGuessError as error:
        error.hint = chooser.reword(error.hint or "", error.where)
        raise
    except DataError:
        # Reading the data reports a missing or broken source, beside the job's other problems.
        if chooser.has_guessed:
            raise
    return chooser.data, chooser.lines


class _DataChooser:
    def __init__(self, data: DataSpec, use: RowUse, key: str):
        self.data = data
        self.use = use
        self.key = key
        self.written = [source.source for source in data.train]
        """The locations that the user wrote."""
        self.known = [*(one.mapping for one in data.train if isinstance(one.mapping, Decision)), *use.earlier]
        """The mappings that a source takes before a guess. All sources of a job ask one question."""
        self.lines = list[str]()
        self.lines_before_split: list[str] | None = None
        """None unless the fraction to hold out was chosen here."""
        self.has_guessed = False
        self.is_written_out = data.is_written_out if use.trains else "eval" in data.model_fields_set
        self.names_split = "eval" in data.model_fields_set and (data.eval is None or bool(data.eval.model_fields_set))
        """Whether the user has said how the rows are split. A doubt about the split is then only a warning."""

    def reword(self, hint: str, where: str) -> str:
        """`hint`, which is about the source or the row `where`, with overrides of this job in place of options."""
        # An override counts the user's sources, among which a pattern or a folder stands for its files.
        where = shorten_url(where)
        names = map(shorten_url, self.written)
        named = [index for index, name in enumerate(names) if where == name or where.startswith(f"{name}:")]
        patterns = [index for index, one in enumerate(self.written) if not Path(one).is_file()]
        matching = [index for index in patterns if fnmatchcase(where, f"{self.written[index]}*")]
        index = next(iter(named or matching or patterns), 0)

        hint = re.sub(r"(?<=[`' ])data\.train\.\d+\.", f"data.train.{index}.", hint)
        hint = hint.replace(MAPPING_OPTION, f"'data.train.{index}.mapping=").replace("`--embed`", "`method=embed`")
        return re.sub(r"(?<=[`' ])data\.(?=train\.|eval\b)", f"{self.key}.", hint)

    def follow_own_split(self) -> list[DataSource]:
        """Keeps the rows out of training that a column or the name of their file marks as validation or test data, and
        the job's own validation files. Returns the sources to validate on, if the job leaves that open."""
        selected = [source for source in self.data.train if _selects_split(source)]
        others = [source for source in self.data.train if not _selects_split(source)]
        if not others:
            return []

        named = self.data.eval.sources if self.data.eval is not None else ()
        own = find_own_split(others, [source.source for source in named])
        if own.doubts and not self.names_split:
            raise own.doubts[0]
        self.lines += own.notes
        if own.train != others:
            self.data = self.data.model_copy(update={"train": (*selected, *own.train)})
            left_out = "; ".join(map(describe_part, (*own.validation, *own.test)))
            self._note("train", "; ".join(map(describe_part, own.train)), f"held out, and not trained: {left_out}")
            self._narrow_validation(own.held_out)
        if "eval" in self.data.model_fields_set:
            return []

        # A folder's filter on its marks would leave none of its validation rows, but the user's own filter applies.
        filters = {source.source: source.filter for source in others}
        folders = list(filter(has_split_files, own.train))
        folders = [folder.model_copy(update={"filter": filters.get(folder.source)}) for folder in folders]
        return [source.model_copy(update={"weight": 1.0}) for source in (*folders, *own.held_out)]

    def _narrow_validation(self, held_out: Sequence[DataSource]) -> None:
        """A file with marks may be named for both purposes. As validation data, it gives its held-out rows."""
        if self.data.eval is None or not self.data.eval.sources:
            return

        filters = {source.source: source.filter for source in held_out if source.filter}
        sources = []
        for source in self.data.eval.sources:
            if source.source in filters and "filter" not in source.model_fields_set:
                sources.append(source.model_copy(update={"filter": filters[source.source]}))
                self._note("eval", describe_part(sources[-1]), "the other rows are not marked as validation data")
            else:
                sources.append(source)
        self.data = self.data.model_copy(update={"eval": self.data.eval.model_copy(update={"sources": tuple(sources)})})

    def choose_for_retrieval(self, marked: Sequence[DataSource]) -> None:
        """The reader of an embedder's rows guesses their columns itself."""
        if self.use.kind == "embed":
            self._keep_positives()

        usable = []
        for source in marked:
            with suppress(DataError):  # a test file may have no documents
                map_source(source)
                usable.append(source)
        self._validate_on(usable)
        self._hold_out()

        if self._is_open("by"):
            mapped = [map_source(source) for source in self.data.train]
            is_reranker = self.use.kind == "rerank"
            self._group_by(*find_retrieval_group(mapped, is_reranker=is_reranker, must_be_sure=not self.names_split))

    def _keep_positives(self) -> None:
        """Of documents that are judged for a query, an embedder takes only the relevant ones as positives."""
        sources = list(self.data.train)
        for index, source in enumerate(sources):
            if "mapping" in source.model_fields_set or not self.use.follows_marks:
                continue
            mapped = map_source(source)
            sources[index] = source if keep_positives(mapped) == mapped else keep_positives(mapped)
            if sources[index] != source:
                self._note(f"train.{index}.mapping.min_relevance", f"{MIN_RELEVANCE:g}", "the others are no positives")
        self.data = self.data.model_copy(update={"train": tuple(sources)})

    def choose_for_examples(self, marked: Sequence[DataSource]) -> None:
        given = self.data.train
        train = [self._inspect(source) for source in given]
        named = self.data.eval.sources if self.data.eval is not None else ()
        held_out = [inspect_held_out(source, train, is_named=False) for source in (*marked, *named)]

        # Only real rows are split, so a synthesis and the training on its rows must choose alike.
        real = [index for index, one in enumerate(train) if read_parents(one.rows[0].value) is None]

        # A known format says what its columns are, and so does a written mapping, unless it lacks its labels.
        is_labeled = False
        if real and all(train[index].source != given[index] or _lacks_labels(train[index]) for index in real):
            decides = self.use.decides and len(real) == len(train)  # a teacher's labels are trained as text
            labeled, is_labeled = self._add_labels([train[index] for index in real], held_out, decides=decides)
            for index, one in zip(real, labeled, strict=True):
                train[index] = one
        self.data = self.data.model_copy(update={"train": tuple(one.source for one in train)})
        self._describe_mappings(given, train)
        if self.use.kind == "answers" and self.use.follows_marks and not is_labeled and self.data.question is None:
            for index in real:
                is_settled = "mapping" in given[index].model_fields_set or self.is_written_out
                lines = check_ratings(train[index], index, named, is_settled=is_settled)
                self.lines += [self.reword(line, given[index].source) for line in lines]

        # A validation source without a mapping inherits the one that was chosen for training.
        trained = [source.mapping for source in given]
        inheriting = [one.model_copy(update={"mapping": None}) if one.mapping in trained else one for one in marked]
        self._validate_on([source for source in inheriting if self._has_answers(source, train)])
        self._hold_out()

        if real and self._is_open("by"):
            read = [column for one in train for column in find_roles(one.mapping, one.rows)]
            sources = [train[index].source for index in real]
            self._group_by(*find_group(sources, read, must_be_sure=not self.names_split))
        if not self._is_open("stratify"):
            return
        if is_labeled or self.data.question is not None or _answers_are_labels([train[index] for index in real]):
            self._change_split("stratify", True, "each label gets its share of the validation rows")

    def _add_labels(
        self, train: Sequence[GuessedSource], held_out: Sequence[GuessedSource], *, decides: bool
    ) -> tuple[list[GuessedSource], bool]:
        """`train` with the labels of its answers, and whether those are labels."""
        labeled, _, labels = apply_split_labels(train, held_out, decides=decides)
        self.lines += labels.notes
        if labels.choices or not all(map(_lacks_labels, labeled)):
            return labeled, bool(labels.choices)

        # The mapping `decision` says that a column has labels, even if they are too rare to be guessed as such.
        choices = tuple(sorted(find_new_labels(DataSpec(train=tuple(one.source for one in labeled))).counts))
        if len(choices) < 2:
            return labeled, False
        labeled = [one.with_mapping(one.mapping.model_copy(update={"choices": choices})) for one in labeled]
        check_choices(labeled[0])
        return labeled, True

    def _inspect(self, source: DataSource) -> GuessedSource:
        """`source` with its written mapping, its known format, one of `self.known`, or a guess."""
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

        mapping = next((one for one in self.known if _can_read(one, rows)), None)
        if mapping is None:
            guessed = self._guess(source)
            if guessed.source.mapping is None and not self.use.needs_decisions:
                return GuessedSource(source, guessed.mapping, rows)
            mapping = guessed.mapping
        self.has_guessed = True
        return GuessedSource(source.model_copy(update={"mapping": mapping}), mapping, rows)

    def _guess(self, source: DataSource) -> GuessedSource:
        options = source.model_dump(include=READER_FIELDS)
        takes_images = has_images(source.source, **options) and self.use.takes_images()
        guessed = inspect_source(
            source.source, takes_images=takes_images, decides=self.use.decides, filter=source.filter, **options
        )
        if guessed.assumption:
            self.lines.append(
                f"assumed    {shorten_url(source.source)}: {guessed.assumption}; a `mapping` names other columns"
            )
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
            elif known := [one for one in self.known if _can_read(one, train[index].rows)]:
                reason = "as the last version was trained" if known[0] in self.use.earlier else "like another source"
            else:
                reason = "guessed from the columns"
            self._note(f"train.{index}.mapping", choice, reason)

    def _has_answers(self, source: DataSource, train: Sequence[GuessedSource]) -> bool:
        """A test file may hide its answers."""
        guessed = inspect_held_out(source, train, is_named=False)
        if self.use.kind == "prompts" or find_example(source.mapping or guessed.mapping, guessed.rows):
            return True
        self.lines.append(f"warning    {describe_part(source)}: has no answers, and is not used")
        return False

    def _validate_on(self, sources: Sequence[DataSource]) -> None:
        if sources:
            self.data = self.data.model_copy(update={"eval": EvalData(sources=tuple(sources))})
            self._note("eval", "; ".join(map(describe_part, sources)), "these rows are marked as held out")

    def _hold_out(self) -> None:
        """Holds out a fraction of the real rows, if the job has no validation set yet and leaves its size open."""
        written = self.data.eval
        lacks_size = written is not None and written.model_fields_set.isdisjoint(("split", "sources"))
        if not self.use.splits or ("eval" in self.data.model_fields_set and not lacks_size):
            return

        whole = self.data.model_copy(update={"train_fraction": 1.0, "eval": None})  # all fractions share the split
        examples = self._read(whole)
        num_unsampled = sum(sample["rows"] - sample["sampled"] for sample in examples.samples)
        count = len(examples.train) + num_unsampled - examples.findings.get("generated", 0)
        split = choose_eval_split(count)
        if split is None:
            self.data = self.data.model_copy(update={"eval": None})
            self._note("eval", "null", f"{count} real row(s) are too few to hold any out")
            return

        self.data = self.data.model_copy(update={"eval": (written or EvalData()).model_copy(update={"split": split})})
        if written is None:
            self.lines_before_split = list(self.lines)
        self._note("eval", f"{split:g}", f"this fraction of {count} rows; a row keeps its side when the data grows")

    def check_split(self) -> None:
        """Takes back a chosen split that the rows do not allow, as when one row is repeated by its weight."""
        if self.lines_before_split is None:
            return
        try:
            self._read(self.data)
        except DataError as error:
            self.data = self.data.model_copy(update={"eval": None})
            self.lines = self.lines_before_split
            self._note("eval", "null", f"no split is possible: {error.found}")

    def _read(self, data: DataSpec) -> DatasetSplits:
        kind = self.use.kind
        if kind in ("embed", "rerank"):
            return call_or_sample(partial(read_retrieval_examples, data, is_reranker=kind == "rerank"))

        has_any = any(has_images(one.source, **one.model_dump(include=READER_FIELDS)) for one in data.train)
        read = partial(
            read_examples,
            data,
            preferences=kind == "preferences",
            require_completion=kind != "prompts",
            takes_images=has_any and self.use.takes_images(),
        )
        return call_or_sample(read)

    def _is_open(self, field: str) -> bool:
        """Whether the job has a split by content that leaves `field` open. A split by position stays as it is asked."""
        split = self.data.eval
        return split is not None and split.by_content and not split.by_prompt and field not in split.model_fields_set

    def _group_by(self, column: str | None, notes: Sequence[str]) -> None:
        if column is None:
            self.lines += [self.reword(note, "") for note in notes]
        else:
            self._change_split("by", column, "rows with one value of this column stay on one side")

    def _change_split(self, field: str, value: str | bool, reason: str) -> None:
        assert self.data.eval is not None
        self.data = self.data.model_copy(update={"eval": self.data.eval.model_copy(update={field: value})})
        self._note(f"eval.{field}", "true" if value is True else f"`{value}`", reason)

    def _note(self, field: str, choice: str, reason: str) -> None:
        self.lines.append(f"chosen     {self.key}.{field}: {choice}; {reason}")


def choose_eval_split(num_examples: int) -> float | None:
    """The validation fraction: 20% of a small dataset, 10% of a medium one, about 500 examples of a large one."""
    if num_examples < 2:
        return None
    if num_examples < 200:
        return 0.2
    if num_examples <= 5000:
        return 0.1
    return float(f"{500 / num_examples:.1g}")


def has_labels(data: DataSpec) -> bool:
    """Whether all sources leave their columns open, and have texts with a label instead of queries with documents."""
    if any("mapping" in source.model_fields_set for source in data.train):
        return False
    for source in data.train:
        with suppress(DataError):  # no column is known to hold a query
            mapping = map_source(source).mapping
            if mapping is not None and not (isinstance(mapping, Retrieval) and mapping.document is None):
                return False

    try:
        chosen, _ = choose_data(data, RowUse("answers", decides=True, needs_decisions=True), "data")
    except DataError as error:
        # If a decision is among the readings, the user must choose. Else the reader of queries names what it needs.
        return isinstance(error, UnsureGuessError) and "name: decision" in (error.hint or "")
    return all(isinstance(source.mapping, Decision) for source in chosen.train)


def fits_rows(data: DataSpec) -> bool:
    """Whether the mappings of `data` still find their columns and all their labels. True if it cannot be read."""
    with suppress(DataError):
        for source in data.train:
            rows = list(islice(open_rows(source.model_copy(update={"mapping": None}), "train").rows, HEAD_ROWS))
            if rows and source.mapping is not None and not _can_read(source.mapping, rows):
                return False
        return not find_new_labels(data).counts
    return True


def _selects_split(source: DataSource) -> bool:
    """Whether the user has said which splits of `source` are trained: by a filter that names a split, or by none. A
    filter like `{fold: A}` says nothing of a test file."""
    if not source.filter:
        return "filter" in source.model_fields_set

    for name, condition in source.filter.items():
        column = Column(name, ())
        values = condition if isinstance(condition, tuple) else (condition,)
        if is_named_split(column) and any(read_split(column, str(value)) for value in values):
            return True
    return False


def _answers_are_labels(sources: Sequence[GuessedSource]) -> bool:
    """Whether the tables `sources`, whose answers are trained as text, have a few labels in that column."""
    mappings = [source.mapping for source in sources]
    if not (sources and all(isinstance(mapping, Columns) for mapping in mappings)):
        return False
    plain = [source.with_mapping(source.mapping.model_copy(update={"rename": None})) for source in sources]
    return bool(apply_labels(plain, decides=False)[1].choices)


def _lacks_labels(source: GuessedSource) -> bool:
    """Whether `source` has the mapping `decision` without `choices`, and other labels than true and false."""
    mapping = source.mapping
    if not isinstance(mapping, Decision) or "choices" in mapping.model_fields_set:
        return False
    cells = {read_value(row, mapping.label) for row in source.rows}
    labels = {(mapping.rename or {}).get(cell, cell) for cell in cells}
    return any(label and parse_bool(label) is None for label in labels)


def _can_read(mapping: Mapping, rows: Sequence[DataRow]) -> bool:
    if isinstance(mapping, Decision):  # its labels are chosen afresh
        return all(has_field(rows[0].value, column) for column in (*mapping.input_columns, mapping.label))
    return find_example(mapping, rows) is not None
