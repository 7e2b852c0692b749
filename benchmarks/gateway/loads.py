"""The loads of the part `stream`, and a client that sends them and checks every response."""

from __future__ import annotations

import asyncio
import base64
import json
import math
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any, Literal

import aiohttp

from lmray.testing.paced_vllm import Pace

CHAT_MODEL = "chat"
EMBEDDER = "embedder"
TEXT = " the boat and a net in his hand on our way to sea"
"""13 tokens. Prompts and completions repeat it."""
SHORT_REPEATS = 14
DECISION_REPEATS = 4
LONG_REPEATS = 400
NUM_TOOLS = 8
CHOICES = ("billing", "network", "hardware", "software", "account", "shipping", "refund", "other")
NUM_REPLY_TOKENS = 8
"""Of a completion that is not streamed."""
ARRIVAL_SHARE = 0.2
"""Streams start one after another, within this share of a stream's duration."""
MAX_REFUSALS = 30
"""Of one request, after which the benchmark fails."""


@dataclass(frozen=True)
class Load:
    name: str
    kind: Literal["stream", "chat", "decision", "agent", "embedding"]
    num_clients: int
    """Each sends one stream, or other requests one after another."""

    @property
    def unit(self) -> str:
        return "token" if self.kind == "stream" else "request"

    @property
    def path(self) -> str:
        return {"embedding": "/v1/embeddings", "decision": "/v1/decisions"}.get(self.kind, "/v1/chat/completions")


LOADS = (
    Load("4 streams", "stream", 4),
    Load("16 streams", "stream", 16),
    Load("64 streams", "stream", 64),
    Load("short chats", "chat", 16),
    Load("decisions", "decision", 4),
    Load("long prompts with tools", "agent", 4),
    Load("one-text embeddings", "embedding", 16),
)


@dataclass
class Tally:
    """What the clients of one load received. Tokens are counted from `usage`, since a chunk may hold several."""

    num_prompt_tokens: int = 0
    num_tokens: int = 0
    num_refused: int = 0
    ttfts_s: list[float] = field(default_factory=list)
    """Of each request, from its first attempt. Without streaming, until the response."""

    @property
    def num_requests(self) -> int:
        return len(self.ttfts_s)


class IncompleteResponseError(Exception):
    pass


def make_body(load: Load, number: int, *, num_stream_tokens: int) -> dict[str, Any]:
    """The body of a request. `number` makes it a conversation of its own."""
    if load.kind == "embedding":
        return {"model": EMBEDDER, "input": [f"{number}{TEXT}"], "encoding_format": "base64"}
    if load.kind == "decision":
        question = {"type": "choice", "instructions": "Which team?", "choices": [{"value": one} for one in CHOICES]}
        return {"model": CHAT_MODEL, "input": f"{number}{TEXT * DECISION_REPEATS}", "questions": [question]}

    messages = [{"role": "user", "content": f"{number}{TEXT * SHORT_REPEATS}"}]
    body = {"model": CHAT_MODEL, "messages": messages, "max_tokens": NUM_REPLY_TOKENS}
    if load.kind == "stream":
        body["max_tokens"] = num_stream_tokens
        body["stream"] = True
        body["stream_options"] = {"include_usage": True}
    elif load.kind == "agent":
        body["tools"] = [_make_tool(f"search_{index}") for index in range(NUM_TOOLS)]
        body["messages"] = messages + _make_parallel_calls()
    return body


def _make_tool(name: str) -> dict[str, Any]:
    parameters = {"type": "object", "properties": {"query": {"type": "string"}}, "required": ["query"]}
    return {"type": "function", "function": {"name": name, "description": TEXT, "parameters": parameters}}


