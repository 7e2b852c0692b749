"""Gemini's tuning format: `contents: [{role, parts: [{text}]}, ...]`."""

from __future__ import annotations

import json
from typing import Any

from lmray.data.base import ChatMapping, DataRow, Example, Prompt
from lmray.data.chat.turns import Turn, check_has_completion, get_tools, read_column, read_turns, strip_completion
from lmray.data.values import describe_type
from lmray.errors import DataError

ROLES = {"user": "user", "model": "assistant", "system": "system", "function": "tool"}


class Gemini(ChatMapping):
    """Gemini format: one column of `user` and `model` turns with text, `functionCall` and `functionResponse` parts. The
    columns `systemInstruction` and `tools` are optional."""

    column: str = "contents"
    """Column with the list of `{role, parts}` turns."""

    def to_example(self, row: DataRow) -> Example:
        messages = self.turns(row)
        check_has_completion(messages, row.locate(self.column))
        return Example(messages, row.where, columns=row.value, tools=_read_tools(row))

    def to_prompt(self, row: DataRow) -> Prompt:
        messages = strip_completion(self.turns(row), row.locate(self.column))
        return Prompt(messages, row.where, tools=_read_tools(row))

    def turns(self, row: DataRow) -> tuple[Turn, ...]:
        """The conversation, including its system message. Raises DataError with the number of the invalid turn."""
        where = row.locate(self.column)
        contents = read_column(row, self.column)
        if not isinstance(contents, list) or not contents:
            raise DataError(where, f"holds {describe_type(contents)}", allowed="a list of {role, parts}")
        system = row.value.get("systemInstruction") or row.value.get("system_instruction")
        turns = _read_content({"role": "system", "parts": _get_parts(system)}, f"{row.where}: system") if system else []
        for number, content in enumerate(contents, start=1):
            turns += _read_content(content, f"{where}, turn {number}")
        return read_turns(turns, where)


def _get_parts(value: object) -> object:
    """The parts of a system message, which may be a bare string."""
    return value.get("parts") if isinstance(value, dict) else [{"text": value}]


def _read_content(content: Any, where: str) -> list[Turn]:
    """Converts one Gemini turn; each function response becomes a separate `tool` turn."""
    role = ROLES.get(str(content.get("role") or "user")) if isinstance(content, dict) else None
    if role is None:
        found = f"role {content.get('role')!r}" if isinstance(content, dict) else describe_type(content)
        raise DataError(where, found, allowed=f"role {', '.join(ROLES)}")
    parts = content.get("parts")
    parsed = [_read_part(part, where) for part in (parts if isinstance(parts, list) else [parts])]
    responses = [value for key, value in parsed if key == "functionResponse"]
    turns = [{"role": "tool", "name": r.get("name"), "content": _format_response(r.get("response"))} for r in responses]
    types = ("text", "thought", "functionCall")
    texts, reasoning, calls = ([value for key, value in parsed if key == part_type] for part_type in types)
    if texts or calls or not turns:
        turn: Turn = {"role": role, "content": "".join(texts)}
        turn |= {"reasoning_content": "".join(reasoning)} if reasoning else {}
        if calls:
            turn["tool_calls"] = [{"name": call.get("name"), "arguments": call.get("args")} for call in calls]
        turns.append(turn)
    return turns


def _read_part(part: object, where: str) -> tuple[str, Any]:
    """The part's type and value."""
    if isinstance(part, str):
        return "text", part
    fields = {key: value for key, value in part.items() if value is not None} if isinstance(part, dict) else {}
    for key in ("functionCall", "functionResponse"):
        if isinstance(fields.get(key), dict):
            return key, fields[key]
    if not isinstance(fields.get("text"), str):
        raise DataError(where, f"has a part with {', '.join(fields) or 'nothing in it'}", allowed="text")
    return "thought" if fields.get("thought") is True else "text", fields["text"]


def _format_response(response: object) -> str:
    return response if isinstance(response, str) else json.dumps(response, ensure_ascii=False)


def _read_tools(row: DataRow) -> tuple[dict[str, Any], ...] | None:
    """The functions in `tools`, given as `{functionDeclarations: [...]}` or as plain schemas."""
    tools = row.value.get("tools")
    if isinstance(tools, list):
        tools = [function for tool in tools for function in _get_declarations(tool)]
    return get_tools(DataRow(row.where, {"tools": tools}), "tools")


def _get_declarations(tool: object) -> list[Any]:
    functions = tool.get("functionDeclarations") if isinstance(tool, dict) else None
    return functions if isinstance(functions, list) else [tool]
