"""What a source's rows are, told from the first of them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from typing import Any

from lmray.data.base import Mapping, Row
from lmray.data.chat.turns import SHAREGPT, dialect_of, parse_list
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.gemini import Gemini
from lmray.data.mappings.lmflow import KNOWN, Lmflow
from lmray.data.mappings.messages import Messages
from lmray.data.mappings.preference import Preference, label_of
from lmray.data.mappings.sharegpt import Sharegpt
from lmray.data.mappings.text import Text
from lmray.data.readers.data_file import COLUMNS
from lmray.errors import DataError

NUM_ROWS = 20
"""Rows that are looked at before the first is read."""
TOKENS = "input_ids"
ASKED = "`messages`, `conversations`, `instruction`, `prompt`, or `text`"
ALLOWED = "`messages`, `conversations`, `instruction`+`output`, `prompt`+`completion`, `chosen`+`rejected`, or `text`"


@dataclass(frozen=True)
class Reading:
    """The mapping that fits the first rows best, and the names of others that would fit all of them."""

    mapping: Mapping
    also: tuple[str, ...] = ()


def detect(head: Sequence[Row], *, answered: bool = True) -> Reading:
    """How to read the source whose first rows are `head` (at least one); without `answered` they may be questions
    alone. Raises DataError where no mapping fits, or the rows are not all alike, naming the first that differs."""
    reading = reading_of(head, answered=answered)
    for row in head:
        check_alike(row, reading.mapping, answered=answered)
    return reading


def reading_of(head: Sequence[Row], *, answered: bool = True) -> Reading:
    """How to read the source whose first rows are `head`, told by the first of them that can be read at all; others may
    be in another format. Raises DataError where no mapping fits any."""
    fitting = [(row, found) for row in head if (found := _readings(row, answered))]
    if not fitting:
        raise _unknown(head[0], answered)
    first = next((found for row, found in fitting if _reads(found[0], row, answered)), fitting[0][1])
    also = dict.fromkeys(one.name for one in first[1:] if all(one in found for _, found in fitting))
    return Reading(first[0], tuple(also) if len(fitting) == len(head) else ())


def _reads(mapping: Mapping, row: Row, answered: bool) -> bool:
    try:
        mapping.example(row) if answered else mapping.question(row)
    except DataError:
        return False
    return True


def _unknown(row: Row, answered: bool) -> DataError:
    if TOKENS in row.value:
        found = f"holds token ids (`{TOKENS}`), which belong to the tokenizer that made them: lmray makes its own"
        hint = f'write the texts they were made of: `tokenizer.decode(row["{TOKENS}"])`'
        return DataError(row.where, found, allowed=ALLOWED if answered else ASKED, hint=hint)
    found = f"columns {', '.join(row.value) or 'none'}"
    return DataError(row.where, found, allowed=ALLOWED if answered else ASKED, hint=_hint(row, answered))


def check_alike(row: Row, mapping: Mapping, *, answered: bool = True) -> None:
    """Raises DataError where `row` is in another format than `mapping` reads. What fits none is left to `mapping`,
    which knows what it misses."""
    found = _readings(row, answered)
    if found and mapping not in found:
        what = f"is in the format `{found[0].name}`, the rows before it in `{mapping.name}`"
        hint = "give each format a file and a source of its own, or say `mapping:`"
        raise DataError(row.where, what, hint=hint)


def _readings(row: Row, answered: bool) -> tuple[Mapping, ...]:
    """All mappings that fit the columns of `row`, the most telling first. Columns may be written in any letters."""
    value = {column: value for column, value in row.value.items() if value is not None}
    names = {column.casefold(): column for column in value if column.casefold() not in value}
    if not names:
        return tuple(_fitting(value, answered))
    same = {column.casefold() if column.casefold() in names else column: value for column, value in value.items()}
    return tuple(_renamed(mapping, names) for mapping in _fitting(same, answered))


def _renamed(mapping: Mapping, names: dict[str, str]) -> Mapping:
    """`mapping` for columns that are called as in `names`."""
    return mapping.model_copy(update={field: names[value] for field, value in mapping if value in names})


def _fitting(value: dict[str, Any], answered: bool) -> Iterator[Mapping]:
    if value.get("type") in KNOWN and value.keys() & {"text", "input", "messages", "chosen", "prompt"}:
        yield Lmflow()
    asked = None
    if {"chosen", "rejected"} <= value.keys():
        preference = _preference(value)
        asked = preference.prompt
        yield preference
    elif {"input", "preferred_output", "non_preferred_output"} <= value.keys():
        yield Preference(prompt="input", chosen="preferred_output", rejected="non_preferred_output")
    elif {"prompt", "completion", "label"} <= value.keys() and label_of(value["label"]) is not None:
        yield Preference(system="system")
    for column in ("messages", "conversations"):
        if column in value and column != asked:
            yield from _conversations(column, value[column])
    if isinstance(value.get("contents"), list):
        yield Gemini()
    if "instruction" in value and ("output" in value or not answered):
        yield Alpaca()
    if "prompt" in value and ("completion" in value or not answered):
        yield Columns()
    if isinstance(value.get("text"), str):
        yield Text()


def _preference(value: dict[str, Any]) -> Preference:
    columns = ("prompt", "conversations", "messages", "instruction", "question", "query", "input")
    prompt = next((one for one in columns if one in value), "prompt")
    return Preference(prompt=prompt, input="input" if prompt == "instruction" else None, system="system")


def _conversations(column: str, value: Any) -> Iterator[Mapping]:
    """By the first turn; where there is none, either."""
    mappings = Messages(column=column), Sharegpt(conversations=column)
    try:
        turns = parse_list(value, "")
    except DataError:  # the mapping says what is wrong, with the place
        turns = None
    is_told = isinstance(turns, list) and bool(turns)
    is_sharegpt = dialect_of(turns) is SHAREGPT
    yield from (mappings[is_sharegpt],) if is_told else mappings


def _hint(row: Row, answered: bool) -> str:
    """The nearest column that lmray knows, beside how to say what the columns are."""
    columns = "prompt: COLUMN, completion: COLUMN" if answered else "prompt: COLUMN"
    say = f"say which columns: `mapping: {{{columns}}}`"
    near = [(column, get_close_matches(column, COLUMNS, n=1, cutoff=0.75)) for column in row.value]
    named = [f"column `{column}`: did you mean `{known[0]}`?" for column, known in near if known and known[0] != column]
    return "; ".join([*named[:2], say])
