"""Tool calls whose arguments are not JSON: the XML format of Qwen3-Coder and Nemotron 3, GLM's, and Gemma 4's.

The first two write strings without quotes, so the types of arguments come from the function's schema. A grammar
enforces JSON in all three, because only that can follow every schema; the parsers therefore accept it too.
"""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from lmray.inference.protocol.json_text import MAX_DEPTH, parse_strict_json
from lmray.inference.protocol.tools import ToolCallFormat, ToolCalls, make_tool_call, quote_literal
from lmray.inference.protocol.tools_tagged import GLM_MARKER, OPEN, XML_MARKER, HermesParser, HermesToolFormat

_JSON_TYPES = {type(None): "null", bool: "boolean", int: "integer", float: "number", list: "array", dict: "object"}
_CONSTANTS = {"true": True, "false": False, "null": None, "none": None}
"""Templates write them as in JSON or as in Python."""
_GEMMA_TAGS = ("<|tool_call>", "<tool_call|>")
_GEMMA_QUOTE = '<|"|>'
_GEMMA_CALL = re.compile(r"\s*call:([^\s{]+)\s*(\{.*\})\s*", re.DOTALL)
_GEMMA_PIECE = re.compile(
    r'<\|"\|>(?P<string>.*?)<\|"\|>|"(?:\\.|[^"\\])*"|(?<=[{,])\s*(?P<key>[^\s{}\[\],:"<][^{}\[\],:"<]*):|\bNone\b',
    re.DOTALL,
)
"""A string in Gemma's quotes, a JSON string, a key without quotes, or Python's null."""


class KeyedParser(HermesParser):
    """Base of the parsers for calls that consist of a name, and keys with values as plain text."""

    call: re.Pattern[str]
    """Matches the name and all arguments."""
    argument: re.Pattern[str]
    """Matches one key and its value."""

    def _parse(self, content: str) -> ToolCalls:
        if (call := self.call.fullmatch(content.strip())) is None:
            return super()._parse(content)
        name, text = call.groups()
        schema = self._names.get(name, {}) if isinstance(self._names, Mapping) else {}
        properties = schema["properties"] if isinstance(schema.get("properties"), dict) else {}
        arguments = {}
        position = 0
        while argument := self.argument.match(text, position):
            key = argument[1].strip()
            position = argument.end()
            types = _find_types(properties.get(key, schema.get("additionalProperties")), schema)
            arguments[key] = _restore_type(argument[2], types)
        return () if text[position:].strip() else (make_tool_call(name, arguments),)


class XmlParser(KeyedParser):
    call = re.compile(r"<function=([^>\n]+)>(.*)</function>", re.DOTALL)
    argument = re.compile(r"\s*<parameter=([^>\n]+)>\n?(.*?)\n?</parameter>(?=\s*(?:<parameter=|\Z))", re.DOTALL)


class XmlToolFormat(HermesToolFormat):
    """Calls look like `<tool_call><function=NAME><parameter=KEY>VALUE</parameter></function></tool_call>`."""

    parser = XmlParser

    def matches_template(self, template: str) -> bool:
        return OPEN in template and XML_MARKER in template


class GlmParser(KeyedParser):
    markers = (*HermesParser.tags, "<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>")
    call = re.compile(r"([^\s<{\[]+)(.*)", re.DOTALL)
    argument = re.compile(
        r"\s*<arg_key>([^<]*)</arg_key>\s*<arg_value>(.*?)</arg_value>(?=\s*(?:<arg_key>|\Z))", re.DOTALL
    )


class GlmToolFormat(HermesToolFormat):
    """Calls look like `<tool_call>NAME<arg_key>KEY</arg_key><arg_value>VALUE</arg_value></tool_call>`."""

    parser = GlmParser

    def matches_template(self, template: str) -> bool:
        return OPEN in template and GLM_MARKER in template


class GemmaParser(HermesParser):
    tags = _GEMMA_TAGS
    markers = (*tags, _GEMMA_QUOTE)

    def _parse(self, content: str) -> ToolCalls:
        if call := _GEMMA_CALL.fullmatch(content):
            with suppress(ValueError):
                return (make_tool_call(call[1], parse_strict_json(_GEMMA_PIECE.sub(_convert_to_json, call[2]))),)
        return ()


class GemmaToolFormat(ToolCallFormat):
    """Calls look like `<|tool_call>call:NAME{KEY:<|"|>TEXT<|"|>,KEY:1}<tool_call|>`."""

    parser = GemmaParser
    opening = _GEMMA_TAGS[0]

    def matches_template(self, template: str) -> bool:
        return all(tag in template for tag in _GEMMA_TAGS)

    def make_start_rules(self, *, required: bool, several: bool) -> list[str]:
        rest = f"call {self._quote_marker(_GEMMA_TAGS[1])}"
        return self._make_marked_rules(rest, required=required, several=several)

    def make_call_rule(self, name: str, arguments: str) -> str:
        return f"{quote_literal(f'call:{name}')} {arguments}"


def _convert_to_json(piece: re.Match[str]) -> str:
    if piece["string"] is not None:
        return json.dumps(piece["string"])
    if piece["key"] is not None:
        return json.dumps(piece["key"].strip()) + ":"
    return "null" if piece[0] == "None" else piece[0]


def _find_types(schema: object, root: dict[str, Any]) -> set[str]:
    """The JSON types that `schema`, a part of `root`, names; empty if it names none."""
    types = set[str]()
    pending = [schema]
    seen = set[int]()
    while pending:
        part = pending.pop()
        if not isinstance(part, dict) or id(part) in seen:
            continue
        seen.add(id(part))
        declared = _as_list(part.get("type", [])) + (["null"] if part.get("nullable") else [])
        types |= {name for name in declared if isinstance(name, str)}
        values = _as_list(part.get("enum", [])) + ([part["const"]] if "const" in part else [])
        types |= {_JSON_TYPES.get(type(value), "string") for value in values}
        pending += [choice for key in ("anyOf", "oneOf", "allOf") for choice in _as_list(part.get(key))]
        if isinstance(part.get("$ref"), str):
            target: Any = root
            for key in part["$ref"].split("/")[1:]:
                target = target.get(key) if isinstance(target, dict) else None
            pending.append(target)
    return types


def _as_list(value: object) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _restore_type(text: str, types: set[str]) -> object:
    """The value of one of `types` that `text` spells, or of any type if there are none. Otherwise `text` itself."""
    if types == {"string"}:
        return text
    try:
        value = _parse_literal(text.strip())
    except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
        return text
    if isinstance(value, float) and value.is_integer() and "integer" in types:
        value = int(value)
    kind = _JSON_TYPES.get(type(value))
    is_allowed = kind in types or (kind == "integer" and "number" in types)
    return value if kind is not None and (is_allowed or "string" not in types) else text


def _parse_literal(text: str) -> object:
    """A JSON value, written as JSON or as a Python literal."""
    if text.lower() in _CONSTANTS:
        return _CONSTANTS[text.lower()]
    try:
        return parse_strict_json(text, max_depth=MAX_DEPTH)
    except ValueError:
        if not text.startswith(("[", "{")):
            raise
    return parse_strict_json(json.dumps(ast.literal_eval(text)), max_depth=MAX_DEPTH)
