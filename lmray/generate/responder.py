"""Responds to the lines of a batch file.

They go through the gateway's own app, called in this process without a socket, so that a request means the same in a
batch as at an endpoint: tools, structured output, images, filters and errors.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import httpx

from lmray.errors import CapacityError, DataError, LmrayError
from lmray.generate.batch_lines import RequestLine, make_output_line
from lmray.generate.requests import RequestFile
from lmray.generate.shards import OutputRow
from lmray.inference.engines._gather import gather_or_cancel
from lmray.inference.engines.base import Engine, Request, TokenEvent
from lmray.inference.protocol.fields import IGNORED_HEADER
from lmray.inference.protocol.sampling_defaults import SamplingDefaults
from lmray.inference.protocol.trained import TrainedVersion
from lmray.job import GenerateJob
from lmray.models.loading.adapters import ResolvedAdapter
from lmray.models.pooling.spec import PoolingSpec
from lmray.serve.http.gateway import GatewaySettings, make_app

if TYPE_CHECKING:
    from tenacity import AsyncRetrying
    from transformers import PreTrainedTokenizerBase

BACKOFF_S = (1.0, 5.0, 15.0, 45.0)
"""Backoff before each retry against an overloaded server."""
NO_TIMEOUT_S = 1e9


def retry_while_overloaded() -> AsyncRetrying:
    """The attempts at one request: a further attempt follows each pause of BACKOFF_S."""
    from tenacity import AsyncRetrying, retry_if_exception_type, stop_after_attempt, wait_chain, wait_fixed

    return AsyncRetrying(
        retry=retry_if_exception_type(CapacityError),
        wait=wait_chain(*map(wait_fixed, BACKOFF_S)),
        stop=stop_after_attempt(len(BACKOFF_S) + 1),
        reraise=True,
    )


def is_row_error(error: LmrayError, engine: Engine) -> bool:
    """Whether `error` concerns only its request. Any other ends the run, which can then be resumed."""
    return (isinstance(error, DataError) or type(error) is LmrayError) and engine.stats()["failure"] is None


class Responder:
    """Generates the output lines for the requests of `job`, with `adapter` if there is one."""

    def __init__(
        self,
        job: GenerateJob,
        requests: RequestFile,
        engine: Engine,
        tokenizer: PreTrainedTokenizerBase,
        adapter: ResolvedAdapter | None,
        *,
        pooling: PoolingSpec | None = None,
        version: str = "",
        sampling_defaults: SamplingDefaults | None = None,
    ):
        assert job.requests is not None
        self._requests = requests
        self._endpoint = job.requests.endpoint
        self._backend = _EngineBackend(engine, adapter and adapter.name)
        self._max_concurrent = 2 * job.engine.max_batch_size  # a second batch is tokenized meanwhile
        if adapter is not None:
            tokenizer = TrainedVersion.from_adapter_folder(tokenizer, adapter.folder).tokenizer
        settings = GatewaySettings(
            requests.model.partition("@")[0] if pooling else requests.model,
            engine.capabilities.max_length,
            limits=job.requests.limits.model_copy(update={"answer_timeout_s": NO_TIMEOUT_S}),
            filters=job.requests.filters,
            page=False,
            separate_reasoning=job.requests.separate_reasoning,
            supports_images=job.engine.supports_images,
            sampling_defaults=sampling_defaults or {},
            pooling=pooling,
            versions=(version, requests.model.partition("@")[2]) if pooling else (),
            generation_config=job.requests.generation_config,
            request_defaults=job.requests.defaults,
        )
        self._transport = httpx.ASGITransport(make_app(self._backend, tokenizer, settings, adapter and adapter.folder))

    async def respond(self, rows: Sequence[int]) -> list[OutputRow]:
        """The output lines of `rows`, each also with its `usage`. Raises the engine's error if it fails."""
        slots = asyncio.Semaphore(self._max_concurrent)

        async def respond_in_turn(row: int) -> OutputRow:
            async with slots:
                return await self._respond(self._requests[row])

        return await gather_or_cancel(map(respond_in_turn, rows))

    async def _respond(self, line: RequestLine) -> OutputRow:
        if line.body is None:
            return make_output_line(line) | {"usage": _read_usage({})}
        # No socket is opened. Under another host name, a gateway without keys refuses every request.
        request = httpx.Request("POST", f"http://127.0.0.1{self._endpoint}", json=line.body)
        reply = await self._transport.handle_async_request(request)
        await reply.aread()
        if self._backend.failure is not None:
            raise self._backend.failure
        body = reply.json()
        response = {"status_code": reply.status_code, "request_id": reply.headers["x-request-id"], "body": body}
        response |= {"ignored_fields": reply.headers[IGNORED_HEADER]} if IGNORED_HEADER in reply.headers else {}
        if not reply.is_success:
            line = line.refuse(body["error"]["code"] or body["error"]["type"], body["error"]["message"])
        return make_output_line(line, response) | {"usage": _read_usage(body.get("usage") or {})}


def _read_usage(usage: dict[str, Any]) -> dict[str, int]:
    """The token counts of a response, which the Responses API names differently."""
    names = {"prompt_tokens": "input_tokens", "completion_tokens": "output_tokens"}
    return {name: usage.get(name, usage.get(other, 0)) for name, other in names.items()}


class _EngineBackend:
    """An engine as the gateway's `Backend`, with one model."""

    def __init__(self, engine: Engine, adapter: str | None):
        self._engine = engine
        self._adapter = adapter
        self.failure: LmrayError | None = None
        """An error that ends the run. The gateway turns it into a response, which must not become an output line."""

    async def stream(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        try:
            events, first = await retry_while_overloaded()(self._start, request)
            async with aclosing(events):
                if first is not None:
                    yield first
                async for event in events:
                    yield event
        except LmrayError as error:
            if not is_row_error(error, self._engine):
                self.failure = error
            raise

    async def _start(self, request: Request) -> tuple[AsyncGenerator[TokenEvent, None], TokenEvent | None]:
        """Submits `request`, and awaits its first event. A later retry would repeat the text so far."""
        events = self._engine.submit(replace(request, adapter=self._adapter))
        return events, await anext(events, None)

    async def adapters(self) -> tuple[str, ...]:
        return ()

    async def ready(self) -> None:
        pass

    async def stats(self) -> list[dict[str, Any]]:
        return [self._engine.stats()]
