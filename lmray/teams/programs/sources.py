"""How a fine-tuning job reads an uploaded file. The mapping is always chosen here, never named by the request."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import Any

from lmray.config import dump
from lmray.data.base import ChatMapping, DataRow, Mapping
from lmray.data.cells.spellings import quote_labels
from lmray.data.cells.text import list_names
from lmray.data.guessing.decisions import apply_labels
from lmray.data.guessing.guess import (
    SHEET_FIELD,
    GuessedSource,
    describe_columns,
    describe_doubt,
    find_example,
    find_roles,
    guess_table,
    may_be_cover,
    read_head,
    take_sample,
)
from lmray.data.guessing.own_split import find_own_split, find_ratings, inspect_held_out
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.messages import Messages
from lmray.data.mappings.preference import Preference
from lmray.data.mappings.text import Text
from lmray.data.sources.detect import HEAD_ROWS, find_format
from lmray.data.spec import READER_FIELDS, DataSource
from lmray.errors import DataError
from lmray.teams.fine_tuning.request import DataColumns, FineTuningRequest

COLUMNS_HINT = 'name them: `"lmray": {"columns": {"prompt": "COLUMN", "completion": "COLUMN"}}`'
JOB_FILE_FIELDS = ("`filter", "`data.eval")
SHEET_HINT = '`"lmray": {"sheet": "NAME"}`'


def make_sources(
    locations: Sequence[str], request: FineTuningRequest, warn: Callable[[str], None], note: Callable[[str], None]
) -> list[dict[str, Any]]:
    """The entries of `data` for the training file and a validation file. Rows may embed images but not name files.
    `note` is told of guessed columns and marked rows. Raises DataError."""
    named = _map_columns(request.lmray.columns or DataColumns())
    reading = request.lmray.model_dump(include=READER_FIELDS)
    sources = list[GuessedSource]()
    for location in locations:
        opened, head = read_head(location, named, **reading)
        rows = take_sample(chain(head, opened.rows))
        mapping = named
        if mapping is None and sources and _is_like(sources[0], rows):
            mapping = sources[0].mapping
        if mapping is None:
            mapping = _guess(rows, opened.notes, warn, note, has_completions=request.method.type != "reinforcement")
        sources.append(GuessedSource(DataSource(source=location, mapping=mapping, **reading), mapping, rows))

    sources = _divide_rows(sources, warn, note)
    if request.method.type == "supervised":
        sources, labels = apply_labels(sources, decides=False)
        pass_on_warnings(labels.notes, warn)
        ratings = find_ratings(sources[0].mapping, sources[0].rows)
        if ratings and not labels.choices:
            found = f"{quote_labels([column.name for column in ratings])} may rate the answers"
            if named is None:
                keeps_all = _suggest_columns(sources[0].mapping, sources[0].rows)
                hint = f"remove the rows with bad answers, and then that column; or, to train every row, {keeps_all}"
                raise DataError(locations[0], f"{found}, so some rows may be bad examples", hint=hint)
            warn(f"{found}, but every row is trained; remove the rows with bad answers")
    return [_make_entry(one.source, one.mapping, request, warn) for one in sources]


def _divide_rows(
    sources: Sequence[GuessedSource], warn: Callable[[str], None], note: Callable[[str], None]
) -> list[GuessedSource]:
    """The training file without the rows that a column holds out. These are validated on, if there is no other file."""
    training, *validation = sources
    own = find_own_split([training.source])
    pass_on_warnings(own.notes, warn)
    if own.held_out:
        note(f"only the rows that the column {quote_labels(own.train[0].filter or ())} marks for training are trained")
    if own.held_out and not validation:
        held_out = inspect_held_out(own.held_out[0], [training], is_named=False)
        if find_example(held_out.mapping, held_out.rows):
            validation = [held_out]
    return [replace(training, source=own.train[0]), *validation]


def pass_on_warnings(notes: Sequence[str], warn: Callable[[str], None]) -> None:
    """Their hints are left out where they name what only a job file has."""
    for note in notes:
        if note.startswith("warning"):
            parts = note.removeprefix("warning").strip().split("; ")
            warn("; ".join(part for part in parts if not any(field in part for field in JOB_FILE_FIELDS)))


def _is_like(training: GuessedSource, rows: Sequence[DataRow]) -> bool:
    """Whether `rows` have the columns of the training file. A guess from their fewer cells might differ."""
    return rows[0].value.keys() == training.rows[0].value.keys() and find_example(training.mapping, rows) is not None


def _make_entry(
    source: DataSource, mapping: Mapping, request: FineTuningRequest, warn: Callable[[str], None]
) -> dict[str, Any]:
    columns = request.lmray.columns or DataColumns()
    reading = request.lmray.model_dump(include=READER_FIELDS)
    if isinstance(mapping, Preference) and request.method.type == "supervised":
        mapping = mapping.model_copy(update={"use": "chosen"})
        warn('only the chosen answers are trained on; `"method": {"type": "dpo"}` learns from the rejected ones too')
    if isinstance(mapping, ChatMapping):  # by default, whether a cell counts as an image depends on which files exist
        mapping = mapping.model_copy(update={"image": columns.image or False})
    entry = {"source": source.source, "mapping": dump(mapping), **reading, "image_files": False}
    return entry | source.model_dump(mode="json", include={"filter"})


def _map_columns(columns: DataColumns) -> Mapping | None:
    prompt = columns.prompt or "prompt"
    completion = columns.completion or "completion"
    system = columns.system
    if columns.messages:
        return Messages(column=columns.messages)
    if isinstance(prompt, list):
        return Columns(prompt=tuple(prompt), completion=completion, system=system)
    if columns.chosen and columns.rejected:
        names: Any = {"chosen": columns.chosen, "rejected": columns.rejected}
        return Preference(prompt=prompt, input=columns.context, system=system, **names)
    if columns.context:
        return Alpaca(instruction=prompt, input=columns.context, output=completion, system=system)
    return Columns(prompt=prompt, completion=completion, system=system) if columns.prompt else None


def _guess(
    rows: Sequence[DataRow],
    notes: Sequence[str],
    warn: Callable[[str], None],
    note: Callable[[str], None],
    *,
    has_completions: bool,
) -> Mapping:
    """The detected format, else the likeliest columns, as `lmray new train` reads a file."""
    guess = guess_table(rows, notes=notes)
    mapping = guess.mapping
    if not has_completions:
        with suppress(DataError):
            detected = find_format(rows[:HEAD_ROWS], require_completion=False).mapping
            if not isinstance(detected, Text):
                return detected
        if isinstance(mapping, Text):
            mapping = Columns(prompt=mapping.column)
        elif isinstance(mapping, Columns) and guess.doubt:  # the grader names the column with the answer
            mapping = mapping.model_copy(update={"completion": "completion"})
    if mapping is None:
        raise _make_columns_error(rows)
    has_one_input = isinstance(mapping, Columns) and len(mapping.input_columns) == 1
    sheets = [note.replace(SHEET_FIELD, SHEET_HINT) for note in notes if SHEET_FIELD in note]
    if guess.doubt and (has_completions or not has_one_input or may_be_cover(guess, notes, num_rows=len(rows))):
        hint = "; ".join([*sheets, _suggest_columns(guess.mapping, rows)])
        raise DataError(rows[0].where, describe_doubt(guess), hint=hint)
    if mapping is not guess.mapping or not guess.is_detected:
        note(f"the format is a guess, {describe_columns(mapping, rows[0])}; if it is wrong, {COLUMNS_HINT}")
    if guess.assumption and mapping is guess.mapping:
        warn(guess.assumption)
    return mapping


def _suggest_columns(mapping: Mapping | None, rows: Sequence[DataRow]) -> str:
    """A request cannot name choices, so they become part of its prompt, and their index is trained as it is."""
    if isinstance(mapping, Columns):
        inputs = [*mapping.input_columns, *list_names(mapping.choices or ())]
        prompt = inputs if len(inputs) > 1 else inputs[0]
        columns = {"prompt": prompt, "completion": mapping.completion, "system": mapping.system}
    elif isinstance(mapping, Alpaca):
        columns = {"prompt": mapping.instruction, "context": mapping.input, "completion": mapping.output}
        columns["system"] = mapping.system if mapping.system in find_roles(mapping, rows) else None
    elif isinstance(mapping, Messages):
        columns = {"messages": mapping.column}
    else:
        return COLUMNS_HINT
    named = {role: column for role, column in columns.items() if column}
    return f'check and send `"lmray": {json.dumps({"columns": named}, ensure_ascii=False)}`'


def _make_columns_error(head: Sequence[DataRow]) -> DataError:
    found = f"no text to train on in the columns {', '.join(head[0].value) or 'none'}"
    return DataError(head[0].where, found, allowed="`messages`, or a prompt and a completion", hint=COLUMNS_HINT)
