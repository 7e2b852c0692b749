"""Base classes of tool call formats: a streaming parser and a grammar for each."""

from __future__ import annotations

import json
import uuid
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Sequence
from typing import Any, ClassVar

from lmray.engines._native.grammar import FLEXIBLE_SPACE
from lmray.serve.protocol.messages import Function

ToolCalls = tuple[dict[str, Any], ...]
"""Tool calls in OpenAI's format."""


class ToolCallParser(ABC):
    """Extracts tool calls from one streamed completion, however it is chunked. Everything else stays text."""

    def __init__(self, names: Collection[str] | None = None, max_calls: int | None = None) -> None:
        """`names` are the known functions, which some formats need. Parsing stops after `max_calls` calls."""
        self.num_calls, self._names, self._max_calls = 0, names, max_calls

    @abstractmethod
    def push(self, piece: str) -> tuple[str, ToolCalls]:
        """Return text and complete calls, holding back what may still become a call."""
        raise NotImplementedError

    @abstractmethod
    def finish(self) -> tuple[str, ToolCalls]:
        """Flush what was held back, at the end of the completion."""
        raise NotImplementedError

    @property
    def done(self) -> bool:
        """Whether `max_calls` is reached."""
        return self.num_calls == self._max_calls

    def _accept(self, calls: Iterable[dict[str, Any]]) -> ToolCalls:
        """Count and return `calls`, truncated to `max_calls`."""
        remaining = None if self._max_calls is None else self._max_calls - self.num_calls
        accepted = tuple(calls)[:remaining]
        self.num_calls += len(accepted)
        return accepted


class ToolCallFormat(ABC):
    """A tool call format."""

    parser: ClassVar[type[ToolCallParser]]
    arguments_key: ClassVar[str] = "arguments"
    """The JSON key of a call's arguments."""

    @abstractmethod
    def matches_template(self, template: str) -> bool:
        """Whether a chat template uses this format."""
        raise NotImplementedError

    @abstractmethod
    def make_start_rules(self, *, required: bool, several: bool) -> list[str]:
        """Top-level rules around the rule `call`: calls if `required`, else text or calls; one unless `several`."""
        raise NotImplementedError

    def make_grammar(self, functions: Sequence[Function], *, required: bool, several: bool) -> str:
        """An `llguidance` grammar for calls of `functions` whose arguments match their parameters (as far as possible,
        for functions that are not strict)."""
        rules = ["%llguidance {}", *self.make_start_rules(required=required, several=several)]
        rules += [f"call: {' | '.join(f'call_{index}' for index in range(len(functions)))}"]
        for index, function in enumerate(functions):
            prefix = f'{{"name": {json.dumps(function.name, ensure_ascii=False)}, "{self.arguments_key}": '
            guidance = {**FLEXIBLE_SPACE, "lenient": not function.strict}
            schema = {"type": "object", **function.parameters, "x-guidance": guidance}
            rules.append(f'call_{index}: {quote_literal(prefix)} %json {json.dumps(schema)} "}}"')
        return json.dumps({"grammars": [{"lark_grammar": "\n".join(rules)}]}, ensure_ascii=False)


def quote_literal(text: str) -> str:
    """`text` as a grammar literal."""
    return json.dumps(text, ensure_ascii=False)


def make_tool_call(name: str, arguments: dict[str, Any], call_id: str | None = None) -> dict[str, Any]:
    """A tool call in OpenAI's format."""
    function = {"name": name, "arguments": json.dumps(arguments, ensure_ascii=False)}
    return {"id": call_id or f"call_{uuid.uuid4().hex[:24]}", "type": "function", "function": function}


def _reject_constant(name: str) -> None:
    raise ValueError(f"{name} is not a number")


DECODER = json.JSONDecoder(parse_constant=_reject_constant)
"""Decoder for model output. Raises ValueError for invalid JSON and RecursionError for excessive nesting."""
