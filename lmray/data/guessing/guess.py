"""Guesses how a source is read, for `lmray new train`, the console and the fine-tuning API."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import Any

from lmray.config.writer import to_inline_yaml
from lmray.data.base import ChatMapping, DataRow, Example, Mapping
from lmray.data.cells.row_filter import FilteredRows, RowFilter
from lmray.data.cells.text import list_names
from lmray.data.columns.answers import may_correct
from lmray.data.columns.inputs import is_material
from lmray.data.columns.kinds import GUESS_ROWS, Column, list_columns
from lmray.data.columns.marks import is_rating, marks_split, may_be_split
from lmray.data.columns.names import COMPLETION_WORDS, find_by_name
from lmray.data.columns.roles import NO_HEADER, PLACEHOLDER, Guess, assign_roles, has_unread_input
from lmray.data.fields import has_field
from lmray.data.images.columns import find_named_columns, guess_image_column, is_image_like, list_references
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.decision import Decision
from lmray.data.mappings.messages import Messages
from lmray.data.mappings.preference import Preference
from lmray.data.mappings.sharegpt import Sharegpt
from lmray.data.mappings.text import Text
from lmray.data.readers.csv_files import POSITION_NAME, name_by_position
from lmray.data.readers.encodings import get_file_type
from lmray.data.readers.files import WITH_HEADER
from lmray.data.readers.sources import OpenedSource, open_source
from lmray.data.sources.detect import HEAD_ROWS, TOKEN_IDS_COLUMN, detect, find_format
from lmray.data.spec import DataSource
from lmray.errors import DataError

BATCH_COLUMNS = ("body", "params", "request", "modelInput", "response", "result")
"""Columns in the files of the batch APIs of OpenAI, Anthropic, Gemini and Bedrock."""
IMAGE_SEARCH_ROWS = 1000
"""Number of rows in which an image is looked for."""
MAX_SAMPLE_CHARS = 5_000_000
"""A guess stops reading here, since a row may be a book or an image."""
SHEET_FIELD = "`sheet: NAME`"
"""In the note of a reader that has passed over other sheets."""
SETTINGS = ("instructions", "separator", "use")
"""The fields of mappings whose text names no column."""


class UnsureGuessError(DataError):
    """The columns, the labels or the marks of a source have several readings."""


def read_head(source: str, mapping: Mapping | None = None, **options: Any) -> tuple[OpenedSource, list[DataRow]]:
    """`source`, opened with `options`, and its first rows. Bad rows are left to the reading of the whole data. Raises
    DataError if there is no other."""
    errors: list[DataError] = []
    opened = open_source(source, mapping, **options, bad_row=errors.append)
    if not (head := list(islice(opened.rows, HEAD_ROWS))):
        raise errors[0] if errors else DataError(f"data source `{source}`", "is empty: it has no rows")
    return opened, head


def take_sample(rows: Iterable[DataRow]) -> list[DataRow]:
    """As many of the first `rows` as a guess needs."""
    sample = []
    num_chars = 0
    for row in islice(rows, GUESS_ROWS):
        sample.append(row)
        num_chars += len(str(row.value))
        if num_chars > MAX_SAMPLE_CHARS and len(sample) >= HEAD_ROWS:
            break
    return sample


def guess_table(
    rows: Sequence[DataRow], *, image: str | None = None, notes: Sequence[str] = (), filtered: Collection[str] = ()
) -> Guess:
    """How a source that begins with `rows` is read for supervised training: in a known format, or by the roles of its
    columns. The column `image` holds images, and `notes` are the reader's. A split column gets no other role, nor do
    the columns by which the rows were `filtered`. Raises DataError for a batch API's file."""
    guess = _guess_format_or_roles(rows, image, filtered)
    if guess.is_detected or guess.doubt or image is not None:
        return guess
    return replace(guess, doubt=_doubt_source(guess, notes, num_rows=len(rows)))


def _doubt_source(guess: Guess, notes: Sequence[str], *, num_rows: int) -> str | None:
    """Why columns that were taken for want of others may not be the data that the user meant."""
    mapping = guess.mapping
    if may_be_cover(guess, notes, num_rows=num_rows):
        return f"this sheet has {num_rows} row(s) without answers, and may be the workbook's cover"
    labels = [column.name for column in guess.columns if column.kind == "label"]
    if isinstance(mapping, Text) and mapping.column in labels:
        return f"`{mapping.column}` holds labels, and no column holds their inputs"
    return None


def may_be_cover(guess: Guess, notes: Sequence[str], *, num_rows: int) -> bool:
    """Whether the first of several sheets was read unasked, and has a few lines, or a few items with their notes."""
    if num_rows >= HEAD_ROWS or not any(SHEET_FIELD in note for note in notes):
        return False
    if any(column.meaning == "question" for column in guess.columns):
        return False
    remarks = [column.name for column in guess.columns if column.meaning in ("body", "title", "remark")]
    return isinstance(guess.mapping, Text) or (
        isinstance(guess.mapping, Columns) and guess.mapping.completion in remarks
    )


