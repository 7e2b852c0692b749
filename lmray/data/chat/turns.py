"""Turns and tools as rows write them, made the one form the rest of lmray knows: `{role, content}` with `tool_calls`.

Two dialects: `role`/`content` (OpenAI, Hugging Face) and `from`/`value` (ShareGPT). Lists may also be JSON text, which
is how CSV and many Parquet files carry them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from lmray.data.base import Row
from lmray.data.chat.anthropic_blocks import spread
from lmray.data.chat.contents import MEDIA, read_content
from lmray.data.chat.tool_calls import order_results, read_calls, read_tools
from lmray.data.chat.turn_weights import read_mark
from lmray.data.values import drop_nulls, kind, parse_list
from lmray.errors import DataError, did_you_mean

ROLES = ("system", "user", "assistant", "tool")
Turn = dict[str, Any]


@dataclass(frozen=True)
class Dialect:
    """What keys and roles are called in a row."""

    role: str
    content: str
    roles: Mapping[str, str]
    """Role as written -> one of ROLES, or `function_call` for a turn that is nothing but calls in JSON."""

    def find_role(self, written: str) -> str | None:
        """In any letter case."""
        folded = written.strip().casefold()
        return self.roles.get(written) or next(
            (one for name, one in self.roles.items() if name.casefold() == folded), None
        )


_MORE = {
    "developer": "system",
    "function": "tool",
    "observation": "tool",
    "tool_response": "tool",
    "function_call": "function_call",
    "tool_call": "function_call",
}
"""What both dialects have besides; an endpoint takes `developer` for `system`, too."""
CHAT = Dialect("role", "content", {**{role: role for role in ROLES}, **_MORE})
SHAREGPT = Dialect("from", "value", {"human": "user", "gpt": "assistant", **CHAT.roles})
THOUGHTS = ("reasoning_content", "reasoning", "thinking")
"""Where data keeps what was thought before an answer."""
_KEPT = {"tool": ("name", "tool_call_id"), "user": ("name",)}


def dialect_of(value: Any) -> Dialect:
    """The dialect that a list of turns, or one turn, is written in; CHAT where it cannot be told."""
    first = value[0] if isinstance(value, list) and value else value
    return SHAREGPT if isinstance(first, dict) and "from" in first and "role" not in first else CHAT


def read_column(row: Row, column: str) -> Any:
    """What `column` of `row` holds. Raises DataError with the nearest column where there is none."""
    if column not in row.value:
        hint = did_you_mean(column, row.value)
        allowed = ", ".join(row.value) or "no columns here"
        raise DataError(f"{row.where}: column `{column}`", "is missing", allowed=allowed, hint=hint)
    return row.value[column]


def read_text(row: Row, column: str) -> str:
    """The text in `column` of `row`. Raises DataError naming file, row and column."""
    value = read_column(row, column)
    if not isinstance(value, str):
        raise DataError(f"{row.where}: column `{column}`", f"holds {kind(value)}", allowed="text")
    return value


def optional_text(row: Row, column: str | None) -> str:
    """The text in a column that may be missing or empty: then an empty text."""
    return "" if column is None or row.value.get(column) is None else read_text(row, column)


def optional_tools(row: Row, column: str | None) -> tuple[dict[str, Any], ...] | None:
    """The tools in a column that may be missing or empty; for `tools`, also in OpenAI's older `functions`. Raises
    DataError where they are no function schemas."""
    if column is None:
        return None
    if column == "tools" and not row.value.get(column) and _are_functions(row.value.get("functions")):
        column = "functions"
    return read_tools(row.value.get(column), f"{row.where}: column `{column}`") or None


def _are_functions(value: Any) -> bool:
    """Other data has columns of that name, too."""
    found = parse_list(value, "") if isinstance(value, str) and value.lstrip()[:2] == "[{" else value
    return isinstance(found, list) and bool(found) and all(isinstance(one, dict) and "name" in one for one in found)


def read_turns(value: Any, where: str, dialect: Dialect = CHAT) -> tuple[Turn, ...]:
    """`value`, a list of turns or its JSON text. Raises DataError naming the turn that is wrong."""
    turns = parse_list(value, where)
    if not isinstance(turns, list) or not turns:
        allowed = f"a list of {{{dialect.role}, {dialect.content}}}"
        raise DataError(where, f"holds {kind(turns)}", allowed=allowed)
    # Only Arrow gives a user's turn the key of calls; then it has given each call the arguments of all others, too.
    if any(type(one) is dict and one.get("tool_calls", 0) is None and one.get(dialect.role) == "user" for one in turns):
        turns = drop_nulls(turns)
    read = [
        one
        for index, turn in enumerate(turns, start=1)
        for one in _read_plain(turn, dialect) or _read_spread(turn, f"{where}, turn {index}", dialect)
    ]
    return tuple(order_results(read))


def read_history(row: Row, column: str | None) -> list[Turn]:
    """Earlier turns, as `[[instruction, output], ...]` or as a list of turns, in a column that may be missing."""
    value = row.value.get(column) if column else None
    where = f"{row.where}: column `{column}`"
    pairs = parse_list(value, where) if value else []
    if not isinstance(pairs, list):
        raise DataError(where, f"holds {kind(pairs)}", allowed="a list of [instruction, output]")
    if pairs and isinstance(pairs[0], dict) and pairs[0].keys() & {"role", "from"}:
        return list(read_turns(pairs, where, dialect_of(pairs)))
    turns = []
    for index, pair in enumerate(pairs, start=1):
        if not isinstance(pair, list) or len(pair) != 2 or not all(isinstance(text, str) for text in pair):
            raise DataError(f"{where}, pair {index}", "is no pair of texts", allowed="[instruction, output]")
        turns += [{"role": "user", "content": pair[0]}, {"role": "assistant", "content": pair[1]}]
    return turns


def check_answered(messages: tuple[Turn, ...], where: str) -> None:
    """Raises DataError where the last turn is not the assistant's."""
    if messages[-1]["role"] != "assistant":
        found = f"ends with a turn of `{messages[-1]['role']}`"
        raise DataError(where, found, allowed="a last turn of `assistant`")


