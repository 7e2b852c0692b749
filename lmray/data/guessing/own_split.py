"""Finds the split that the user's data already has, in the names of its files or in a column, and writes it into the
sources of a new job. It also finds the column whose groups a random split must keep together."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import islice
from pathlib import Path

from lmray.common.redaction import shorten_url
from lmray.config.paths import is_partition
from lmray.config.writer import to_inline_yaml
from lmray.data.base import DataRow, Mapping
from lmray.data.cells.row_filter import read_value
from lmray.data.cells.spellings import quote_labels
from lmray.data.columns.kinds import Column, list_columns
from lmray.data.columns.marks import RATING_WORDS, is_rating, marks_split, may_be_group, may_be_split, read_split
from lmray.data.fields import has_field, list_parents
from lmray.data.guessing.guess import (
    GuessedSource,
    UnsureGuessError,
    find_example,
    find_roles,
    format_option,
    take_sample,
    try_detect,
)
from lmray.data.mappings.preference import Preference
from lmray.data.mappings.text import Text
from lmray.data.readers.downloads import download, is_url
from lmray.data.readers.encodings import get_file_type
from lmray.data.readers.folder_splits import find_held_out_files, find_split, find_whole_name
from lmray.data.readers.sources import find_files
from lmray.data.sources.source_rows import has_split_files, open_rows
from lmray.data.spec import DataSource
from lmray.errors import DataError

TABLE_TYPES = (".csv", ".tsv", ".json", ".jsonl", ".ndjson", ".parquet", ".xlsx")
"""Files of rows. Among documents, `test.md` is one more document."""
MAX_SPLIT_VALUES = 100
"""A column with more values holds something else than splits."""
MIN_GROUPS = 10
"""With fewer groups, one of them is much more than the fraction that a split asks for."""
MAX_GROUP_SHARE = 0.25
MAX_GROUP_ROWS = 200_000
"""The rows in which group ids are counted."""
GOOD_VALUES = "VALUES"
"""Stands in a suggested filter for the ratings that only the user can choose."""
_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\d( \d\d:\d\d:\d\d\S*)?")
_SCORE = re.compile(r"(-?\d+(?:\.\d+)?)(?: ?/ ?\d+)?")


@dataclass
class OwnSplit:
    """The sources of a new job, by what the user's data says of them."""

    train: list[DataSource] = field(default_factory=list)
    validation: list[DataSource] = field(default_factory=list)
    test: list[DataSource] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """Lines for the summary of a new job."""
    doubts: list[UnsureGuessError] = field(default_factory=list)
    """The columns that may mark held-out rows by other names. Each has a warning among the notes too."""

    @property
    def held_out(self) -> list[DataSource]:
        """The sources to validate on. Test rows serve only if there are no others."""
        return self.validation or self.test

    def get_part(self, split: str) -> list[DataSource]:
        return {"train": self.train, "validation": self.validation, "test": self.test}[split]


def find_own_split(sources: Sequence[DataSource], eval: Sequence[str] = ()) -> OwnSplit:
    """Divides `sources` by the names of their files and by their split columns.

    Args:
        sources: What the user named as data, with the user's mapping and reader fields.
        eval: What the user named as validation data. It takes the place of any that `sources` have.

    Raises:
        DataError: A source cannot be read.
    """
    files = [part for source in sources for part in _divide_glob(source)]
    named = {path.resolve() for location in eval if (path := Path(location).expanduser()).is_file()}
    files = [part for source in files for part in _leave_out_files(source, named)] or files
    own = _divide_files(files, must_train=False)
    if not own.train:
        own = _divide_files(files, must_train=True)
    own.notes += _describe_held_out_names(own.train)
    own.notes += _describe_divided_folders(sources, files)

    is_own_split = bool(own.held_out) and {source.source for source in own.train} == set(eval)
    if eval and not is_own_split:  # a file with a split column may be named for both purposes
        own.test += own.validation
        own.validation = [_read_like(sources[0], location) for location in eval]
    if own.held_out:  # the rows are split already, and a filter on that column would join them again
        own.doubts = []
    own.notes += map(describe_as_warning, own.doubts)
    if own.validation:
        own.notes += [f"split      {describe_part(source)}: neither trained nor validated on" for source in own.test]
    return own