def _guess_format_or_roles(rows: Sequence[DataRow], image: str | None, filtered: Collection[str]) -> Guess:
    check_not_batch_file(rows[0])
    columns = [column for column in list_columns(rows) if column.name != image and column.name not in filtered]
    columns = [column for column in columns if not (may_be_split(column) and marks_split(column, set(column.texts)))]
    try:
        detected = find_format(rows[:HEAD_ROWS]).mapping
    except DataError:
        return assign_roles(columns)
    known = Guess(detected, columns, is_detected=True)
    if not _may_mislead(detected, rows, columns):
        return known

    guess = assign_roles(columns)
    context = _find_trailing_context(detected, columns)
    if context and not _may_mislead(detected, rows, [column for column in columns if column is not context]):
        if context.width > 2 * columns[0].width:
            return replace(guess, doubt=f"`{context.name}` may be part of the input")
        return replace(known, assumption=f"`{context.name}` is left out of the input")
    if guess.mapping is None or (isinstance(detected, Messages | Sharegpt) and not find_example(guess.mapping, rows)):
        return known  # reading the rows tells best what is wrong with them
    if isinstance(detected, Columns | Alpaca) and not guess.doubt:
        added = find_roles(guess.mapping, rows).keys() - find_roles(detected, rows).keys()
        for column in columns:
            if column.name in added and is_material(column):
                return replace(guess, doubt=f"`{column.name}` may be part of the input, or only the example's source")
    return replace(guess, is_detected=guess.mapping == detected)


def _may_mislead(detected: Mapping, rows: Sequence[DataRow], columns: Sequence[Column]) -> bool:
    """Whether a table may have the column names of a known format without being in it."""
    if isinstance(detected, Text):
        return len(columns) > 1
    if isinstance(detected, Messages | Sharegpt):  # the answers may have their own column
        return any(column.meaning in ("answer", "choices") for column in columns) and not find_example(detected, rows)
    if not isinstance(detected, Columns | Alpaca):
        return False

    roles = find_roles(detected, rows)
    answers = [column for column in columns if roles.get(column.name) in ("completion", "output")]
    is_corrected = any(may_correct(column, answer) for column in columns for answer in answers)
    return is_corrected or has_unread_input(columns, roles)


def _find_trailing_context(detected: Mapping, columns: Sequence[Column]) -> Column | None:
    """A context after a `prompt` and its written `completion`. In that format, the prompt is usually complete."""
    if detected != Columns() or [column.name for column in columns[:2]] != ["prompt", "completion"]:
        return None
    return next((column for column in columns if column.meaning == "context" and columns[1].has_sentences), None)


def find_example(mapping: Mapping, rows: Sequence[DataRow]) -> Example | None:
    """The first example with a completion among `rows`."""
    for row in rows:
        with suppress(DataError):  # reported when the data is read
            example = mapping.to_example(row)
            if not example.has_empty_completion:
                return example
    return None


def check_not_batch_file(row: DataRow) -> None:
    """Raises DataError for a row of a batch API's requests or results, in which a guess would find two texts."""
    nested = [name for name in BATCH_COLUMNS if isinstance(row.value.get(name), dict)]
    if nested and row.value.keys() & {"custom_id", "recordId", "key"} and try_detect([row]) is None:
        found = f"is from a batch job, not an example to train on: it has the columns {', '.join(row.value)}"
        hint = "join each request's messages with its answer"
        raise DataError(row.where, found, allowed="`messages`, or a prompt and a completion", hint=hint)


def find_roles(mapping: Mapping, rows: Sequence[DataRow]) -> dict[str, str]:
    """The columns and nested fields of `rows` that `mapping` names, each with the field that names it."""
    roles = {}
    for role, value in sorted(mapping, key=lambda field: field[0] == "image"):
        is_setting = role in SETTINGS or (role == "choices" and isinstance(mapping, Decision))
        if is_setting or not isinstance(value, str | tuple):
            continue
        for name in list_names(value):
            if isinstance(name, str) and any(has_field(row.value, name) for row in rows):
                roles[name] = role
    return roles


def describe_columns(mapping: Mapping, row: DataRow) -> str:
    """The mapping's name, and the role of each column of `row` that it reads."""
    columns = [f"{role} `{name}`" for name, role in find_roles(mapping, [row]).items()]
    return f"{mapping.name}{': ' if columns else ''}{', '.join(columns)}"


def describe_doubt(guess: Guess) -> str:
    columns = ", ".join(f"{column.name} ({column.kind})" for column in guess.columns)
    return f"the roles of the columns {columns} are not certain: {guess.doubt}"


