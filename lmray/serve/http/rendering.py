"""Turns the deltas of a request into its HTTP body: one JSON object, or server-sent events."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing
from functools import cached_property
from typing import Any, Protocol

from lmray.inference.protocol.completion import CacheHits, Delta
from lmray.inference.protocol.failures import HttpError, to_http_error
from lmray.inference.protocol.formats import ApiFormat
from lmray.inference.protocol.json_text import format_json, iter_json_parts
from lmray.serve.http.disconnect import ClientDisconnectedError, MergedStreams
from lmray.serve.http.middleware import CLIENT_CLOSED
from lmray.serve.http.request_stats import RequestStats

IndexedDeltas = MergedStreams[Delta]
"""Deltas of all completions of one request, each with its completion's index."""
Event = Mapping[str, Any] | str
"""The data of a server-sent event. An object's `type`, if it has one, is the event's name."""
_LINE_END_ESCAPES = {ord(end): f"\\u{ord(end):04x}" for end in "\u0085\u2028\u2029"}
"""Escapes for characters that `str.splitlines` treats as line ends but server-sent events do not."""
_to_json = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":")).encode


class Renderer(Protocol):
    """Renders the body of one response in the format of its API, at once or as a stream of events."""

    def render(self, deltas: Sequence[Sequence[Delta]], stats: RequestStats) -> Mapping[str, Any]:
        """The non-streaming body, from the deltas of each completion."""
        ...

    def open(self, num_choices: int) -> Iterable[Event]:
        """The events that start a stream, before its first delta."""
        ...

    def push(self, index: int, delta: Delta) -> Iterable[Event]:
        """The events for one delta of completion `index`."""
        ...

    def close(self, stats: RequestStats) -> Iterable[Event]:
        """The events that end a complete stream."""
        ...

    def fail(self, failure: HttpError) -> Iterable[Event]:
        """The events that end a stream that broke off."""
        ...


class ChoicesRenderer:
    """Renders chat and text completions, whose bodies and chunks hold a list of `choices`."""

    def __init__(self, api: ApiFormat, cache_hits: CacheHits):
        self._api = api
        self._cache_hits = cache_hits
        self._head = {"id": api.id, "created": int(time.time()), "model": api.request.model}

        self._chunk_head: dict[str, Any] = {**self._head, "object": api.chunk_object}
        if api.request.include_usage:  # as in OpenAI's API, `usage` is then null in all chunks but the last
            self._chunk_head["usage"] = None

    @cached_property
    def _chunk_prefix(self) -> str:
        """Chunks differ only in their choice, so the rest is encoded once, not for every token."""
        return _to_json(self._chunk_head).removesuffix("}") + ',"choices":['

    def render(self, deltas: Sequence[Sequence[Delta]], stats: RequestStats) -> Mapping[str, Any]:
        choices = [self._api.make_choice(index, choice_deltas) for index, choice_deltas in enumerate(deltas)]
        usage = self._make_usage(stats)
        return {**self._head, "object": self._api.response_object, "choices": choices, "usage": usage}

    def open(self, num_choices: int) -> Iterator[Event]:
        for index in range(num_choices):
            for choice in self._api.make_opening_chunks(index):
                yield self._encode_chunk(choice)

    def push(self, index: int, delta: Delta) -> Iterator[Event]:
        return map(self._encode_chunk, self._api.make_chunks(index, delta))

    def close(self, stats: RequestStats) -> Iterator[Event]:
        if self._api.request.include_usage:
            yield {**self._chunk_head, "choices": [], "usage": self._make_usage(stats)}
        yield "[DONE]"

    def fail(self, failure: HttpError) -> Iterator[Event]:
        yield failure.body

    def _make_usage(self, stats: RequestStats) -> dict[str, Any]:
        return {
            "prompt_tokens": stats.num_prompt_tokens,
            "completion_tokens": stats.num_completion_tokens,
            "total_tokens": stats.num_tokens,
            "prompt_tokens_details": {"cached_tokens": self._cache_hits.count_tokens()},
        }

    def _encode_chunk(self, choice: Mapping[str, Any]) -> str:
        return f"{self._chunk_prefix}{_to_json(choice)}]}}"


async def render_body(
    renderer: Renderer, num_choices: int, deltas: IndexedDeltas, stats: RequestStats, *, is_slow: bool
) -> bytes:
    """Collects all deltas and returns the JSON body of a non-streaming response. With `is_slow`, as for a body with
    log-probabilities, it is built on a thread so that it does not block the event loop."""
    by_choice: list[list[Delta]] = [[] for _ in range(num_choices)]
    async with aclosing(deltas):
        async for index, delta in deltas:
            by_choice[index].append(delta)

    def serialize_in_parts() -> bytes:
        return "".join(iter_json_parts(renderer.render(by_choice, stats))).encode()

    if is_slow:
        return await asyncio.to_thread(serialize_in_parts)
    return format_json(renderer.render(by_choice, stats)).encode()


async def stream_events(
    renderer: Renderer, num_choices: int, deltas: IndexedDeltas, stats: RequestStats, *, first: tuple[int, Delta]
) -> AsyncIterator[str]:
    """Server-sent events of all completions. Those that are ready together are one string, because each string is a
    message to the proxy. An error is sent as an event, because the status is already sent."""
    pending = [_encode_event(event) for event in renderer.open(num_choices)]
    try:
        async with aclosing(deltas):
            item: tuple[int, Delta] | None = first
            while item is not None:
                index, delta = item
                pending.extend(map(_encode_event, renderer.push(index, delta)))
                if pending and not deltas.is_ready:
                    yield "".join(pending)
                    pending.clear()
                item = await anext(deltas, None)
        final_events = renderer.close(stats)
    except ClientDisconnectedError:
        stats.status = CLIENT_CLOSED
        return
    except Exception as error:
        failure = to_http_error(error)
        stats.status = failure.status  # for the metrics and the log; the client has got 200
        final_events = renderer.fail(failure)

    pending.extend(map(_encode_event, final_events))
    yield "".join(pending)


def _encode_event(event: Event) -> str:
    """The text of `event` in the wire format of server-sent events."""
    if isinstance(event, str):
        text = f"data: {event}\n\n"
    else:
        name = f"event: {event['type']}\n" if "type" in event else ""
        text = f"{name}data: {_to_json(event)}\n\n"

    if text.isascii():  # none of the escaped characters is ASCII, so the text need not be scanned
        return text
    return text.translate(_LINE_END_ESCAPES)