def _divide_files(files: Sequence[DataSource], *, must_train: bool) -> OwnSplit:
    """`must_train`: a file is trained on even if a column marks all its rows as held out."""
    own = OwnSplit()
    named = find_held_out_files([source.source for source in files])
    for source in files:
        if source.source in named:
            own.get_part(named[source.source]).append(source)
        else:
            _divide_rows(source, own, must_train=must_train)
    return own


def _leave_out_files(source: DataSource, held_out: Collection[Path]) -> list[DataSource]:
    """`source`, or its other files if it has one of `held_out`, as `data/*.csv` has `data/checked.csv`."""
    files = _list_local_files(source) if held_out else ()
    others = [file for file in files if file.resolve() not in held_out]
    has_columns = any(is_partition(part) for file in others for part in file.parts)  # a single file would lack them
    if len(others) == len(files) or has_columns:
        return [source]
    return [source.model_copy(update={"source": str(file)}) for file in others]


def _describe_held_out_names(train: Sequence[DataSource]) -> list[str]:
    """Warnings if every file of `train` is named as held-out data, like `dev.csv` and `test.csv`."""
    names = [name for source in train for name in map(str, _list_local_files(source) or [source.source])]
    splits = {name: find_whole_name(name) for name in names}
    if not all(splits.values()):
        return []
    first_names = {split: name for name, split in reversed(splits.items())}  # one of each split's shards
    reason = "no file is named as training data"
    return [
        f"warning    {name} is named as {split} data, but is trained on: {reason}"
        for split, name in first_names.items()
    ]


def _list_local_files(source: DataSource) -> Sequence[Path]:
    """The files that a local path or glob gives as training data. Any other source has none."""
    if is_url(source.source) or source.source.startswith(("hf:", "pypi:", "python:")):
        return ()
    return open_rows(source, "train").files


def describe_part(source: DataSource) -> str:
    """The source, with the values that its filter keeps."""
    conditions = source.model_dump(mode="json").get("filter")
    name = shorten_url(source.source)
    return f"{name}, rows with {to_inline_yaml(conditions)}" if conditions else name


def _read_like(source: DataSource, location: str) -> DataSource:
    """A sheet and a header row mean nothing to a file of another type, and would make it unreadable."""
    fields: dict[str, object] = {"source": location}
    if get_file_type(location) != get_file_type(source.source):
        fields |= {"sheet": None, "header_row": None}
    return source.model_copy(update=fields)


def inspect_held_out(source: DataSource, train: Sequence[GuessedSource], *, is_named: bool) -> GuessedSource:
    """Returns a validation source with the first mapping of `train` that reads it, else in its own known format.

    Args:
        is_named: The user named the source as validation data. Otherwise it may be a test file without answers, and is
            returned with a mapping that finds no example in it.

    Raises:
        DataError: The source cannot be read, or `is_named` and its rows fit no mapping.
    """
    rows = take_sample(open_rows(source, "validation").rows)
    if not rows:
        raise DataError(f"data source `{source.source}`", "is empty: it has no rows")

    guesses = [
        GuessedSource(source.model_copy(update={"mapping": one.source.mapping}), one.mapping, rows) for one in train
    ]
    for guessed in guesses:
        if find_example(guessed.mapping, rows):
            return guessed
    detected = try_detect(rows[:1])
    if detected is not None and not isinstance(detected, Text | Preference) and find_example(detected, rows):
        return GuessedSource(source.model_copy(update={"mapping": None}), detected, rows)
    if is_named:
        guesses[0].mapping.to_example(rows[0])  # raises the error that says what the rows lack
    return guesses[0]


def _divide_glob(source: DataSource) -> list[DataSource]:
    """A glob that matches files of several splits, as narrower globs or files. So is a folder that would train on its
    `test.csv`. Any other source stays as it is."""
    location = source.source
    if is_url(location) and "*" in location and not location.startswith(("http://", "https://")):
        names = list(download(location).urls.values())
    elif re.search(r"[*?\[]", location) and not is_url(location) and not location.startswith(("hf:", "pypi:")):
        names = list(map(str, find_files(location, source.mapping)))
    elif _would_train_test_file(source):
        names = list(map(str, _list_local_files(source)))
    else:
        return [source]

    # A folder like `split=test` gives its rows a column, which divides them.
    has_column = any(is_partition(part) and find_split(Path(part)) for name in names for part in Path(name).parts)
    named = {} if has_column else find_held_out_files(names)
    if not named:
        return [source]

    patterns = {}
    for name in names:
        folder, separator, file = name.rpartition("/")
        pattern = folder + separator + re.sub(r"\d+", "*", file)  # shards stay one source
        matches = [other for other in names if fnmatchcase(other, pattern)]
        is_one_split = len({named.get(other) for other in matches}) == 1
        is_narrower = is_one_split and len(matches) > 1 and _count_matches(pattern) == len(matches)
        patterns[pattern if is_narrower else name] = None

    # `train*.jsonl`, which stands for `train2.jsonl`, also reads `train.jsonl`.
    wide = [pattern for pattern in patterns if pattern not in names]
    kept = [one for one in patterns if one in wide or not any(fnmatchcase(one, pattern) for pattern in wide)]
    return [source.model_copy(update={"source": pattern}) for pattern in kept]


