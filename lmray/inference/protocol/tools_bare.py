"""Tool calls without a closing tag: Llama's `{"name", "parameters"}`, and Mistral's `[{"name", "arguments"}]` or
`name[ARGS]{...}` after `[TOOL_CALLS]`.

Small models omit the markers `<|python_tag|>` and `[TOOL_CALLS]`. So a completion that starts like JSON is held back
until it ends, and is parsed as calls if it consists entirely of calls of known functions.
"""

from __future__ import annotations

import json
import re
import uuid
from abc import abstractmethod
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from lmray.data.reasoning import count_partial_match
from lmray.inference.engines._native.grammar import FLEXIBLE_SPACE
from lmray.inference.protocol.messages import Function
from lmray.inference.protocol.tools import (
    DECODER,
    ToolCallFormat,
    ToolCallParser,
    ToolCalls,
    join_rules,
    make_tool_call,
    quote_literal,
)

_SPACE = " \t\r\n"
_TEXT = r"TEXT: /[^\s{\[](.|\n)*/"
"""Grammar rule for text that the parser does not hold back."""
_CALLS = "[TOOL_CALLS]"
_CALL_ID = "[CALL_ID]"
_ARGS = "[ARGS]"
_MISTRAL_HEAD = re.compile(r"\s*\[TOOL_CALLS\]\s*(?:([^\s\[{]+)(?:\[CALL_ID\]\w*)?(?:\[ARGS\])?\s*)?")
"""What precedes a call's arguments, with its name; without a name, what precedes a list of calls."""


class BareJsonParser(ToolCallParser):
    """Parses completions that consist only of tool calls."""

    def __init__(self, names: Collection[str] | None = None, max_calls: int | None = None) -> None:
        super().__init__(names, max_calls)
        self._buffer = ""
        self._is_json: bool | None = None
        """Whether the completion starts like JSON; None before its first non-space character."""

    def push(self, piece: str) -> tuple[str, ToolCalls]:
        self._buffer += piece
        if self._is_json is None and (stripped := self._buffer.lstrip(_SPACE)):
            self._is_json = stripped[0] in "{["
        if self._is_json is not False:
            return "", ()
        text = self._buffer
        self._buffer = ""
        return text, ()

    def finish(self) -> tuple[str, ToolCalls]:
        buffered = self._buffer
        self._buffer = ""
        values = _parse_values(buffered)
        if not values or not all(_is_call(value, self._names) for value in values):
            return buffered, ()
        return "", self._accept(map(_make_call, values))


class MistralParser(BareJsonParser):
    """Parses bare JSON calls, and also the calls that follow `[TOOL_CALLS]`, which text may precede."""

    markers = (_CALLS, _CALL_ID, _ARGS)

    def __init__(self, names: Collection[str] | None = None, max_calls: int | None = None) -> None:
        super().__init__(names, max_calls)
        self._marked = ""
        """The completion from its first `[TOOL_CALLS]` on, or a prefix of that marker."""

    def push(self, piece: str) -> tuple[str, ToolCalls]:
        text = self._marked + piece
        start = text.find(_CALLS) if _CALLS in text else len(text) - count_partial_match(text, (_CALLS,))
        self._marked = text[start:]
        return super().push(text[:start])

    def finish(self) -> tuple[str, ToolCalls]:
        values, rest = _parse_marked(self._marked)
        self._marked = ""
        text, calls = super().finish()
        return text + rest, calls + self._accept(map(_make_call, values))


class BareJsonFormat(ToolCallFormat):
    """Base of the bare JSON formats."""

    parser = BareJsonParser

    @abstractmethod
    def make_calls_rule(self, *, several: bool) -> str:
        """Grammar expression for a completion of one `call`, or `several`."""
        raise NotImplementedError

    def make_start_rules(self, *, required: bool, several: bool) -> list[str]:
        calls = self.make_calls_rule(several=several)
        return [f"start: {calls}"] if required else [f"start: {calls} | TEXT?", _TEXT]


