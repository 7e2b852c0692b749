"""The supported tool call formats, and their detection from a chat template."""

from __future__ import annotations

from lmray.serve.protocol.tools import ToolCallFormat, ToolCalls
from lmray.serve.protocol.tools_bare import LlamaToolFormat, MistralToolFormat
from lmray.serve.protocol.tools_tagged import HermesToolFormat

TAGGED = HermesToolFormat()
TOOL_FORMATS: tuple[ToolCallFormat, ...] = (TAGGED, LlamaToolFormat(), MistralToolFormat())


def detect_tool_format(template: object) -> ToolCallFormat | None:
    """The tool call format of a chat template; None if it has none or an unknown one."""
    if not isinstance(template, str):
        return None
    return next((form for form in TOOL_FORMATS if form.matches_template(template)), None)


def parse_tool_calls(completion: str) -> tuple[str, ToolCalls]:
    """Split a finished completion into text and tool calls, in any format."""
    for form in TOOL_FORMATS:
        parser = form.parser()
        text, calls = parser.push(completion)
        rest, more = parser.finish()
        if calls + more:
            return text + rest, calls + more
    return completion, ()
