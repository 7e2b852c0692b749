"""Turns cells into what a model reads and writes: a number into its text, an object into JSON, messages into turns."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from typing import Annotated, Any

from pydantic import BeforeValidator, Field

from lmray.data.base import DataRow
from lmray.data.cells.class_labels import name_class
from lmray.data.cells.column_types import format_scalar
from lmray.data.chat.contents import read_content
from lmray.data.chat.turns import SHAREGPT, Turn, check_has_completion, detect_dialect, read_column, read_turns
from lmray.data.fields import get_field, parse_cell
from lmray.data.values import describe_type
from lmray.errors import DataError

_SPEAKERS = {**SHAREGPT.roles, "ai": "assistant", "model": "assistant"}
"""The roles by which an object is known to be a message."""
_CONTENT_KEYS = frozenset(("content", "parts", "tool_calls", "function_call"))
_REQUEST_KEYS = frozenset(("system", "tools", "tool_choice", "stop", "user", "reasoning_effort", "anthropic_version"))
_LANGCHAIN_TYPES = ("system", "human", "ai", "tool")


def format_cell(cell: object) -> str | None:
    """The text that stands for `cell`. None for a null, and for what has no text, such as bytes."""
    if isinstance(cell, str):
        return cell
    if _is_null(cell):
        return None
    try:
        if isinstance(cell, bool | dict | list):
            return json.dumps(cell, ensure_ascii=False, allow_nan=False, default=format_scalar)
        return format_scalar(cell)
    except (TypeError, ValueError, RecursionError):
        return None


def _is_null(cell: object) -> bool:
    """The readers make NaN null, but one may come from JSON within a cell."""
    return cell is None or (isinstance(cell, float) and math.isnan(cell))


def _format_renames(value: object) -> object:
    """YAML reads `{0: true}` as a number and a boolean, but cells are compared as text."""
    if not isinstance(value, Mapping):
        return value
    return {format_cell(cell): format_cell(label) for cell, label in value.items()}


Renames = Annotated[dict[str, str | None], BeforeValidator(_format_renames)]
ColumnNames = str | Annotated[tuple[str, ...], Field(min_length=1)]


def list_names(columns: ColumnNames) -> tuple[str, ...]:
    return (columns,) if isinstance(columns, str) else tuple(columns)


def format_names(columns: ColumnNames) -> str:
    """`columns` as they are written in a mapping."""
    return columns if isinstance(columns, str) else json.dumps(columns, ensure_ascii=False)


def read_cell(row: DataRow, column: str, *, allows_bool: bool = False) -> str:
    """The text of `column`, as `format_cell` gives it. A null is empty, as it is in a CSV file. A boolean may be an
    answer, but is no prompt. Raises DataError with the file, row and column."""
    cell = read_column(row, column)
    if _is_null(cell):
        return ""
    if isinstance(cell, list) and any(map(_is_text_part, cell)):
        return read_content(cell, row.locate(column))
    text = format_cell(cell)
    if text is None or (isinstance(cell, bool) and not allows_bool):
        raise DataError(row.locate(column), f"holds {describe_type(cell)}", allowed="text, a number or JSON")
    return text


def _is_text_part(item: object) -> bool:
    """Whether `item` is a part of a message's content, in OpenAI's and Anthropic's format."""
    return isinstance(item, dict) and item.keys() == {"type", "text"} and item["type"] == "text"


def read_optional_cell(row: DataRow, column: str | None) -> str:
    """Like `read_cell`, but a missing cell, or an empty list or object, gives an empty string."""
    if column is None:
        return ""
    cell = get_field(row.value, column)
    return "" if _is_null(cell) or cell in ([], {}) else read_cell(row, column)


def read_input(row: DataRow, columns: Sequence[str]) -> str:
    """The text of one column. Of several, each that is not empty gives a line `NAME: TEXT`. Apps send this format to
    trained models, so it must not change."""
    if len(columns) == 1:
        return read_cell(row, columns[0])

    lines = []
    for column in columns:
        cell = read_column(row, column)  # a misspelled name must not pass for an empty cell
        text = json.dumps(cell) if isinstance(cell, bool) else read_optional_cell(row, column)
        if text.strip():
            lines.append(f"{column}: {text}")
    return "\n".join(lines)


