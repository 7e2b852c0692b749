"""How a fine-tuning job reads an uploaded file. The mapping is always chosen here, never named by the request."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from lmray.config import dump
from lmray.data.base import ChatMapping, DataRow, Mapping
from lmray.data.detect import find_format
from lmray.data.guess import COMPLETION_WORDS, check_not_batch_file, describe_columns, guess_mapping, read_head
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.messages import Messages
from lmray.data.mappings.preference import Preference
from lmray.data.mappings.text import Text
from lmray.data.spec import READER_FIELDS
from lmray.errors import DataError
from lmray.teams.fine_tuning.request import DataColumns, FineTuningRequest

COLUMNS_HINT = 'name them: `"lmray": {"columns": {"prompt": "COLUMN", "completion": "COLUMN"}}`'


def make_source(
    location: str, request: FineTuningRequest, warn: Callable[[str], None] = lambda text: None
) -> dict[str, Any]:
    """An entry of `data.train`, whose rows may embed images but not name files. `warn` is told of guessed columns.
    Raises DataError."""
    columns = request.lmray.columns or DataColumns()
    reading = request.lmray.model_dump(include=READER_FIELDS)
    if (mapping := _map_columns(columns)) is None:
        head = read_head(location, **reading)[1]
        mapping = _guess(head, warn, has_completions=request.method.type != "reinforcement")
    if isinstance(mapping, Preference) and request.method.type == "supervised":
        mapping = mapping.model_copy(update={"use": "chosen"})
        warn('only the chosen answers are trained on; `"method": {"type": "dpo"}` learns from the rejected ones too')
    if isinstance(mapping, ChatMapping):  # by default, whether a cell counts as an image depends on which files exist
        mapping = mapping.model_copy(update={"image": columns.image or False})
    return {"source": location, "mapping": dump(mapping), **reading, "image_files": False}


def _map_columns(columns: DataColumns) -> Mapping | None:
    prompt = columns.prompt or "prompt"
    completion = columns.completion or "completion"
    system = columns.system
    if columns.messages:
        return Messages(column=columns.messages)
    if columns.chosen and columns.rejected:
        names: Any = {"chosen": columns.chosen, "rejected": columns.rejected}
        return Preference(prompt=prompt, input=columns.context, system=system, **names)
    if columns.context:
        return Alpaca(instruction=prompt, input=columns.context, output=completion, system=system)
    return Columns(prompt=prompt, completion=completion, system=system) if columns.prompt else None


def _guess(head: Sequence[DataRow], warn: Callable[[str], None], *, has_completions: bool) -> Mapping:
    """The detected format, else the likeliest columns, as `lmray new train` reads a file."""
    check_not_batch_file(head[0])
    guessed = guess_mapping(head)
    with suppress(DataError):
        detected = find_format(head, require_completion=has_completions).mapping
        if not isinstance(detected, Text) or (has_completions and not _has_named_completion(guessed)):
            return detected
    if isinstance(guessed, Text) and not has_completions:
        guessed = Columns(prompt=guessed.column)
    if guessed is None:
        raise _make_columns_error(head)
    warn(f"the format is a guess, {describe_columns(guessed, head[0])}; if it is wrong, {COLUMNS_HINT}")
    return guessed


def _has_named_completion(mapping: Mapping | None) -> bool:
    if isinstance(mapping, Columns):
        column = mapping.completion
    elif isinstance(mapping, Alpaca):
        column = mapping.output
    else:
        return False
    return column.casefold() in COMPLETION_WORDS.split()


def _make_columns_error(head: Sequence[DataRow]) -> DataError:
    found = f"no text to train on in the columns {', '.join(head[0].value) or 'none'}"
    return DataError(head[0].where, found, allowed="`messages`, or a prompt and a completion", hint=COLUMNS_HINT)