def _make_parallel_calls() -> list[dict[str, Any]]:
    """An assistant's turn with two calls, and their long results."""
    function = {"name": "search_0", "arguments": '{"query": "boat"}'}
    calls = [{"id": f"call_{index}", "type": "function", "function": function} for index in range(2)]
    results = [{"role": "tool", "tool_call_id": call["id"], "content": TEXT * (LONG_REPEATS // 2)} for call in calls]
    return [{"role": "assistant", "content": None, "tool_calls": calls}, *results]


class Client:
    """Sends loads to an endpoint in front of a stand-in with `pace`."""

    def __init__(self, session: aiohttp.ClientSession, pace: Pace):
        self._session = session
        self._pace = pace
        self._num_sent = 0

    async def send(self, load: Load, seconds: float) -> Tally:
        """Applies `load` for about `seconds`, and waits for every response. Raises IncompleteResponseError."""
        tally = Tally()
        num_stream_tokens = max(round(seconds / self._pace.step_s), 1)
        end_s = time.monotonic() + seconds

        async def ask() -> None:
            self._num_sent += 1
            await self._ask(load, make_body(load, self._num_sent, num_stream_tokens=num_stream_tokens), tally)

        async def run_client(index: int) -> None:
            if load.kind == "stream":
                await asyncio.sleep(ARRIVAL_SHARE * seconds * index / load.num_clients)
            await ask()
            while load.kind != "stream" and time.monotonic() < end_s:
                await ask()

        await asyncio.gather(*(run_client(index) for index in range(load.num_clients)))
        return tally

    async def _ask(self, load: Load, body: dict[str, Any], tally: Tally) -> None:
        """Repeats a refused request when the endpoint says so, as OpenAI's clients do."""
        path = load.path
        sent_s = time.monotonic()
        for _ in range(MAX_REFUSALS):
            async with self._session.post(path, json=body) as response:
                if response.status == 200:
                    first_s = await self._read(body, response, tally)
                    tally.ttfts_s.append(first_s - sent_s)
                    return
                text = await response.text()
                if response.status != 429:
                    raise IncompleteResponseError(f"{path}: HTTP {response.status}: {text}")
            tally.num_refused += 1
            await asyncio.sleep(float(response.headers.get("retry-after", 1)))
        raise IncompleteResponseError(f"{path}: a request was refused {MAX_REFUSALS} times")

    async def _read(self, body: dict[str, Any], response: aiohttp.ClientResponse, tally: Tally) -> float:
        """Checks a response and adds its usage to `tally`. Returns the time of its first content."""
        first_s = None
        parts = []
        async for part in _read_parts(response):
            parts.append(part)
            if first_s is None and _get_text(part):
                first_s = time.monotonic()

        if "questions" in body:
            check_decision(parts[0])
        elif "input" in body:
            check_embedding(parts[0], self._pace)
        else:
            check_completion(parts, body["max_tokens"], self._pace)
        usage = parts[-1]["usage"]
        tally.num_prompt_tokens += usage.get("prompt_tokens") or usage["input_tokens"]
        tally.num_tokens += usage.get("completion_tokens", 0)
        return first_s or time.monotonic()


async def _read_parts(response: aiohttp.ClientResponse) -> AsyncIterator[dict[str, Any]]:
    """The chunks of a stream, or the whole response."""
    if response.content_type != "text/event-stream":
        yield await response.json()
        return
    async for line in response.content:
        if line.startswith(b"data: {"):
            yield json.loads(line.removeprefix(b"data: "))


def _get_text(part: dict[str, Any]) -> str:
    messages = [choice.get("message") or choice["delta"] for choice in part.get("choices", ())]
    return "".join(message.get("content") or "" for message in messages)


def check_completion(parts: list[dict[str, Any]], num_tokens: int, pace: Pace) -> None:
    """Raises IncompleteResponseError unless `parts` hold the stand-in's first `num_tokens` tokens, and say so."""
    usage = parts[-1].get("usage") if parts else None
    if usage is None or usage["completion_tokens"] != num_tokens:
        raise IncompleteResponseError(f"a completion of {num_tokens} tokens ends with {parts[-1:]}")

    text = "".join(_get_text(part) for part in parts)
    expected = "".join(pace.tokens[position % len(pace.tokens)][1] for position in range(num_tokens))
    if text.replace(" ", "") != expected.replace(" ", ""):  # some tokenizers decode a lone token without its space
        raise IncompleteResponseError(f"a completion is {text!r}, not {expected!r}")


def check_decision(response: dict[str, Any]) -> None:
    """The stand-in finds all choices equally likely."""
    found = [one["probability"] for answer in response["answers"] for one in answer["probabilities"]]
    if len(found) != len(CHOICES) or not all(math.isclose(one, 1 / len(CHOICES), abs_tol=1e-3) for one in found):
        raise IncompleteResponseError(f"a decision among {len(CHOICES)} choices has the probabilities {found}")


def check_embedding(response: dict[str, Any], pace: Pace) -> None:
    sizes = [len(base64.b64decode(item["embedding"])) // 4 for item in response["data"]]
    if sizes != [pace.embedding_size]:
        raise IncompleteResponseError(f"one text got embeddings of the sizes {sizes}, not {pace.embedding_size}")
