"""How a fine-tuning job reads an uploaded file. The mapping is always chosen here, never named by the request."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from lmray.config import dump
from lmray.data.base import ChatMapping, DataRow, Mapping
from lmray.data.detect import HEAD_ROWS, find_format
from lmray.data.guess import COMPLETION_WORDS, guess_mapping
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.messages import Messages
from lmray.data.mappings.preference import Preference
from lmray.data.mappings.text import Text
from lmray.data.readers.sources import open_source
from lmray.errors import DataError
from lmray.serve.fine_tuning.request import DataColumns, FineTuningRequest


def make_source(location: str, request: FineTuningRequest) -> dict[str, Any]:
    """An entry of `data.train`, whose rows may embed images but not name files. Raises DataError."""
    options, columns = request.lmray, request.lmray.columns or DataColumns()
    reading: dict[str, Any] = {"encoding": options.encoding, "sheet": options.sheet}
    mapping = _map_columns(columns) or _guess(location, reading, has_completions=request.method.type != "reinforcement")
    if isinstance(mapping, ChatMapping):  # by default, whether a cell counts as an image depends on which files exist
        mapping = mapping.model_copy(update={"image": columns.image or False})
    return {"source": location, "mapping": dump(mapping), **reading, "image_files": False}


def _map_columns(columns: DataColumns) -> Mapping | None:
    prompt, completion, system = columns.prompt or "prompt", columns.completion or "completion", columns.system
    if columns.messages:
        return Messages(column=columns.messages)
    if columns.chosen and columns.rejected:
        names: Any = {"chosen": columns.chosen, "rejected": columns.rejected}
        return Preference(prompt=prompt, input=columns.context, system=system, **names)
    if columns.context:
        return Alpaca(instruction=prompt, input=columns.context, output=completion, system=system)
    return Columns(prompt=prompt, completion=completion, system=system) if columns.prompt else None


def _guess(location: str, reading: dict[str, Any], *, has_completions: bool) -> Mapping:
    """The detected format, else the likeliest columns, as `lmray new train` reads a file. Skips unreadable rows, which
    the check lists."""
    errors: list[DataError] = []
    head = list(islice(open_source(location, None, **reading, bad_row=errors.append).rows, HEAD_ROWS))
    if not head:
        raise errors[0] if errors else DataError(location, "has no rows")
    guessed = guess_mapping(head)
    with suppress(DataError):
        detected = find_format(head, require_completion=has_completions).mapping
        if not isinstance(detected, Text) or (has_completions and not _has_named_completion(guessed)):
            return detected
    if isinstance(guessed, Text) and not has_completions:
        return Columns(prompt=guessed.column)
    if guessed is None:
        raise _make_columns_error(head)
    return guessed


def _has_named_completion(mapping: Mapping | None) -> bool:
    column = (
        mapping.completion if isinstance(mapping, Columns) else mapping.output if isinstance(mapping, Alpaca) else ""
    )
    return column.casefold() in COMPLETION_WORDS.split()


def _make_columns_error(head: Sequence[DataRow]) -> DataError:
    hint = 'name them: `"lmray": {"columns": {"prompt": "COLUMN", "completion": "COLUMN"}}`'
    found = f"no text to train on in the columns {', '.join(head[0].value) or 'none'}"
    return DataError(head[0].where, found, allowed="`messages`, or a prompt and a completion", hint=hint)
