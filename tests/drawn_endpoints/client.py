"""Calls a gateway without a socket, and reads the replies of every route into one form."""

from __future__ import annotations

import asyncio
import json
import math
from dataclasses import dataclass, field

import httpx
from fastapi import FastAPI

from tests.drawn_endpoints.answers import Answer
from tests.drawn_endpoints.tickets import Json
from tests.unit.serve import asgi

CHAT = "/v1/chat/completions"
COMPLETIONS = "/v1/completions"
RESPONSES = "/v1/responses"
DECISIONS = "/v1/decisions"


@dataclass(frozen=True)
class Request:
    route: str
    body: Json
    """For the Responses API it has the fields of a chat, which are translated when it is sent."""

    def with_fields(self, **fields: object) -> Request:
        return Request(self.route, self.body | fields)


@dataclass
class Reply:
    status: int
    version: str = ""
    error: str = ""
    answers: list[Answer] = field(default_factory=list)
    num_prompt_tokens: int = 0
    num_answer_tokens: int = 0
    num_total_tokens: int = 0


async def get_card(app: FastAPI, model: str) -> Json:
    async with _connect(app) as client:
        response = await client.get(f"/v1/models/{model}")
    return response.json()


async def send(app: FastAPI, request: Request) -> Reply:
    body = request.body
    if request.route == RESPONSES:
        body = _translate_chat(body)
    elif body.get("stream"):
        body = body | {"stream_options": {"include_usage": True}}
    async with _connect(app) as client:
        response = await client.post(request.route, json=body)
    if not response.is_success:
        return Reply(response.status_code, error=response.text)

    if body.get("stream"):
        lines = response.content.splitlines()
        events = [json.loads(line.removeprefix(b"data: ")) for line in lines if line.startswith(b"data: {")]
    else:
        events = [response.json()]
    last = events[-1].get("response", events[-1])
    if last.get("error"):  # A stream that fails has sent its status already.
        return Reply(500, error=json.dumps(last["error"]))

    if request.route == RESPONSES:
        answers = [_read_response(last, events[:-1])]
    elif request.route == DECISIONS:
        answers = [_read_decision(answer) for answer in last["answers"]]
    else:
        answers = _read_choices(events)
    usage = last["usage"]
    return Reply(
        response.status_code,
        version=response.headers.get("x-lmray-version", ""),
        answers=answers,
        num_prompt_tokens=usage.get("prompt_tokens", usage.get("input_tokens")),
        num_answer_tokens=usage.get("completion_tokens", usage.get("output_tokens")),
        num_total_tokens=usage["total_tokens"],
    )


async def send_and_leave(app: FastAPI, request: Request, gone: asyncio.Event) -> tuple[int | None, bytes]:
    """Disconnects once `gone` is set, which httpx cannot do. Returns the status and the body that were sent."""
    messages = []

    async def keep(message: Json) -> None:
        messages.append(message)

    await asgi.post(app, request.route, request.body, gone=gone, send=keep)
    status = messages[0]["status"] if messages else None
    return status, b"".join(message.get("body", b"") for message in messages)


def _connect(app: FastAPI) -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1")


def _translate_chat(chat: Json) -> Json:
    renamed = {"messages": "input", "max_tokens": "max_output_tokens"}
    body = {renamed.get(name, name): value for name, value in chat.items()}
    if "tools" in body:
        body["tools"] = [{"type": "function"} | tool["function"] for tool in body["tools"]]
    if "response_format" in body:
        schema = body.pop("response_format")["json_schema"]
        body["text"] = {"format": {"type": "json_schema"} | schema}
    return body


def _read_choices(events: list[Json]) -> list[Answer]:
    answers: dict[int, Answer] = {}
    for event in events:
        for choice in event["choices"]:
            _add_choice(answers.setdefault(choice["index"], Answer()), choice)
    return [answers[index] for index in sorted(answers)]


def _add_choice(answer: Answer, choice: Json) -> None:
    if choice["finish_reason"] == "length":
        answer.is_cut = True
    logprobs = choice["logprobs"] or {}
    if "text" in choice:
        answer.content += choice["text"]
        answer.logprobs += logprobs.get("token_logprobs", [])
        return

    message = choice["delta"] if "delta" in choice else choice["message"]
    answer.content += message.get("content") or ""
    answer.reasoning += message.get("reasoning_content") or ""
    answer.logprobs += [token["logprob"] for token in logprobs.get("content", [])]
    for call in message.get("tool_calls", []):
        answer.calls.append(json.loads(call["function"]["arguments"]))


def _read_response(response: Json, earlier_events: list[Json]) -> Answer:
    """The text of a stream is taken from its deltas, as an app shows it."""
    answer = Answer(is_cut=response["status"] == "incomplete")
    texts = {"output_text": "", "reasoning_text": ""}
    for item in response["output"]:
        if item["type"] == "function_call":
            answer.calls.append(json.loads(item["arguments"]))
        for part in item.get("content", []):
            texts[part["type"]] += part["text"]
    if earlier_events:
        for kind in texts:
            deltas = [event["delta"] for event in earlier_events if event["type"] == f"response.{kind}.delta"]
            texts[kind] = "".join(deltas)

    answer.content = texts["output_text"]
    answer.reasoning = texts["reasoning_text"]
    return answer


def _read_decision(decision: Json) -> Answer:
    logprobs = [math.log(choice["probability"]) for choice in decision["probabilities"]]
    return Answer(decision["choice"], logprobs=logprobs)