def to_fields(mapping: Mapping) -> dict[str, Any]:
    """The mapping as a person would write it, without defaults."""
    fields = mapping.model_dump(mode="json", exclude_defaults=True)
    if isinstance(mapping, Decision):  # what a reader may want to change is there, even at its default
        fields = mapping.model_dump(mode="json")
    if "image" in fields:
        fields["image"] = fields.pop("image")  # last
    if mapping.name == "columns" and len(fields) > 1:
        del fields["name"]
    return fields


def format_option(mapping: Mapping) -> str:
    """The `--mapping` that can be pasted into a shell."""
    fields = to_fields(mapping)
    if isinstance(mapping, Columns):
        fields = mapping.model_dump(mode="json", include={"prompt", "completion"}) | fields
        fields.pop("name", None)
    elif isinstance(mapping, Decision):
        fields = {name: value for name, value in fields.items() if name in ("name", *mapping.model_fields_set)}
    return f"--mapping {shlex.quote(to_inline_yaml(fields))}"


def has_images(source: str, **options: Any) -> bool:
    """Whether the first rows of `source` have images. Raises DataError if they cannot be read."""
    opened, head = read_head(source, **options, split="train")
    if _find_image_column(head) or getattr(opened.mapping, "image", None):
        return True
    mapping = opened.mapping or try_detect(head) or guess_mapping(head)
    if not mapping:
        return False
    for row in chain(head, islice(opened.rows, IMAGE_SEARCH_ROWS)):
        with suppress(DataError):  # reported when the data is read
            if _find_named_column([row]) or mapping.to_example(row).images:
                return True
    return False


def _find_named_column(rows: Sequence[DataRow]) -> str | None:
    cells = ((column, row.value[column]) for row in rows for column in find_named_columns(row))
    return next((column for column, cell in cells if any(map(is_image_like, list_references(cell)))), None)


def _find_image_column(head: Sequence[DataRow]) -> str | None:
    return _find_named_column(head) or guess_image_column(head)


@dataclass(frozen=True)
class GuessedSource:
    """A source for supervised training."""

    source: DataSource
    """With a `mapping`, unless its format is detected."""
    mapping: Mapping
    rows: Sequence[DataRow]
    """Its first rows."""
    assumption: str | None = None
    """What the guess has assumed."""

    def with_mapping(self, mapping: Mapping) -> GuessedSource:
        if mapping == self.mapping:
            return self
        return replace(self, source=self.source.model_copy(update={"mapping": mapping}), mapping=mapping)


def inspect_source(
    source: str,
    *,
    mapping: Mapping | None = None,
    takes_images: bool = False,
    decides: bool = False,
    filter: RowFilter | None = None,
    **options: Any,
) -> GuessedSource:
    """`source`, read by the user's `mapping` or else by a guess. If the model `takes_images`, a column may hold images.
    If the job `decides`, an error suggests the mapping `decision` for labels. `filter` and `options` are the source's
    fields. Raises DataError if there is nothing to train on, or the guess is not certain."""
    opened, head = read_head(source, mapping, **options, split="train")
    rows = take_sample(FilteredRows(chain(head, opened.rows), filter, source, lambda error: None))
    head = rows[:HEAD_ROWS] or head
    image = _find_image_column(head) if takes_images else None
    if opened.mapping:
        guess = Guess(opened.mapping, is_detected=mapping is None)
    else:
        guess = guess_table(rows, image=image, notes=opened.notes, filtered=filter or ())
    if TOKEN_IDS_COLUMN in head[0].value and guess.doubt:
        detect(head)  # raises the error that explains token ids, unless the text is there too
    chosen = guess.mapping or detect(head).mapping  # raises the error that lists the known formats

    if image is not None and mapping is None and isinstance(chosen, Text):  # captions
        chosen = Columns(completion=chosen.column)
        guess = replace(guess, doubt=None, assumption=None)
    finds_header = options.get("header_row") is None and any(
        get_file_type(file) in WITH_HEADER for file in opened.files
    )
    if guess.doubt == NO_HEADER and finds_header:
        raise _make_headerless_error(source, guess, head[0], options, decides=decides)
    if guess.doubt is not None:
        hint = "; ".join([*opened.notes, _suggest_mappings(chosen, guess, decides=decides)])
        allowed = "a `prompt`, which may be a list of columns, and a `completion`; `COLUMN.FIELD` is a nested field"
        raise UnsureGuessError(head[0].where, describe_doubt(guess), allowed=allowed, hint=hint)

    if isinstance(chosen, Preference):
        chosen = chosen.model_copy(update={"use": "chosen"})
    is_detected = guess.is_detected and chosen is guess.mapping
    if image is not None and isinstance(chosen, ChatMapping) and chosen.image is None:
        chosen = chosen.model_copy(update={"image": image})
    data_source = DataSource(source=source, mapping=None if is_detected else chosen, **options)
    if filter is not None:  # a written `filter: null` has a meaning of its own
        data_source = data_source.model_copy(update={"filter": filter})
    return GuessedSource(data_source, chosen, rows, guess.assumption)


