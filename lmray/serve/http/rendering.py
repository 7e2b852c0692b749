"""Turns the deltas of a request into its HTTP body: one JSON object, or server-sent events."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing
from typing import Any, Protocol

from lmray.serve.http.disconnect import ClientDisconnectedError, MergedStreams
from lmray.serve.http.middleware import CLIENT_CLOSED
from lmray.serve.http.request_stats import RequestStats
from lmray.serve.protocol.completion import Delta
from lmray.serve.protocol.failures import HttpError, to_http_error
from lmray.serve.protocol.formats import ApiFormat
from lmray.serve.protocol.json_text import iter_json_parts

IndexedDeltas = MergedStreams[Delta]
"""Deltas of all completions of one request, each with its completion's index."""
Event = Mapping[str, Any] | str
"""The data of a server-sent event. An object's `type`, if it has one, is the event's name."""
_LINE_END_ESCAPES = {ord(end): f"\\u{ord(end):04x}" for end in "\u0085\u2028\u2029"}
"""Escapes for characters that `str.splitlines` treats as line ends but server-sent events do not."""
_to_json = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":")).encode


class Renderer(Protocol):
    """The body of one response, in the format of its API."""

    def render(self, deltas: Sequence[Sequence[Delta]], stats: RequestStats) -> Mapping[str, Any]:
        """The non-streaming body, from the deltas of each completion."""
        ...

    def open(self, num_choices: int) -> Iterable[Event]: ...

    def push(self, index: int, delta: Delta) -> Iterable[Event]: ...

    def close(self, stats: RequestStats) -> Iterable[Event]: ...

    def fail(self, failure: HttpError) -> Iterable[Event]:
        """The end of a stream that broke off."""
        ...


class ChoicesRenderer:
    """Chat and text completions."""

    def __init__(self, api: ApiFormat):
        self._api = api
        self._head = {"id": api.id, "created": int(time.time()), "model": api.request.model}
        self._frame = {**self._head, "object": api.chunk_object} | (
            {"usage": None} if api.request.include_usage else {}
        )
        self._prefix = _to_json(self._frame).removesuffix("}") + ',"choices":['

    def render(self, deltas: Sequence[Sequence[Delta]], stats: RequestStats) -> Mapping[str, Any]:
        choices = [self._api.make_choice(index, own) for index, own in enumerate(deltas)]
        return {**self._head, "object": self._api.response_object, "choices": choices, "usage": _make_usage(stats)}

    def open(self, num_choices: int) -> Iterator[Event]:
        choices = (choice for index in range(num_choices) for choice in self._api.make_opening_chunks(index))
        return map(self._encode_chunk, choices)

    def push(self, index: int, delta: Delta) -> Iterator[Event]:
        return map(self._encode_chunk, self._api.make_chunks(index, delta))

    def close(self, stats: RequestStats) -> Iterator[Event]:
        if self._api.request.include_usage:
            yield {**self._frame, "choices": [], "usage": _make_usage(stats)}
        yield "[DONE]"

    def fail(self, failure: HttpError) -> Iterator[Event]:
        yield failure.body

    def _encode_chunk(self, choice: Mapping[str, Any]) -> str:
        return f"{self._prefix}{_to_json(choice)}]}}"


async def render_body(
    renderer: Renderer, num_choices: int, deltas: IndexedDeltas, stats: RequestStats, *, is_slow: bool
) -> bytes:
    """The JSON body of a non-streaming response. `is_slow`: log-probabilities make it so; it is built on a thread."""
    by_choice: list[list[Delta]] = [[] for _ in range(num_choices)]
    async with aclosing(deltas):
        async for index, delta in deltas:
            by_choice[index].append(delta)

    def serialize() -> bytes:
        return "".join(iter_json_parts(renderer.render(by_choice, stats))).encode()

    return await asyncio.to_thread(serialize) if is_slow else serialize()


async def stream_events(
    renderer: Renderer, num_choices: int, deltas: IndexedDeltas, stats: RequestStats, *, first: tuple[int, Delta]
) -> AsyncIterator[str]:
    """Server-sent events of all completions. Those that are ready together are one string, because each string is a
    message to the proxy. An error is sent as an event, because the status is already sent."""
    ready = [*map(_encode_event, renderer.open(num_choices))]
    try:
        async with aclosing(deltas):
            item: tuple[int, Delta] | None = first
            while item is not None:
                ready += map(_encode_event, renderer.push(*item))
                if ready and not deltas.is_ready:
                    yield "".join(ready)
                    ready.clear()
                item = await anext(deltas, None)
        last = renderer.close(stats)
    except ClientDisconnectedError:
        stats.status = CLIENT_CLOSED
        return
    except Exception as error:
        failure = to_http_error(error)
        stats.status = failure.status
        last = renderer.fail(failure)
    yield "".join([*ready, *map(_encode_event, last)])


def _make_usage(stats: RequestStats) -> dict[str, int]:
    return {
        "prompt_tokens": stats.num_prompt_tokens,
        "completion_tokens": stats.num_completion_tokens,
        "total_tokens": stats.num_tokens,
    }


def _encode_event(event: Event) -> str:
    if isinstance(event, str):
        text = f"data: {event}\n\n"
    else:
        name = f"event: {event['type']}\n" if "type" in event else ""
        text = f"{name}data: {_to_json(event)}\n\n"
    return text if text.isascii() else text.translate(_LINE_END_ESCAPES)
