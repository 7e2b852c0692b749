"""A server for `engine: openai` that only paces tokens, and a bare Ray Serve deployment that does the same.

A request's `seed` is the time at which its first token is due, in ms of the machine's monotonic clock, and its `top_k`
the tokens per second. A client thus knows how late each chunk is.

    python paced.py PORT        serves the bare deployment until SIGTERM
"""

from __future__ import annotations

import asyncio
import json
import signal
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import ray
from ray import serve
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Route

from lmray.on_ray.private import disable_api_server

NAME = "paced"
TEXT = " the boat and a net in his hand on our way to sea"


async def pace(body: dict[str, Any], make_chunk: Callable[[int, str | None], dict[str, Any]]) -> AsyncIterator[str]:
    for number in range(body["max_tokens"]):
        if "seed" in body:  # a replica's warm-up has none
            await asyncio.sleep(body["seed"] / 1000 + number / body["top_k"] - time.monotonic())
        yield f"data: {json.dumps(make_chunk(number, 'length' if number == body['max_tokens'] - 1 else None))}\n\n"
    yield "data: [DONE]\n\n"


def make_engine_app(token_ids: list[int]) -> Starlette:
    """Repeats `token_ids`, each of which must be whole characters."""

    def make_chunk(number: int, reason: str | None) -> dict[str, Any]:
        return {"choices": [{"index": 0, "token_ids": [token_ids[number % len(token_ids)]], "finish_reason": reason}]}

    async def models(http: Request) -> Response:
        return JSONResponse({"data": [{"id": NAME}]})

    async def complete(http: Request) -> Response:
        return StreamingResponse(pace(await http.json(), make_chunk), media_type="text/event-stream")

    return Starlette(routes=[Route("/v1/models", models), Route("/v1/completions", complete, methods=["POST"])])


class Bare:
    """One deployment behind the proxy: no second process, no tokenizer, no keys, no metrics."""

    async def __call__(self, http: Request) -> Response:
        if http.method == "GET":
            return JSONResponse({"data": [{"id": NAME}]})
        head = {"id": f"chatcmpl-{0:032}", "created": 0, "model": NAME, "object": "chat.completion.chunk"}

        def make_chunk(number: int, reason: str | None) -> dict[str, Any]:
            return head | {"choices": [{"index": 0, "delta": {"content": " the"}, "finish_reason": reason}]}

        return StreamingResponse(pace(await http.json(), make_chunk), media_type="text/event-stream")


def serve_bare(port: int) -> None:
    with disable_api_server():  # which would query the clouds' metadata addresses
        ray.init(address="local", num_cpus=2, include_dashboard=False, object_store_memory=100 * 2**20)
    quiet = {"log_level": "WARNING", "enable_access_log": False}
    serve.start(http_options={"host": "127.0.0.1", "port": port}, logging_config=quiet)
    serve.run(serve.deployment(Bare, name="gateway", max_ongoing_requests=1000).bind(), name=NAME, logging_config=quiet)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    threading.Event().wait()


if __name__ == "__main__":
    serve_bare(int(sys.argv[1]))