def _make_headerless_error(
    source: str, guess: Guess, first: DataRow, options: dict[str, Any], *, decides: bool
) -> UnsureGuessError:
    """A mapping by the cells of the first row would lose that row, so the hint names the columns by position."""
    opened, head = read_head(source, **options, columns=tuple(name_by_position(1)), split="train")
    rows = take_sample(chain(head, opened.rows))
    advice = "add a row of column names above the first row"
    if not all(map(POSITION_NAME.fullmatch, first.value)):
        advice += "; if that row has the names, name them in `--mapping`"
    if any(get_file_type(file) in (".txt", ".text") for file in opened.files):
        advice += "; if the lines are running text, add `--mapping '{name: text}'`"

    by_position = assign_roles(list_columns(rows))
    if by_position.mapping is None or not all(map(POSITION_NAME.fullmatch, rows[0].value)):  # a workbook
        return UnsureGuessError(first.where, describe_doubt(guess), hint=advice)
    hint = f"{_suggest_mappings(by_position.mapping, by_position, decides=decides)}; or {advice}"
    return UnsureGuessError(rows[0].where, describe_doubt(replace(by_position, doubt=NO_HEADER)), hint=hint)


def _suggest_mappings(mapping: Mapping, guess: Guess, *, decides: bool) -> str:
    columns = guess.columns
    labels = [column.name for column in columns if decides and column.kind == "label"]
    option = format_option(_decide_on(mapping, labels))
    hint = f"{'complete' if PLACEHOLDER in option else 'check'} and add `{option}`"

    if ratings := list(filter(is_rating, columns)):
        unrated = assign_roles([column for column in columns if column not in ratings])
        if isinstance(unrated.mapping, Columns) and not unrated.doubt and unrated.mapping != mapping:
            option = format_option(_decide_on(unrated.mapping, labels))
            hint += f"; if `{ratings[0].name}` only rates the answers, add `{option}` instead"

    rivals = list(dict.fromkeys(guess.rivals))
    if rivals and (other := _swap_answer(mapping, rivals[0])):
        rival = rivals.pop(0)
        option = format_option(_decide_on(other, labels))
        if option not in hint:
            hint += f"; if `{rival}` is the answer, add `{option}` instead"
    if rivals:
        hint += f"; the answer may also be in {', '.join(f'`{name}`' for name in rivals)}"

    texts = [column for column in columns if column.kind == "text"]
    if any(column.has_word("positive negative neg") for column in columns if column.kind in ("text", "JSON")):
        return f"{hint}; to train an embedder, add `--embed` instead"
    if not texts or isinstance(mapping, Text) or any(column.meaning == "answer" for column in columns):
        return hint
    longest = max(texts, key=lambda column: column.width)
    return f"{hint}; for plain text without answers, `{format_option(Text(column=longest.name))}`"


def _swap_answer(mapping: Mapping, answer: str) -> Columns | None:
    """`mapping` with the column `answer` as its completion. None if it reads more than a prompt and a completion."""
    if isinstance(mapping, Text):
        return Columns(prompt=mapping.column, completion=answer)
    if not isinstance(mapping, Columns) or mapping.choices is not None or mapping.completion == answer:
        return None
    inputs = [name for name in mapping.input_columns if name != answer] or [mapping.completion]
    prompt = tuple(inputs) if len(inputs) > 1 else inputs[0]
    return mapping.model_copy(update={"prompt": prompt, "completion": answer})


def _decide_on(mapping: Mapping, labels: Collection[str]) -> Mapping:
    """`mapping` as a decision, if its completion is one of the columns `labels`. The plan adds the choices."""
    if not isinstance(mapping, Columns) or mapping.completion not in labels or mapping.system or mapping.choices:
        return mapping
    return Decision.model_validate({"input": mapping.prompt, "label": mapping.completion})


def try_detect(head: Sequence[DataRow]) -> Mapping | None:
    """The detected mapping. None if there is none, or if a `text` column sits beside a likely completion column."""
    try:
        detect(head[:1])
    except DataError:
        return None
    mapping = detect(head).mapping
    others = head[0].value.keys() - {"text"}
    return None if isinstance(mapping, Text) and find_by_name(others, COMPLETION_WORDS) else mapping


def guess_mapping(head: Sequence[DataRow]) -> Mapping | None:
    """The likeliest mapping by the roles of the columns, certain or not; None if `head` has no text."""
    return assign_roles(list_columns(head)).mapping
