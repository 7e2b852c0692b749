"""Conversations as Gemini's tuning files write them: `contents: [{role, parts: [{text}]}, ...]`."""

from __future__ import annotations

import json
from typing import Any

from lmray.data.base import Example, Mapping, Prompt, Row
from lmray.data.chat.turns import Turn, check_answered, kind, optional_tools, read_column, read_turns, without_answer
from lmray.errors import DataError

ROLES = {"user": "user", "model": "assistant", "system": "system", "function": "tool"}


class Gemini(Mapping):
    """One column with turns of `user` and `model` in parts: text, `functionCall` and `functionResponse`. A
    `systemInstruction` and `tools` beside it are read where there are any."""

    column: str = "contents"

    def example(self, row: Row) -> Example:
        messages = self.turns(row)
        check_answered(messages, f"{row.where}: column `{self.column}`")
        return Example(messages, row.where, columns=row.value, tools=_tools(row))

    def question(self, row: Row) -> Prompt:
        messages = without_answer(self.turns(row), f"{row.where}: column `{self.column}`")
        return Prompt(messages, row.where, tools=_tools(row))

    def turns(self, row: Row) -> tuple[Turn, ...]:
        """The conversation after its system message. Raises DataError naming the turn that is wrong."""
        where, contents = f"{row.where}: column `{self.column}`", read_column(row, self.column)
        if not isinstance(contents, list) or not contents:
            raise DataError(where, f"holds {kind(contents)}", allowed="a list of {role, parts}")
        system = row.value.get("systemInstruction") or row.value.get("system_instruction")
        turns = [*_read({"role": "system", "parts": _parts(system)}, f"{row.where}: system")] if system else []
        for number, content in enumerate(contents, start=1):
            turns += _read(content, f"{where}, turn {number}")
        return read_turns(turns, where)


def _parts(value: Any) -> Any:
    """Of a system message, which may be a text alone."""
    return value.get("parts") if isinstance(value, dict) else [{"text": value}]


def _read(content: Any, where: str) -> list[Turn]:
    """`content` as turns that the rest of lmray reads: what each function gave is a turn of its own."""
    role = ROLES.get(str(content.get("role") or "user")) if isinstance(content, dict) else None
    if role is None:
        found = f"role {content.get('role')!r}" if isinstance(content, dict) else kind(content)
        raise DataError(where, found, allowed=f"role {', '.join(ROLES)}")
    parts = content.get("parts")
    read = [_part(part, where) for part in (parts if isinstance(parts, list) else [parts])]
    given = [answer for key, answer in read if key == "functionResponse"]
    turns = [{"role": "tool", "name": one.get("name"), "content": _text(one.get("response"))} for one in given]
    texts, thoughts, calls = ([one for key, one in read if key == kept] for kept in ("text", "thought", "functionCall"))
    if texts or calls or not turns:
        turn: Turn = {"role": role, "content": "".join(texts)}
        turn |= {"reasoning_content": "".join(thoughts)} if thoughts else {}
        turn |= (
            {"tool_calls": [{"name": one.get("name"), "arguments": one.get("args")} for one in calls]} if calls else {}
        )
        turns.append(turn)
    return turns


def _part(part: Any, where: str) -> tuple[str, Any]:
    """What kind of part it is, and what it holds."""
    if isinstance(part, str):
        return "text", part
    held = {key: value for key, value in part.items() if value is not None} if isinstance(part, dict) else {}
    for key in ("functionCall", "functionResponse"):
        if isinstance(held.get(key), dict):
            return key, held[key]
    if not isinstance(held.get("text"), str):
        raise DataError(where, f"has a part with {', '.join(held) or 'nothing in it'}", allowed="text")
    return "thought" if held.get("thought") is True else "text", held["text"]


def _text(response: Any) -> str:
    return response if isinstance(response, str) else json.dumps(response, ensure_ascii=False)


def _tools(row: Row) -> tuple[dict[str, Any], ...] | None:
    """The functions that `tools` declares, each `{functionDeclarations: [...]}` or as others write them."""
    tools = row.value.get("tools")
    if isinstance(tools, list):
        tools = [one for tool in tools for one in _declared(tool)]
    return optional_tools(Row(row.where, {"tools": tools}), "tools")


def _declared(tool: Any) -> list[Any]:
    functions = tool.get("functionDeclarations") if isinstance(tool, dict) else None
    return functions if isinstance(functions, list) else [tool]