def _would_train_test_file(source: DataSource) -> bool:
    """Whether `source` is a folder of tables whose training files include `test.csv` or `validation.csv`. Its reader
    leaves those out only beside a file that is named `train`. `dev.csv` or `evaluation.csv` may be a topic."""
    if is_url(source.source) or not Path(source.source).expanduser().is_dir():
        return False
    files = _list_local_files(source)
    if not all(get_file_type(file) in TABLE_TYPES for file in files):
        return False
    return any(file.name.partition(".")[0].lower() in ("test", "validation") for file in files)


def _describe_divided_folders(sources: Sequence[DataSource], files: Sequence[DataSource]) -> list[str]:
    """A warning for each folder among `sources` that has been replaced by some of its `files`."""
    kept = {file.source for file in files}
    folders = [one.source for one in sources if one.source not in kept and Path(one.source).expanduser().is_dir()]
    hint = "to train on the whole folder, move the held-out file out of it and name that file with `--eval`"
    return [f"warning    {folder}: the job names its files, and reads none that is added; {hint}" for folder in folders]


def _count_matches(pattern: str) -> int:
    return len(download(pattern).files if is_url(pattern) else find_files(pattern, None))


def _divide_rows(source: DataSource, own: OwnSplit, *, must_train: bool) -> None:
    """Adds `source` to `own`: as a whole, or with a filter for each split that one of its columns marks."""
    rows = take_sample(open_rows(source, "train").rows)
    read = find_roles(source.mapping, rows) if source.mapping else {}
    candidates = [column for column in _list_fields(rows) if column.name not in read and may_be_split(column)]
    counts = _count_values(source, candidates) if candidates else {}
    column = next((one for one in counts if marks_split(one, set(counts[one]))), None)
    if column is None:
        own.train.append(source)
        if doubt := _find_unknown_split(source, len(own.train) - 1, counts):
            own.doubts.append(doubt)
        return

    values: dict[str | None, list[str]] = {}
    for text in sorted(counts[column]):
        values.setdefault(read_split(column, text) if text else "train", []).append(text)
    where = f"{shorten_url(source.source)}: column `{column.name}`"
    if "train" not in values and (must_train or has_split_files(source)):
        own.train.append(source)
        own.notes.append(f"warning    {where} marks every row as {quote_labels(counts[column])}, but they are trained")
        return

    if unknown := values.pop(None, None):
        num_rows = sum(counts[column][text] for text in unknown)
        found = f"has {quote_labels(unknown)} in {num_rows} rows, which names no split, so they are not used"
        own.notes.append(f"split      {where} {found}; to train on them, add that to the source's `filter`")
    if has_split_files(source):  # as validation data, the folder would give other files
        own.notes.append(f"split      {where}: only the rows marked for training are read")
        values = {"train": values["train"]}
    for split, texts in values.items():
        kept = tuple({text.casefold(): text or None for text in texts}.values())
        conditions = {**(source.filter or {}), column.name: kept[0] if len(kept) == 1 else kept}
        own.get_part(split or "train").append(source.model_copy(update={"filter": conditions}))


def _list_fields(rows: Sequence[DataRow]) -> list[Column]:
    """The columns of `rows`, and the fields of those that hold objects, such as `metadata.split`."""
    columns = list_columns(rows)
    for column in list(columns):
        keys = dict.fromkeys(key for cell in column.cells[:1] if isinstance(cell, dict) for key in cell)
        for key in keys:
            columns.append(Column(f"{column.name}.{key}", column.select(key).values, key=key))
    return [_name_classes(column, rows) for column in columns]


def _name_classes(column: Column, rows: Sequence[DataRow]) -> Column:
    if column.name not in rows[0].class_names:
        return column
    return Column(column.name, [read_value(row, column.name) for row in rows], column.key)


