"""A scripted teacher behind OpenAI's API, and synthesis jobs that use it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fastapi import FastAPI, Request, Response
from fastapi.responses import StreamingResponse

from lmray.config import Document, decode
from lmray.context import Result
from lmray.job import SynthesizeJob
from lmray.testing.tiny import tiny_tokenizer

HANG = object()


class Teacher:
    """Replies with what `reply` returns for the rendered prompt: a text, a choice, a whole response, or `HANG`."""

    def __init__(self) -> None:
        self.url, self.prompts, self._tokenizer = "", list[str](), tiny_tokenizer()
        self.reply: Callable[[str], Any] = lambda prompt: ""

    def app(self) -> FastAPI:
        app = FastAPI()
        app.add_api_route("/v1/models", lambda: {"data": [{"id": "big"}]})
        app.add_api_route("/v1/completions", self._complete, methods=["POST"])
        return app

    async def _complete(self, request: Request) -> Response:
        self.prompts.append(self._tokenizer.decode((await request.json())["prompt"]))
        reply = self.reply(self.prompts[-1])
        if reply is HANG:
            return StreamingResponse(_hang())
        if isinstance(reply, Response):
            return reply
        choice = {"text": reply, "finish_reason": "stop"} if isinstance(reply, str) else reply
        return Response(f"data: {json.dumps({'choices': [choice]})}\n\ndata: [DONE]\n\n")


async def _hang():
    yield ""
    await asyncio.Event().wait()


def make_job(model: Path, storage: Path, url: str | None, changes: dict[str, Any]) -> SynthesizeJob:
    """A job with the teacher at `url`, or without one the native engine; `changes` are top-level sections."""
    remote = {"name": "openai", "url": url, "model": "big", "tokens": "text"}
    tree = {
        "kind": "synthesize",
        "name": "more",
        "storage": str(storage),
        "model": {"source": str(model), "dtype": "float32"},
        "engine": (remote if url else {"name": "native"}) | {"max_length": 1024},
        "sampling": {"max_tokens": 200},
        "output": {"shard_size": 2},
        "resources": {"cpus_per_worker": 1},
    }
    return decode(SynthesizeJob, Document("job", tree | changes))


def read_rows(result: Result, name: str = "train.jsonl") -> list[dict[str, Any]]:
    return [json.loads(line) for line in Path(result.details["data"]).with_name(name).read_bytes().splitlines()]


def list_pairs(result: Result) -> list[tuple[str, ...]]:
    return [tuple(turn["content"] for turn in row["messages"]) for row in read_rows(result)]
