"""Tool calls between tags: `<tool_call>{"name", "arguments"}</tool_call>`.

NousResearch's Hermes format, used by Qwen's and SmolLM's templates. The tags enclose one call or an array of calls.
"""

from __future__ import annotations

from collections.abc import Collection

from lmray.data.reasoning import count_partial_match
from lmray.inference.protocol.tools import DECODER, ToolCallFormat, ToolCallParser, ToolCalls, make_tool_call

OPEN = "<tool_call>"
CLOSE = "</tool_call>"
# These mark templates that write something other than JSON between the same tags.
XML_MARKER = "<function="
GLM_MARKER = "<arg_key>"


class HermesParser(ToolCallParser):
    """Parses tool calls anywhere in the text. Tagged content that is not a call stays text."""

    tags = (OPEN, CLOSE)
    markers = tags

    def __init__(self, names: Collection[str] | None = None, max_calls: int | None = None) -> None:
        super().__init__(names, max_calls)
        self._buffer = ""
        self._after_call = False
        """Whether a call just ended, so that following whitespace is dropped."""

    def push(self, piece: str) -> tuple[str, ToolCalls]:
        rest = self._buffer + piece
        text = ""
        parsed = ()
        if self._after_call:
            rest = rest.lstrip()
            self._after_call = not rest
        while True:
            before, opened, after = rest.partition(self.tags[0])
            content, closed, tail = after.partition(self.tags[1])
            if not closed:
                break
            calls = self._accept(self._parse(content))
            text += before if calls else before + opened + content + closed
            parsed += calls
            rest = tail.lstrip() if calls else tail
            self._after_call = bool(calls) and not rest
            if self.done:
                self._buffer = ""
                return text, parsed
        num_held = len(opened + after) if opened else count_partial_match(rest, self.tags[:1])
        self._buffer = rest[len(rest) - num_held :]
        return text + rest[: len(rest) - num_held], parsed

    def finish(self) -> tuple[str, ToolCalls]:
        buffered = self._buffer
        self._buffer = ""
        return buffered, ()

    def _parse(self, content: str) -> ToolCalls:
        """The calls between one pair of tags; empty if it is anything else."""
        return _parse_calls(content)


class HermesToolFormat(ToolCallFormat):
    parser = HermesParser
    opening = OPEN

    def matches_template(self, template: str) -> bool:
        return OPEN in template and CLOSE in template and XML_MARKER not in template and GLM_MARKER not in template

    def make_start_rules(self, *, required: bool, several: bool) -> list[str]:
        rest = rf'"\n" call "\n" {self._quote_marker(CLOSE)}'
        return self._make_marked_rules(rest, required=required, several=several, gap=r'"\n"')


def _parse_calls(content: str) -> ToolCalls:
    """The calls in `content`; empty if it is anything else."""
    try:
        value = DECODER.decode(content.strip())
    except (ValueError, RecursionError):
        return ()
    values = value if isinstance(value, list) else [value]
    if not all(map(_is_call, values)):
        return ()
    return tuple(make_tool_call(call["name"], call["arguments"]) for call in values)


def _is_call(value: object) -> bool:
    return isinstance(value, dict) and isinstance(value.get("name"), str) and isinstance(value.get("arguments"), dict)
