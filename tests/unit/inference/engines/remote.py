"""Helpers: a remote engine, and a server with scripted responses."""

from __future__ import annotations

import asyncio
import json
import threading
from typing import Any

from fastapi import FastAPI, Request
from fastapi.responses import Response, StreamingResponse

from lmray.inference.engines.base import Request as EngineRequest
from lmray.inference.engines.base import SamplingParams, TokenEvent
from lmray.inference.engines.openai import Openai
from tests.unit.inference.engines.conftest import NUM_NEW, STOP
from tests.unit.inference.engines.vllm_server import NAME

MAX_LENGTH = 128


class Running:
    """Context manager for an engine that calls the server at `url`."""

    def __init__(self, url: str, model, tokenizer=None, **changes):
        config = Openai(**{"url": url, "model": NAME, "max_batch_size": 4, "max_length": MAX_LENGTH, **changes})
        self.engine = config.start(model, stop_token_ids=STOP, threads=1, tokenizer=tokenizer)

    async def __aenter__(self):
        return self.engine

    async def __aexit__(self, *exc_info):
        await self.engine.close()


class Scripted:
    """A server that responds to completions with `status` and `parts`, then hangs or closes."""

    def __init__(self, *parts: str, status: int = 200, hangs: bool = False):
        self.parts, self.status, self.hangs = parts, status, hangs
        self.left = threading.Event()
        self.bodies: list[dict[str, Any]] = []

    def app(self) -> FastAPI:
        app = FastAPI()
        app.add_api_route("/v1/models", self.models, methods=["GET"])
        app.add_api_route("/v1/completions", self.complete, methods=["POST"])
        return app

    async def models(self):
        return {"data": [{"id": NAME}, {"id": "helper"}]}

    async def complete(self, http: Request) -> Response:
        self.bodies.append(await http.json())
        return StreamingResponse(self._stream(), self.status)

    async def _stream(self):
        try:
            for part in self.parts:
                yield part
            if self.hangs:
                await asyncio.Event().wait()
        finally:
            self.left.set()


def chunk(**choice) -> str:
    return f"data: {json.dumps({'choices': [{'index': 0, 'text': '', 'finish_reason': None, **choice}]})}\n\n"


def request(prompt=(5, 6, 7), name: str = "request", adapter: str | None = None, **sampling) -> EngineRequest:
    return EngineRequest(name, tuple(prompt), SamplingParams(**{"max_tokens": NUM_NEW, **sampling}), adapter, "salt")


async def events(engine, engine_request: EngineRequest) -> list[TokenEvent]:
    return [event async for event in engine.submit(engine_request)]


def run(url: str, model, ask, tokenizer=None, **changes):
    async def main():
        async with Running(url, model, tokenizer, **changes) as engine:
            return await ask(engine)

    return asyncio.run(main())