def _count_values(source: DataSource, columns: Sequence[Column]) -> dict[Column, Counter[str]]:
    """The values of `columns` in all rows of `source`, but for the columns that have too many to be splits."""
    counts = {column: Counter[str]() for column in columns}
    for row in open_rows(source, "train").rows:
        for column in list(counts):
            counts[column][read_value(row, column.name)] += 1
            if len(counts[column]) > MAX_SPLIT_VALUES:
                del counts[column]
        if not counts:
            break
    return counts


def _find_unknown_split(source: DataSource, index: int, counts: dict[Column, Counter[str]]) -> UnsureGuessError | None:
    """The doubt about a column that is called `split` or `fold`, but whose values do not say which rows are trained."""
    for column, values in counts.items():
        if column.name in (source.filter or ()):
            continue
        if column.has_word("split fold") and len(values) > 1 and not all(read_split(column, one) for one in values):
            found = f"column `{column.name}` has {quote_labels(sorted(values))}, which name no splits"
            keys = [f"data.train.{index}.filter"]
            example = _format_overrides(keys, {column.name: values.most_common(1)[0][0]})
            hint = f"to keep some rows, add a filter like {example}; to keep all, add {_format_overrides(keys, None)}"
            return UnsureGuessError(source.source, f"{found}, so any row may be trained", hint=hint)
    return None


def describe_as_warning(doubt: UnsureGuessError) -> str:
    """The line of a job that goes on in spite of `doubt`, because its written values suggest one of the readings."""
    return f"warning    {doubt.where}: {doubt.found}; {doubt.hint}"


def _format_overrides(keys: Sequence[str], value: object) -> str:
    """The overrides that set `keys` to `value`, as `lmray new train` and `lmray run` take them in a shell."""
    return f"`{shlex.join(f'{key}={to_inline_yaml(value)}' for key in keys)}`"


def find_group(
    sources: Sequence[DataSource], read: Collection[str], *, must_be_sure: bool = False
) -> tuple[str | None, list[str]]:
    """Returns the column that names the conversation or the document of each row, if any, and lines for the summary.

    Args:
        sources: The training sources. A split can be grouped only by a column that all of them have.
        read: The columns that their mappings read.
        must_be_sure: Raise UnsureGuessError, in place of a warning, for groups by which no good split is possible.
    """
    candidates = [list_columns(take_sample(open_rows(source, "train").rows)) for source in sources]
    names = [one.name for columns in candidates for one in columns if one.name not in read and may_be_group(one)]
    if not names:
        return None, []

    counts = {name: Counter[str]() for name in names}
    num_rows = 0
    for source in sources:
        first = source.model_copy(update={"max_rows": source.max_rows or MAX_GROUP_ROWS})
        for row in open_rows(first, "train").rows:
            num_rows += 1
            for name, ids in counts.items():
                ids[read_value(row, name)] += 1

    # The largest groups come first: a document holds its passages.
    doubts = []
    for name in sorted(counts, key=lambda name: len(counts[name])):
        ids = counts[name]
        num_alone = ids.pop("", 0)
        largest = max(ids.values(), default=0)
        if largest < 2:
            continue
        if names.count(name) < len(sources):
            problem = "not every source has it"
        elif len(ids) + num_alone < MIN_GROUPS or largest > MAX_GROUP_SHARE * num_rows:
            problem = f"its {len(ids)} groups are too few or too uneven to split by"
        else:
            return name, [f"split      column `{name}` has {len(ids)} groups, whose rows stay on one side"]
        together = _format_overrides(["data.eval.by"], name)
        hint = f"{together} keeps them together, and {_format_overrides(['data.eval.by'], None)} lets them part"
        found = f"rows with one `{name}` may be in training and in validation: {problem}"
        doubts.append(UnsureGuessError("data.eval", found, hint=hint))

    if doubts and must_be_sure:
        raise doubts[0]
    return None, list(map(describe_as_warning, doubts))


def describe_date_notations(sources: Sequence[GuessedSource]) -> list[str]:
    """A warning for each column that one of `sources` writes as days, and another with a time of day."""
    days = dict[str, str]()
    times = dict[str, str]()
    for one in sources:
        read = find_roles(one.mapping, one.rows)
        for column in _list_fields(one.rows):
            matches = [_TIMESTAMP.fullmatch(text) for text in column.texts if text]
            if matches and all(matches) and not read.keys().isdisjoint([column.name, *list_parents(column.name)]):
                has_time = any(match and match[1] for match in matches)
                (times if has_time else days).setdefault(column.name, one.source.source)

    hint = "give it one notation, for example with pandas' `dt.strftime`"
    return [
        f"warning    column `{name}` has a time of day in {times[name]}, but only days in {days[name]}; {hint}"
        for name in days
        if name in times
    ]


