"""Tool calls as bare JSON: Llama's `{"name", "parameters"}` and Mistral's `[{"name", "arguments"}]`.

Their markers, `<|python_tag|>` and `[TOOL_CALLS]`, are special tokens that do not appear in the text, and small models
omit them. So a completion that starts like JSON is held back until it ends, and is parsed as calls if it consists
entirely of calls of known functions.
"""

from __future__ import annotations

import uuid
from abc import abstractmethod
from collections.abc import Collection
from typing import Any

from lmray.serve.protocol.tools import DECODER, ToolCallFormat, ToolCallParser, ToolCalls, make_tool_call

_SPACE = " \t\r\n"
_TEXT = r"TEXT: /[^\s{\[](.|\n)*/"
"""Grammar rule for text that the parser does not hold back."""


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
        text, self._buffer = self._buffer, ""
        return text, ()

    def finish(self) -> tuple[str, ToolCalls]:
        buffered, self._buffer = self._buffer, ""
        values = _parse_values(buffered)
        if not values or not all(map(self._is_call, values)):
            return buffered, ()
        # Mistral's template requires ids of nine alphanumeric characters
        calls = (make_tool_call(call["name"], _get_arguments(call), uuid.uuid4().hex[:9]) for call in values)
        return "", self._accept(calls)

    def _is_call(self, value: Any) -> bool:
        if not isinstance(value, dict) or not isinstance(value.get("name"), str):
            return False
        return isinstance(_get_arguments(value), dict) and (self._names is None or value["name"] in self._names)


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


class MistralToolFormat(BareJsonFormat):
    """The format of Mistral's v3 tokenizer. Later versions separate names from arguments, which is not supported."""

    def matches_template(self, template: str) -> bool:
        return "[TOOL_CALLS]" in template and "[ARGS]" not in template

    def make_calls_rule(self, *, several: bool) -> str:
        return '"[" call (", " call)* "]"' if several else '"[" call "]"'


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
