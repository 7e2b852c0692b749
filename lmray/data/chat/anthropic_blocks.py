"""Anthropic's content blocks as turns: what is thought, called and came back stands among the parts of a message."""

from __future__ import annotations

from typing import Any

_CALL, _RESULT, _THOUGHT = "tool_use", "tool_result", "thinking"


def spread(turn: Any, role: str, content: str) -> list[Any]:
    """`turn`, whose role and content have these keys, without such blocks: what came of calls is a turn of `tool` each,
    before what is said besides. Any other turn as it is."""
    parts = turn.get(content) if isinstance(turn, dict) else None
    if not isinstance(parts, list) or not {_CALL, _RESULT, _THOUGHT} & set(map(_type, parts)):
        return [turn]
    blocks: dict[str, list[dict[str, Any]]] = {_CALL: [], _RESULT: [], _THOUGHT: []}
    said = [part for part in parts if _type(part) not in blocks]
    for part in parts:
        blocks.get(_type(part), []).append(part)
    results = [
        {role: "tool", content: part.get("content") or "", "tool_call_id": part.get("tool_use_id")}
        for part in blocks[_RESULT]
    ]
    if results and not said:
        return results
    spoken = {**turn, content: said or ""}
    if blocks[_CALL]:
        spoken["tool_calls"] = [{**part, "arguments": part.get("input")} for part in blocks[_CALL]]
    if blocks[_THOUGHT]:
        spoken["reasoning_content"] = "\n".join(str(part.get("thinking")) for part in blocks[_THOUGHT])
    return [*results, spoken]


def _type(part: Any) -> str:
    found = part.get("type") if isinstance(part, dict) else None
    return found if isinstance(found, str) else ""
