"""Detects the format of a source from its first rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from typing import Any

from lmray.data.base import DataRow, Mapping
from lmray.data.chat.turns import SHAREGPT, detect_dialect, parse_list
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.gateway_log import GatewayLog
from lmray.data.mappings.gemini import Gemini
from lmray.data.mappings.lmflow import LMFLOW_TYPES, Lmflow
from lmray.data.mappings.messages import Messages
from lmray.data.mappings.preference import Preference
from lmray.data.mappings.sharegpt import Sharegpt
from lmray.data.mappings.text import Text
from lmray.data.readers.data_file import KNOWN_COLUMNS
from lmray.data.values import parse_bool
from lmray.errors import DataError

HEAD_ROWS = 20
"""Number of leading rows used for detection."""
TOKEN_IDS_COLUMN = "input_ids"
ALLOWED_FOR_PROMPTS = "`messages`, `conversations`, `instruction`, `prompt`, or `text`"
ALLOWED = (
    "`messages`, `conversations`, `instruction`+`output`, `prompt`+`completion`, `chosen`+`rejected`, "
    "`request`+`response` in OpenAI's format, or `text`"
)
_PAIRED_COLUMNS = (("prompt", "completion"), ("instruction", "output"), ("chosen", "rejected"))


@dataclass(frozen=True)
class DetectedFormat:
    """The mapping that best fits the first rows, and the names of other mappings that fit all of them."""

    mapping: Mapping
    alternatives: tuple[str, ...] = ()


def detect(head: Sequence[DataRow], *, require_completion: bool = True) -> DetectedFormat:
    """Detects the format of the non-empty `head`; without `require_completion`, rows may be prompts only. Raises
    DataError if no mapping fits, or for the first row in a different format."""
    detected = find_format(head, require_completion=require_completion)
    for row in head:
        check_format(row, detected.mapping, require_completion=require_completion)
    return detected


def find_format(head: Sequence[DataRow], *, require_completion: bool = True) -> DetectedFormat:
    """The format of the first readable row in `head`; other rows may differ. Raises DataError if no mapping fits."""
    if log := next(filter(None, map(_find_log, head)), None):  # any row decides: failed requests lack telling cells
        return DetectedFormat(log)
    fitting = [(row, mappings) for row in head if (mappings := _find_mappings(row, require_completion))]
    if not fitting:
        fitting = [(row, mappings) for row in head if (mappings := _find_gapped_mappings(row, require_completion))]
    if not fitting:
        raise _make_unknown_format_error(head[0], require_completion)
    readable = ((row, mappings) for row, mappings in fitting if _can_read(mappings[0], row, require_completion))
    row, first = next(readable, fitting[0])
    if isinstance(first[0], Text):  # one gap must not make plain text of a table of answers that also has a `text`
        gapped = _find_gapped_mappings(row, require_completion)
        first = gapped if any(gapped[0] == mappings[0] for _, mappings in fitting) else first
    alternatives = dict.fromkeys(other.name for other in first[1:] if all(other in mappings for _, mappings in fitting))
    return DetectedFormat(first[0], tuple(alternatives) if len(fitting) == len(head) else ())


def _can_read(mapping: Mapping, row: DataRow, require_completion: bool) -> bool:
    try:
        mapping.to_example(row) if require_completion else mapping.to_prompt(row)
    except DataError:
        return False
    return True


def _make_unknown_format_error(row: DataRow, require_completion: bool) -> DataError:
    allowed = ALLOWED if require_completion else ALLOWED_FOR_PROMPTS
    if TOKEN_IDS_COLUMN in row.value:
        found = f"holds token ids (`{TOKEN_IDS_COLUMN}`), which fit only one tokenizer; lmray tokenizes the text itself"
        hint = f'provide the original text: `tokenizer.decode(row["{TOKEN_IDS_COLUMN}"])`'
        return DataError(row.where, found, allowed=allowed, hint=hint)
    found = f"columns {', '.join(row.value) or 'none'}"
    return DataError(row.where, found, allowed=allowed, hint=_make_hint(row, require_completion))


def check_format(row: DataRow, mapping: Mapping, *, require_completion: bool = True) -> None:
    """Raises DataError if `row` is in a different format than `mapping`. A row that fits no format is left to
    `mapping`, which can say what is missing."""
    if isinstance(mapping, GatewayLog) and mapping.has_request(row):
        return
    mappings = _find_mappings(row, require_completion)
    if mapping in mappings:
        return
    mappings += _find_gapped_mappings(row, require_completion)
    if mappings and mapping not in mappings:
        problem = f"is in the format `{mappings[0].name}`, the rows before it in `{mapping.name}`"
        hint = "use a separate file and source for each format, or set `mapping:`"
        raise DataError(row.where, problem, hint=hint)


def _find_log(row: DataRow) -> GatewayLog | None:
    names = {column.casefold(): column for column in row.value if column.casefold() not in row.value}
    log = GatewayLog(request=names.get("request", "request"), response=names.get("response", "response"))
    if not log.fits(row):
        return None
    # A dataset that was made from a log may keep the calls beside its own columns.
    for other in _match_columns(row.value, require_completion=True):
        if isinstance(other, Messages | Sharegpt):
            if log.request in row.value and _is_readable(row, other):  # LiteLLM's `messages` are the request
                return None
        elif not isinstance(other, Text):
            return None
    return log


def _is_readable(row: DataRow, mapping: Mapping) -> bool:
    try:
        mapping.to_example(row)
    except DataError:
        return False
    return True


def _find_mappings(row: DataRow, require_completion: bool) -> tuple[Mapping, ...]:
    """All mappings that fit `row`, most specific first. A table gives each row the columns of all other rows, so nulls
    do not count."""
    if log := _find_log(row):
        return (log,)
    return _match_cells({column: cell for column, cell in row.value.items() if cell is not None}, require_completion)


def _find_gapped_mappings(row: DataRow, require_completion: bool) -> tuple[Mapping, ...]:
    """Like `_find_mappings`, but a null beside its partner counts as an empty cell."""
    filled = {column.casefold() for column, cell in row.value.items() if cell is not None}
    kept = filled.union(*(pair for pair in _PAIRED_COLUMNS if not filled.isdisjoint(pair)))
    cells = {column: cell for column, cell in row.value.items() if column.casefold() in kept}
    return _match_cells(cells, require_completion)


def _match_cells(value: dict[str, Any], require_completion: bool) -> tuple[Mapping, ...]:
    """Column names are case-insensitive."""
    names = {column.casefold(): column for column in value if column.casefold() not in value}
    if not names:
        return tuple(_match_columns(value, require_completion))
    folded = {column.casefold() if column.casefold() in names else column: value for column, value in value.items()}
    return tuple(_rename_columns(mapping, names) for mapping in _match_columns(folded, require_completion))


def _rename_columns(mapping: Mapping, names: dict[str, str]) -> Mapping:
    return mapping.model_copy(update={field: names[value] for field, value in mapping if value in names})


def _match_columns(value: dict[str, Any], require_completion: bool) -> Iterator[Mapping]:
    if value.get("type") in LMFLOW_TYPES and value.keys() & {"text", "input", "messages", "chosen", "prompt"}:
        yield Lmflow()
    prompt_column = None
    if {"chosen", "rejected"} <= value.keys():
        preference = _match_preference(value)
        prompt_column = preference.prompt
        yield preference
    elif {"input", "preferred_output", "non_preferred_output"} <= value.keys():
        yield Preference(prompt="input", chosen="preferred_output", rejected="non_preferred_output")
    elif {"prompt", "completion", "label"} <= value.keys() and parse_bool(value["label"]) is not None:
        yield Preference(system="system")
    for column in ("messages", "conversations"):
        if column in value and column != prompt_column:
            yield from _match_conversations(column, value[column])
    if isinstance(value.get("contents"), list):
        yield Gemini()
    if "instruction" in value and ("output" in value or not require_completion):
        yield Alpaca()
    if "prompt" in value and ("completion" in value or not require_completion):
        yield Columns()
    if isinstance(value.get("text"), str):
        yield Text()


def _match_preference(value: dict[str, Any]) -> Preference:
    columns = ("prompt", "conversations", "messages", "instruction", "question", "query", "input")
    prompt = next((column for column in columns if column in value), "prompt")
    return Preference(prompt=prompt, input="input" if prompt == "instruction" else None, system="system")


def _match_conversations(column: str, value: object) -> Iterator[Mapping]:
    """Chooses by the first turn; if there is none, both mappings fit."""
    mappings = Messages(column=column), Sharegpt(conversations=column)
    try:
        turns = parse_list(value, "")
    except DataError:  # the mapping reports it, with the location
        turns = None
    has_turns = isinstance(turns, list) and bool(turns)
    is_sharegpt = detect_dialect(turns) is SHAREGPT
    yield from (mappings[is_sharegpt],) if has_turns else mappings


def _make_hint(row: DataRow, require_completion: bool) -> str:
    """Suggests the nearest known column names, and how to name the columns explicitly."""
    columns = "prompt: COLUMN, completion: COLUMN" if require_completion else "prompt: COLUMN"
    advice = f"name the columns: `mapping: {{{columns}}}`"
    if {"query", "positive"} <= set(row.value):
        advice = f"set `method: embed` to train an embedder, or {advice}"
    near = [(column, get_close_matches(column, KNOWN_COLUMNS, n=1, cutoff=0.75)) for column in row.value]
    suggestions = [f"column `{name}`: did you mean `{known[0]}`?" for name, known in near if known and known[0] != name]
    return "; ".join([*suggestions[:2], advice])