def find_ratings(mapping: Mapping, rows: Sequence[DataRow], used: Iterable[str] = ()) -> list[Column]:
    """The unread columns of `rows` that may rate their answers. The columns `used` are read by others."""
    if isinstance(mapping, Text | Preference):  # plain text has no answer, and a preference says which is better
        return []
    read = {*find_roles(mapping, rows), *used}
    unread = [column for column in _list_fields(rows) if read.isdisjoint([column.name, *list_parents(column.name)])]
    # Beside a written answer, `label` with 0 and 1 says what it does with false and true.
    return [one for one in unread if is_rating(one) or (one.name == "label" and set(one.texts) == {"0", "1"})]


def check_ratings(
    guessed: GuessedSource, index: int, validation: Sequence[DataSource] = (), *, is_settled: bool
) -> list[str]:
    """Returns a warning if columns rate the written answers of a training source, with a filter to paste.

    Args:
        index: The source's position in `data.train`.
        validation: The job's written validation sources. The filter also applies to those that have its column.
        is_settled: Whether the user has said how the source is read.

    Raises:
        UnsureGuessError: In place of the warning, if the user has not said so.
    """
    if guessed.source.filter is None and "filter" in guessed.source.model_fields_set:
        return []
    ratings = find_ratings(guessed.mapping, guessed.rows, guessed.source.filter or ())
    if not ratings or any(Column(name, ()).has_word(RATING_WORDS) for name in guessed.source.filter or ()):
        return []
    column = next((one for one in ratings if one.has_word("correct correctness")), ratings[0])
    names = quote_labels([one.name for one in ratings])
    keys = [f"data.train.{index}.filter"]
    for position, source in enumerate(validation):  # a wrong answer is no reference either
        if any(has_field(row.value, column.name) for row in islice(open_rows(source, "validation").rows, 1)):
            keys.append(f"data.eval.sources.{position}.filter")
    texts = sorted(set(column.texts), key=str.casefold)
    condition = _suggest_condition(column, texts)
    if condition is None:
        values = quote_labels(list(filter(None, texts))) + (", and empty cells (`null`)" if "" in texts else "")
        override = _format_overrides(keys, {column.name: [GOOD_VALUES]})
        hint = f"`{column.name}` has {values}: put the good ones in place of {GOOD_VALUES} in {override}"
    else:
        hint = f"to keep only the good rows, check and add {_format_overrides(keys, {column.name: condition})}"

    where = shorten_url(guessed.source.source)
    if is_settled:
        return [f"warning    {where}: {names} may rate the answers, but every row is trained; {hint}"]
    hint += f"; to keep every row, name the columns with `{format_option(guessed.mapping)}`"
    raise UnsureGuessError(where, f"{names} may rate the answers, so some rows may be bad examples", hint=hint)


def _suggest_condition(column: Column, texts: Sequence[str]) -> object:
    """The better half of a scale, or the good verdicts, among the `texts` of `column`. None if they are not known."""
    if column.has_word("down bad low poor not"):  # `thumbs_down` reverses its scale, and `thumbs_up_down` does not
        return None
    is_flaw = column.has_word("toxicity hallucination hallucinated rank")
    matches = (_SCORE.fullmatch(text) for text in texts)
    scores = {match[0]: float(match[1]) for match in matches if match}
    numbers = sorted(set(scores.values()))
    if len(numbers) > 1:
        bound = numbers[len(numbers) // 2 - 1] if is_flaw else numbers[(len(numbers) + 1) // 2]
        if all(text in scores and "/" not in text for text in texts if text):
            return {"max" if is_flaw else "min": int(bound) if bound.is_integer() else bound}

        # Bounds would make a bad row of each cell like `N/A` or `4/5`.
        good = [text for text, score in scores.items() if (score <= bound if is_flaw else score >= bound)]
    else:
        pattern = r"false|no|low" if is_flaw else r"true|yes|good|high|(thumbs[ _-]?)?up|like|correct|👍|○"
        good = [text for text in texts if re.fullmatch(pattern, text, re.IGNORECASE)]
    return good if len(good) > 1 else next(iter(good), None)
