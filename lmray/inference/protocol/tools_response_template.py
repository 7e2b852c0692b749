"""Tool calls as a tokenizer's `response_template` describes them, parsed by the streaming parser of `transformers`.

Where reasoning markers split a model's responses, only the template's field `tool_calls` is used. Where the template
does, `lmray.inference.output.response_template.ResponseStream` has parsed the calls already.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any

from lmray.inference.protocol.json_text import parse_strict_json
from lmray.inference.protocol.messages import Function
from lmray.inference.protocol.tools import ToolCallParser, ToolCalls, make_tool_call
from lmray.inference.protocol.tools_tagged import HermesToolFormat
from lmray.models.transformers_internals import ResponseParser

_FIELD = "tool_calls"
_PARSE_ERRORS = (ValueError, KeyError, TypeError, SyntaxError, RecursionError)
Events = list[dict[str, Any]]


class ResponseTemplateParser(ToolCallParser):
    """What the template cannot parse stays text. `markers` that occur outside calls are dropped."""

    def __init__(self, start: Callable[[], ResponseParser], markers: Collection[str], max_calls: int | None) -> None:
        super().__init__(None, max_calls)
        self.markers = markers
        self._start = start
        self._parser = start()
        self._is_in_call = False
        self._body = ""
        self._pending = ""
        """The text that has been returned neither as text nor as a call."""

    def push(self, piece: str) -> tuple[str, ToolCalls]:
        self._pending += piece
        return self._read(lambda: self._parser.feed(piece))

    def finish(self) -> tuple[str, ToolCalls]:
        return ("", ()) if self.done else self._read(lambda: self._parser.finalize()[1])

    def abort(self) -> tuple[str, ToolCalls]:
        """The template might take an unfinished call for one with fewer arguments."""
        return (self._pending, ()) if self._is_in_call else self.finish()

    def _read(self, advance: Callable[[], Events]) -> tuple[str, ToolCalls]:
        text = ""
        calls = ()
        try:
            for event in advance():
                if event["field"] == _FIELD:
                    calls += self._read_call_event(event)
                elif event["type"] == "region_chunk" and not self.done:
                    text += event["text"]
                    self._pending = self._pending.partition(event["text"])[2]
        except _PARSE_ERRORS:
            unparsed = self._pending
            self._pending = ""
            self._is_in_call = False
            self._parser = self._start()
            return text + unparsed, calls
        for marker in self.markers:
            text = text.replace(marker, "")
        return ("" if self.num_calls and not text.strip() else text), calls

    def _read_call_event(self, event: dict[str, Any]) -> ToolCalls:
        self._is_in_call = event["type"] != "region_close"
        if self._is_in_call:
            self._body = self._body + event["text"] if event["type"] == "region_chunk" else ""
            return ()
        calls = [
            _make_call(call) for call in (event["value"] if isinstance(event["value"], list) else [event["value"]])
        ]
        self._pending = self._pending.partition(self._body)[2] if self._body else self._pending
        return self._accept(calls)


class ResponseTemplateToolFormat(HermesToolFormat):
    """Has no grammar of its own: constrained calls are written and parsed in the Hermes format."""

    def __init__(self, response_template: Mapping[str, Any], markers: Collection[str]) -> None:
        """`markers`: the special tokens that the chat template writes for a call."""
        super().__init__()
        fields = {_FIELD: response_template["fields"][_FIELD], "content": {"content": "text"}}
        self._template = {**response_template, "fields": fields}
        self._markers = markers

    def make_parser(self, functions: Sequence[Function], max_calls: int | None = None) -> ToolCallParser:
        tools: Any = [{"name": function.name, "parameters": function.parameters} for function in functions]
        start = partial(ResponseParser, self._template, prefix="", tools=tools)
        return ResponseTemplateParser(start, self._markers, max_calls)


class ConvertedToolFormat(HermesToolFormat):
    """Calls that a `ResponseStream` passes on in the Hermes format. The model does not write them so: no grammar."""


def _make_call(call: Any) -> dict[str, Any]:
    """Raises one of `_PARSE_ERRORS` for anything but a call."""
    name = call["function"]["name"]
    arguments = call["function"]["arguments"]
    arguments = parse_strict_json(arguments if isinstance(arguments, str) else json.dumps(arguments))
    if not isinstance(name, str) or not isinstance(arguments, dict):
        raise TypeError("a call needs a name and an object of arguments")
    return make_tool_call(name, arguments)