def without_answer(messages: tuple[Turn, ...], where: str) -> tuple[Turn, ...]:
    """`messages` up to the last answer in them. Raises DataError where nothing is asked before it."""
    asked = messages[:-1] if messages[-1]["role"] == "assistant" else messages
    if not asked:
        raise DataError(where, "holds an answer and no question", allowed="a turn of `user` before it")
    return asked


def with_system(messages: tuple[Turn, ...], system: str) -> tuple[Turn, ...]:
    """`messages` after a system turn with the text `system`, unless that is empty or they begin with one."""
    if not system or messages[0]["role"] == "system":
        return messages
    return ({"role": "system", "content": system}, *messages)


def _read_plain(turn: Any, dialect: Dialect) -> tuple[Turn] | None:
    """`turn` where it is a role and a text and nothing else, as most are."""
    if type(turn) is not dict or len(turn) != 2:
        return None
    written, content = turn.get(dialect.role), turn.get(dialect.content)
    role = dialect.roles.get(written) if type(written) is str else None
    return ({"role": role, "content": content},) if role in ROLES and type(content) is str else None


def _read_spread(turn: Any, where: str, dialect: Dialect) -> list[Turn]:
    return [_read_turn(one, where, dialect) for one in spread(turn, dialect.role, dialect.content)]


def _read_turn(turn: Any, where: str, dialect: Dialect) -> Turn:
    written = turn.get(dialect.role) if isinstance(turn, dict) else None
    role = dialect.find_role(written) if isinstance(written, str) else None
    if role is None:
        found = f"{dialect.role} {written!r}" if isinstance(turn, dict) else kind(turn)
        hint = did_you_mean(str(written), dialect.roles)
        raise DataError(where, found, allowed=f"{dialect.role} {', '.join(dialect.roles)}", hint=hint)
    for key in (key for key in MEDIA if turn.get(key)):
        raise DataError(where, f"has `{key}`", allowed="text", hint="lmray learns from text; leave such rows out")
    content = turn.get(dialect.content)
    if role == "function_call":
        return _calling("", read_calls(content, where)) | read_mark(turn, where)
    calls = turn.get("tool_calls") or turn.get("function_call")
    if role != "assistant":
        if calls:
            raise DataError(where, f"a turn of `{role}` calls tools", allowed="tool_calls in a turn of `assistant`")
        return {"role": role, "content": read_content(content, where), **_texts(turn, _KEPT.get(role, ()))}
    if content is None and (calls or turn.get("refusal")):
        content = turn.get("refusal") or ""
    said = read_content(content, where)
    read = _calling(said, read_calls(calls, where)) if calls else {"role": role, "content": said}
    return read | _thought(turn) | read_mark(turn, where)


def _calling(content: str, calls: list[dict[str, Any]]) -> Turn:
    return {"role": "assistant", "content": content, "tool_calls": calls}


def _thought(turn: Turn) -> dict[str, str]:
    """What was thought before an answer, under the name that most chat templates have for it."""
    said = _texts(turn, THOUGHTS)
    return {THOUGHTS[0]: next(iter(said.values()))} if said else {}


def _texts(turn: Turn, keys: tuple[str, ...]) -> dict[str, str]:
    return {key: turn[key] for key in keys if isinstance(turn.get(key), str)}
