"""Base classes of tool call formats: a streaming parser and a grammar for each."""

from __future__ import annotations

import json
import re
import uuid
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, ClassVar

from lmray.data.reasoning import MARKER_TOKENS
from lmray.inference.engines._native.grammar import FLEXIBLE_SPACE
from lmray.inference.protocol.messages import Function

ToolCalls = tuple[dict[str, Any], ...]
"""Tool calls in OpenAI's format."""


class ToolCallParser(ABC):
    """Extracts tool calls from one streamed completion, however it is chunked. Everything else stays text."""

    markers: Collection[str] = ()
    """Tokens that must reach the parser even if they are special."""

    def __init__(self, names: Collection[str] | None = None, max_calls: int | None = None) -> None:
        """`names` are the known functions, which some formats need; a mapping also gives their parameters' schemas.
        Parsing stops after `max_calls` calls."""
        self.num_calls = 0
        self._names = names
        self._max_calls = max_calls

    @abstractmethod
    def push(self, piece: str) -> tuple[str, ToolCalls]:
        """Return text and complete calls, holding back what may still become a call."""
        raise NotImplementedError

    @abstractmethod
    def finish(self) -> tuple[str, ToolCalls]:
        """Flush what was held back, at the end of the completion."""
        raise NotImplementedError

    def abort(self) -> tuple[str, ToolCalls]:
        """`finish` for a completion that was cut off."""
        return self.finish()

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
    opening: ClassVar[str] = ""
    """The marker that starts a call after free text."""

    def __init__(self, token_ids: Mapping[str, int] | None = None) -> None:
        """`token_ids`: the model's added tokens, which a grammar must name by id."""
        self._token_ids = token_ids or {}

    def make_parser(self, functions: Sequence[Function], max_calls: int | None = None) -> ToolCallParser:
        """A parser for one completion that may call `functions`."""
        return self.parser({function.name: function.parameters for function in functions}, max_calls)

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
        return join_rules([*self.make_start_rules(required=required, several=several), *self._make_calls(functions)])

    def make_grammar_with_content(
        self, functions: Sequence[Function], schema: Mapping[str, Any], *, several: bool
    ) -> str:
        """A grammar for calls as in `make_grammar`, or else for JSON that matches `schema`."""
        content = json.dumps({**schema, "x-guidance": FLEXIBLE_SPACE})
        rules = self.make_content_rules(several=several)
        return join_rules([*rules, f"content: %json {content}", *self._make_calls(functions)])

    def make_content_rules(self, *, several: bool) -> list[str]:
        """Top-level rules for either calls or the rule `content`."""
        start, *rules = self.make_start_rules(required=True, several=several)
        return [f"{start} | content", *rules]

    def _make_calls(self, functions: Sequence[Function]) -> list[str]:
        """The rule `call`, and one for each function."""
        rules = [f"call: {' | '.join(f'call_{index}' for index in range(len(functions)))}"]
        for index, function in enumerate(functions):
            guidance = {**FLEXIBLE_SPACE, "lenient": not function.strict}
            schema = {"type": "object", **function.parameters, "x-guidance": guidance}
            rules.append(f"call_{index}: {self.make_call_rule(function.name, f'%json {json.dumps(schema)}')}")
        return rules

    def allows_reasoning(self, *, required: bool) -> bool:
        """Whether the grammar lets the model write its reasoning markers before a call."""
        if required or not self.opening:
            return False
        # Without a token that opens a call, any plain text may come before it, and so may markers that are no tokens.
        return self.opening in self._token_ids or MARKER_TOKENS.isdisjoint(self._token_ids)

    def make_call_rule(self, name: str, arguments: str) -> str:
        """Grammar expression for a call of `name`, around the expression for its JSON `arguments`."""
        prefix = f'{{"name": {json.dumps(name, ensure_ascii=False)}, "{self.arguments_key}": '
        return f'{quote_literal(prefix)} {arguments} "}}"'

    def _quote_marker(self, marker: str) -> str:
        """`marker` in a grammar: its token if it has one, because a literal never matches a special token."""
        return f"<[{self._token_ids[marker]}]>" if marker in self._token_ids else quote_literal(marker)

    def _make_marked_rules(self, rest: str, *, required: bool, several: bool, gap: str = "") -> list[str]:
        """Top-level rules for calls that consist of `opening` and the expression `rest`, with `gap` between them."""
        opening = self._quote_marker(self.opening)
        if required:
            return [f"start: one{f' ({gap} one)*' if several else ''}", f"one: {opening} {rest}"]
        if self.opening not in self._token_ids:  # free text up to the first marker
            start = f"start: one{'*' if several else '?'} TEXT"
            return [start, f"one: opening {rest}", f"opening[lazy]: TEXT {opening}", r"TEXT: /(.|\n)*/"]
        reasoning = " | ".join(map(self._quote_marker, sorted(MARKER_TOKENS & self._token_ids.keys())))
        return [
            f"start: text (one TEXT?){'*' if several else '?'}",
            f"text: TEXT? (({reasoning}) TEXT?)*" if reasoning else "text: TEXT?",
            f"one: {opening} {rest}",
            rf"TEXT: /(.|\n)+/ & ~/(.|\n)*{re.escape(self.opening)}(.|\n)*/",
        ]


def join_rules(rules: Sequence[str]) -> str:
    """The serialized `llguidance` grammar of `rules` in Lark."""
    return json.dumps({"grammars": [{"lark_grammar": "\n".join(["%llguidance {}", *rules])}]}, ensure_ascii=False)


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
