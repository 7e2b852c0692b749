"""A bare Ray Serve deployment that only forwards to vLLM: no second process, no tokenizer, no keys, no metrics.

python bare.py SOCKET JOB_FILE        serves until SIGTERM
"""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import suppress

import aiohttp
from ray import serve
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from lmray.job import load
from lmray.on_ray.cluster import connect_ray
from lmray.on_ray.serve.instance import QUIET, join_ray_serve


class Forwarder:
    async def __init__(self, socket: str):
        self._session = aiohttp.ClientSession("http://vllm", connector=aiohttp.UnixConnector(socket, limit=0))

    async def __call__(self, http: Request) -> Response:
        if http.method == "GET":  # `/ready`
            return Response()

        response = await self._session.post(http.url.path, data=await http.body())
        if response.content_type != "text/event-stream":
            return Response(await response.read(), response.status, media_type=response.content_type)

        async def relay() -> AsyncIterator[bytes]:
            async with response:
                async for data in response.content.iter_any():
                    yield data

        return StreamingResponse(relay(), media_type=response.content_type)


def serve_bare(socket: str, job_file: str) -> None:
    """Starts Ray and Ray Serve as `lmray run` does for the job, so that both have the same mode and proxy."""
    job = load(job_file)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    deployment = serve.deployment(Forwarder, name="gateway", max_ongoing_requests=1000, logging_config=QUIET)
    with suppress(KeyboardInterrupt), connect_ray(job):
        with join_ray_serve(job):
            pass
        serve.run(deployment.bind(socket), name="bare")
        threading.Event().wait()


if __name__ == "__main__":
    serve_bare(*sys.argv[1:])
