"""Builds the output items of a response from its deltas, and the events that stream them.

A non-streaming body is what the last event holds, so the two cannot differ.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, count
from typing import Any, Literal, Protocol

from lmray.inference.protocol.completion import CacheHits, Delta
from lmray.inference.protocol.failures import HttpError
from lmray.inference.protocol.tokens import chat_logprobs
from lmray.serve.responses.translation import ResponsesFormat

Json = dict[str, Any]
_INCOMPLETE = {"length": "max_output_tokens", "content_filter": "content_filter"}
"""Finish reason -> reason of an incomplete response."""
_ECHOED = {"model", "instructions", "max_output_tokens", "tools", "tool_choice"}
_ECHOED |= {"parallel_tool_calls", "text", "reasoning", "top_logprobs", "metadata"}


class TokenCounts(Protocol):
    num_prompt_tokens: int
    num_completion_tokens: int


@dataclass
class _OpenItem:
    """A message or reasoning item that still grows."""

    kind: Literal["output_text", "reasoning_text"]
    id: str
    texts: list[str] = field(default_factory=list)
    logprobs: list[Json] = field(default_factory=list)

    def make_part(self) -> Json:
        extra = {"annotations": [], "logprobs": [*self.logprobs]} if self.kind == "output_text" else {}
        return {"type": self.kind, "text": "".join(self.texts), **extra}

    def make_item(self, status: str, content: list[Json]) -> Json:
        is_text = self.kind == "output_text"
        head = {"type": "message", "role": "assistant"} if is_text else {"type": "reasoning", "summary": []}
        return {"id": self.id, **head, "status": status, "content": content}


class ResponseRenderer:
    """Implements `lmray.serve.http.rendering.Renderer` for one completion."""

    def __init__(self, api: ResponsesFormat, cache_hits: CacheHits):
        self._api = api
        self._cache_hits = cache_hits
        self._numbers = count()
        echoed = api.translation.request.model_dump(mode="json", include=_ECHOED, by_alias=True, exclude_none=True)
        # From the chat request, which has the model's defaults.
        echoed["temperature"] = api.request.temperature
        echoed["top_p"] = api.request.top_p
        if api.request.max_tokens is not None and api.request.max_tokens > 0:
            echoed.setdefault("max_output_tokens", api.request.max_tokens)
        self._head = {"id": api.id, "object": "response", "created_at": int(time.time()), "store": False, **echoed}
        self._output: list[Json] = []
        self._open: _OpenItem | None = None
        self._blank = ""
        """Whitespace, held back until text follows: between calls it is no message."""
        self._logprobs = list[Json]()
        """The log-probabilities of that whitespace."""
        self._num_tokens = self._num_reasoning_tokens = 0
        self._incomplete: str | None = None

    def render(self, deltas: Sequence[Sequence[Delta]], stats: TokenCounts) -> Mapping[str, Any]:
        *_, last = chain(*(self.push(0, delta) for delta in deltas[0]), self.close(stats))
        return last["response"]

    def open(self, num_choices: int) -> Iterator[Json]:
        for name in ("created", "in_progress"):
            yield self._make_event(name, response=self._make_response("in_progress"))

    def push(self, index: int, delta: Delta) -> Iterator[Json]:
        self._num_tokens += delta.num_tokens
        self._incomplete = _INCOMPLETE.get(delta.finish_reason or "")
        if delta.reasoning:
            self._num_reasoning_tokens = self._num_tokens
            yield from self._add_text("reasoning_text", delta.reasoning)
        elif delta.logprobs:
            self._logprobs += chat_logprobs(self._api.tokenizer, delta.logprobs)["content"]
        self._blank += delta.text
        if delta.text and (delta.text.strip() or (self._open and self._open.kind == "output_text")):
            yield from self._flush_text()
        for call in delta.calls:
            yield from self._add_call(call)

    def close(self, stats: TokenCounts) -> Iterator[Json]:
        status = "incomplete" if self._incomplete else "completed"
        if self._open is None and not self._output:
            yield from self._flush_text()
        if self._open is not None:
            self._open.logprobs += self._logprobs
        yield from self._close_item(status)
        usage = {
            "input_tokens": stats.num_prompt_tokens,
            "input_tokens_details": {"cached_tokens": self._cache_hits.count_tokens(), "cache_write_tokens": 0},
            "output_tokens": stats.num_completion_tokens,
            "output_tokens_details": {"reasoning_tokens": min(self._num_reasoning_tokens, stats.num_completion_tokens)},
            "total_tokens": stats.num_prompt_tokens + stats.num_completion_tokens,
        }
        details = self._incomplete and {"reason": self._incomplete}
        yield self._make_event(status, response=self._make_response(status, usage=usage, incomplete_details=details))

    def fail(self, failure: HttpError) -> Iterator[Json]:
        yield from self._close_item("incomplete")
        code = "rate_limit_exceeded" if failure.status == 429 else "server_error"
        error = {"code": code, "message": failure.body["error"]["message"]}
        yield self._make_event("failed", response=self._make_response("failed", error=error))

    def _flush_text(self) -> Iterator[Json]:
        text = self._blank
        logprobs = self._logprobs
        self._blank = ""
        self._logprobs = []
        yield from self._add_text("output_text", text, logprobs)

    def _add_text(
        self, kind: Literal["output_text", "reasoning_text"], text: str, logprobs: Sequence[Json] = ()
    ) -> Iterator[Json]:
        if self._open is None or self._open.kind != kind:
            yield from self._close_item("completed")
            self._open = _OpenItem(kind, _make_id("msg" if kind == "output_text" else "rs"))
            yield self._make_item_event("output_item.added", item=self._open.make_item("in_progress", []))
            yield self._make_part_event(self._open, "content_part.added", part=self._open.make_part())
        self._open.texts.append(text)
        self._open.logprobs += logprobs
        extra = {"logprobs": [*logprobs]} if kind == "output_text" else {}
        yield self._make_part_event(self._open, f"{kind}.delta", delta=text, **extra)

    def _close_item(self, status: str) -> Iterator[Json]:
        if (item := self._open) is None:
            return
        part = item.make_part()
        self._open = None
        final = {name: part[name] for name in ("text", "logprobs") if name in part}
        yield self._make_part_event(item, f"{item.kind}.done", **final)
        yield self._make_part_event(item, "content_part.done", part=part)
        yield from self._finish_item(item.make_item(status, [part]))

    def _add_call(self, call: Json) -> Iterator[Json]:
        yield from self._close_item("completed")
        self._blank = ""
        self._logprobs = []
        item = {"id": _make_id("fc"), "type": "function_call", "call_id": call["id"], **call["function"]}
        yield self._make_item_event("output_item.added", item=item | {"arguments": "", "status": "in_progress"})
        yield self._make_item_event("function_call_arguments.delta", item_id=item["id"], delta=item["arguments"])
        yield self._make_item_event("function_call_arguments.done", item_id=item["id"], **call["function"])
        yield from self._finish_item(item | {"status": "completed"})

    def _finish_item(self, item: Json) -> Iterator[Json]:
        yield self._make_item_event("output_item.done", item=item)
        self._output.append(item)

    def _make_response(self, status: str, **fields: object) -> Json:
        empty = {"error": None, "incomplete_details": None, "usage": None}
        return {**self._head, "status": status, "output": [*self._output], **empty, **fields}

    def _make_part_event(self, item: _OpenItem, kind: str, /, **fields: object) -> Json:
        return self._make_item_event(kind, item_id=item.id, content_index=0, **fields)

    def _make_item_event(self, kind: str, /, **fields: object) -> Json:
        return self._make_event(kind, output_index=len(self._output), **fields)

    def _make_event(self, kind: str, /, **fields: object) -> Json:
        return {"type": f"response.{kind}", "sequence_number": next(self._numbers), **fields}


def _make_id(prefix: str) -> str:
    return f"{prefix}_{uuid.uuid4().hex}"
