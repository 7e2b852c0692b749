"""Normalizes tool schemas and tool calls to the format that chat templates expect."""

from __future__ import annotations

from itertools import islice, takewhile
from typing import Any

from lmray.data.values import describe_type, drop_nulls, parse_list
from lmray.errors import DataError

ARGUMENT_KEYS = ("arguments", "parameters", "args", "input", "params", "kwargs")
_OTHER_KEYS = ("name", "id", "call_id", "type", "index")


def order_results(messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Sorts the results of parallel calls into call order if all have ids, since most chat templates omit the ids."""
    ordered = list(messages)
    for position, message in enumerate(messages):
        if len(calls := message.get("tool_calls") or ()) > 1:
            ids = [call.get("id") for call in calls]
            results = list(takewhile(lambda result: result["role"] == "tool", islice(messages, position + 1, None)))
            if None not in ids and all(result.get("tool_call_id") in ids for result in results):
                results.sort(key=lambda result: ids.index(result["tool_call_id"]))
                ordered[position + 1 : position + 1 + len(results)] = results
    return ordered


def read_calls(value: object, where: str) -> list[dict[str, Any]]:
    """Parses one call, a list of calls, or their JSON text. Raises DataError if a call has no function name."""
    calls = parse_list(value, where)
    calls = calls if isinstance(calls, list) else [calls]
    if not calls:
        raise DataError(where, "calls no function", allowed="at least one call")
    return [_read_call(call, where) for call in calls]


def _read_call(call: Any, where: str) -> dict[str, Any]:
    function = call.get("function", call) if isinstance(call, dict) else None
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        found = f"the call {str(call)[:60]!r} names no function"
        raise DataError(where, found, allowed='{"name": ..., "arguments": {...}}, or that as JSON text')
    arguments = next((function[key] for key in ARGUMENT_KEYS if function.get(key) not in (None, "")), None)
    if arguments is None and (unknown := [key for key, value in function.items() if value and key not in _OTHER_KEYS]):
        allowed = f"arguments under {', '.join(f'`{key}`' for key in ARGUMENT_KEYS)}"
        raise DataError(where, f"the call of `{function['name']}` has `{unknown[0]}`", allowed=allowed)
    arguments = {} if arguments is None else parse_list(arguments, where)
    if not isinstance(arguments, dict):
        found = f"the arguments of `{function['name']}` are {describe_type(arguments)}"
        raise DataError(where, found, allowed="an object, or its JSON text")
    call_id = {"id": call["id"]} if isinstance(call.get("id"), str) else {}
    return {**call_id, "type": "function", "function": {"name": function["name"], "arguments": arguments}}


def read_tools(value: object, where: str) -> tuple[dict[str, Any], ...]:
    """Parses a list of function schemas, or its JSON text. Raises DataError for an invalid schema."""
    tools = [] if _is_blank(value) else parse_list(value, where)
    if not isinstance(tools, list):
        raise DataError(where, f"holds {describe_type(tools)}", allowed="a list of function schemas")
    return tuple(_read_tool(tool, f"{where}, tool {index}") for index, tool in enumerate(tools, start=1))


def _is_blank(value: object) -> bool:
    return not value or (isinstance(value, str) and value.strip() in ("", "null", "None"))


def _read_tool(tool: object, where: str) -> dict[str, Any]:
    function = tool.get("function", tool) if isinstance(tool, dict) else None
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        found = f"{describe_type(tool)} without a function name" if isinstance(tool, dict) else describe_type(tool)
        raise DataError(where, found, allowed='{"type": "function", "function": {"name", "parameters"}}')
    if "input_schema" in function and "parameters" not in function:  # Anthropic's name for it
        function = {{"input_schema": "parameters"}.get(key, key): value for key, value in function.items()}
    schema = function.get("parameters")
    properties = schema.get("properties") if isinstance(schema, dict) else None
    if isinstance(properties, dict) and None in properties.values():  # nulls filled in by Arrow
        function = drop_nulls(function)
    return {"type": "function", "function": function}