class LlamaToolFormat(BareJsonFormat):
    """The custom function format of Llama 3.1 to 3.3; several calls follow each other."""

    arguments_key = "parameters"

    def matches_template(self, template: str) -> bool:
        return '"parameters": ' in template and "ipython" in template

    def make_calls_rule(self, *, several: bool) -> str:
        return 'call ("; " call)*' if several else "call"

    def make_grammar_with_content(
        self, functions: Sequence[Function], schema: Mapping[str, Any], *, several: bool
    ) -> str:
        """One schema for both, and so one call at most. With a rule for each, the lexer would take any `{"` for the
        start of a call. An `$id` makes a schema the root of its own references."""
        choices = [{**schema, "$id": "json-schema:///content"}]
        for index, function in enumerate(functions):
            arguments = {"type": "object", **function.parameters, "$id": f"json-schema:///call-{index}"}
            fields = {"name": {"const": function.name}, self.arguments_key: arguments}
            choices.append(
                {"type": "object", "properties": fields, "required": [*fields], "additionalProperties": False}
            )
        guidance = {**FLEXIBLE_SPACE, "lenient": not all(function.strict for function in functions)}
        return join_rules([f"start: %json {json.dumps({'anyOf': choices, 'x-guidance': guidance})}"])


class MistralToolFormat(BareJsonFormat):
    """The format of Mistral's tokenizers up to v7: a JSON list of calls."""

    parser = MistralParser

    def matches_template(self, template: str) -> bool:
        return _CALLS in template and _ARGS not in template

    def make_calls_rule(self, *, several: bool) -> str:
        marker = f'({self._quote_marker(_CALLS)} " "?)? ' if _CALLS in self._token_ids else ""
        return marker + self._make_list_rule(several=several)

    def make_content_rules(self, *, several: bool) -> list[str]:
        """Calls need their marker here, as the content may be a list too."""
        return [f'start: {self._quote_marker(_CALLS)} " "? {self._make_list_rule(several=several)} | content']

    def _make_list_rule(self, *, several: bool) -> str:
        return '"[" call (", " call)* "]"' if several else '"[" call "]"'


class MistralArgsToolFormat(ToolCallFormat):
    """The format of Mistral's tokenizers from v11 on: `[TOOL_CALLS]name[ARGS]{...}` for each call."""

    parser = MistralParser
    opening = _CALLS

    def matches_template(self, template: str) -> bool:
        return _CALLS in template and _ARGS in template

    def make_start_rules(self, *, required: bool, several: bool) -> list[str]:
        return self._make_marked_rules("call", required=required, several=several)

    def make_call_rule(self, name: str, arguments: str) -> str:
        return f"{quote_literal(name)} {self._quote_marker(_ARGS)} {arguments}"


def _is_call(value: object, names: Collection[str] | None = None) -> bool:
    if not isinstance(value, dict) or not isinstance(value.get("name"), str):
        return False
    return isinstance(_get_arguments(value), dict) and (names is None or value["name"] in names)


def _make_call(value: dict[str, Any]) -> dict[str, Any]:
    """Mistral's template requires ids of nine alphanumeric characters."""
    return make_tool_call(value["name"], _get_arguments(value), uuid.uuid4().hex[:9])


def _parse_marked(text: str) -> tuple[list[Any], str]:
    """The calls at the start of `text`, each after `[TOOL_CALLS]`, and the rest."""
    calls: list[Any] = []
    while head := _MISTRAL_HEAD.match(text):
        try:
            value, end = DECODER.raw_decode(text, head.end())
        except (ValueError, RecursionError):
            break
        value = {"name": head[1], "arguments": value} if head[1] else value
        values = value if isinstance(value, list) else [value]
        if not values or not all(map(_is_call, values)):
            break
        calls = calls + values
        text = text[end:]
    return calls, text


def _get_arguments(call: dict[str, Any]) -> Any:
    """Models confuse the two keys."""
    return call.get("parameters", call.get("arguments"))


def _parse_values(text: str) -> list[Any]:
    """Parse consecutive JSON values, flattening arrays; empty unless all of `text` is JSON."""
    values: list[Any] = []
    rest = text.strip(_SPACE)
    try:
        while rest:
            value, end = DECODER.raw_decode(rest)
            values += value if isinstance(value, list) else [value]
            rest = rest[end:].lstrip(_SPACE + ";")
    except (ValueError, RecursionError):
        return []
    return values