def read_label(row: DataRow, column: str, rename: Mapping[str, str | None]) -> str:
    """The text of `column` after `rename`, which also applies to the items of a list. Empty if there is no label. A
    `ClassLabel` gives the name that the row's file has for it."""
    cell = read_column(row, column)
    if _is_null(cell):
        return ""
    if column in row.class_names:
        if type(cell) is int:
            return name_class(row, column, cell, rename) or ""
        if isinstance(cell, list) and all(type(item) is int for item in cell):
            return format_cell([name_class(row, column, item, rename) for item in cell]) or ""

    text = read_cell(row, column, allows_bool=True).strip()
    if text in rename:
        return rename[text] or ""
    if isinstance(cell, list):
        return format_cell([rename.get(format_cell(item) or "", item) for item in cell]) or ""
    return text


def find_turns(cell: object) -> list[Any] | None:
    """The messages that `cell` holds, also as JSON text: a list of them, a single one, or those of a request or a
    response in OpenAI's format. None for any other cell."""
    value = parse_cell(cell)
    if isinstance(value, dict):
        value = value.get("messages") or get_field(value, "choices.0.message") or _get_message(value)
    turns = value if isinstance(value, list) else [value]
    turns = list(map(_convert_langchain, turns))
    return turns if any(map(get_speaker, turns)) else None


def _get_message(value: dict[str, Any]) -> dict[str, Any]:
    return value["message"] if get_speaker(value.get("message")) else value


def _convert_langchain(turn: object) -> object:
    if isinstance(turn, dict) and "additional_kwargs" in turn and turn.get("type") in _LANGCHAIN_TYPES:
        return {"role": _SPEAKERS[turn["type"]], **turn}
    return turn


def get_speaker(turn: object) -> str | None:
    """The role of a message. None for another object, even if it has a `role`, as an extracted person may."""
    if not isinstance(turn, dict):
        return None
    is_sharegpt = "from" in turn and isinstance(turn.get("value"), str | list | dict)
    if _CONTENT_KEYS.isdisjoint(turn) and not is_sharegpt:
        return None
    return _SPEAKERS.get(str(turn.get("role", turn.get("from"))).strip().casefold())


def is_turn_list(cell: object) -> bool:
    """Whether `cell` has the shape of a list of turns. A misspelled role is then reported, not trained as JSON."""
    if not isinstance(cell, list) or not cell or not isinstance(cell[0], dict):
        return False
    keys = cell[0].keys()
    return keys == {"role"} or keys >= {"role", "content"} or keys >= {"from", "value"}  # Parquet omits a null content


def has_other_texts(cell: object) -> bool:
    """Whether `cell` has texts beside its `messages` that no request has, such as the subject of a ticket."""
    value = parse_cell(cell)
    if not isinstance(value, dict) or "messages" not in value or "model" in value:
        return False
    names = {name for name, field in value.items() if isinstance(field, str)} - _REQUEST_KEYS
    return any(not name.casefold().endswith("id") for name in names)


def read_reply(row: DataRow, column: str, *, follows_turns: bool = False) -> tuple[Turn, ...]:
    """The turns of the completion in `column`. `follows_turns`: the prompt is messages. After a plain prompt, a text
    with a whole dialogue is what the model is asked to write. Raises DataError."""
    if column in row.class_names:
        return ({"role": "assistant", "content": read_label(row, column, {})},)

    cell = read_column(row, column)
    turns = find_turns(cell)
    if turns is None and follows_turns and is_turn_list(cell):
        turns = cell

    where = row.locate(column)
    if turns and (follows_turns or get_speaker(turns[0]) in ("assistant", "function_call")):
        reply = read_turns(turns, where, detect_dialect(turns))
        check_has_completion(reply, where)
        return reply
    if turns and not isinstance(cell, str):
        hint = f"read it with `mapping: {{name: messages, column: {column}}}`"
        raise DataError(where, "holds a whole conversation", allowed="the assistant's reply", hint=hint)
    return ({"role": "assistant", "content": read_cell(row, column, allows_bool=True)},)
