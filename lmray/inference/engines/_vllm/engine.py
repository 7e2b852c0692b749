"""The running engine `vllm`: a remote engine that owns its server, and fails as soon as that dies or hangs."""

from __future__ import annotations

import asyncio
import base64
import time
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Hashable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from lmray.errors import LmrayError, RemoteError
from lmray.inference.engines._remote.engine import RemoteEngine, RemoteSettings
from lmray.inference.engines._remote.process import ServerProcess
from lmray.inference.engines._remote.server import ServerClient, translate_status
from lmray.inference.engines._remote.slots import SlotScheduler
from lmray.inference.engines._remote.streaming import Emit
from lmray.inference.engines.base import Capabilities, Request, TokenEvent, check_pooling_request

POLL_S = 1.0
"""Interval between health checks, and the timeout of one."""
MAX_MISSED_POLLS = 15
"""Health checks in a row, without an answer or a token, after which a server counts as hung."""
DRAIN_POLL_S = 0.05
MAX_DRAIN_POLLS = 600


class VllmEngine(RemoteEngine):
    def __init__(
        self, server: ServerClient, remote: RemoteSettings, capabilities: Capabilities, process: ServerProcess
    ):
        super().__init__(server, remote, capabilities)
        self._process = process
        self._admission = LoraAdmission(capabilities.max_batch_size, remote.max_loras or capabilities.max_adapters)
        self._watcher: asyncio.Task[None] | None = None

    def _admit(self, request: Request) -> AbstractAsyncContextManager[Any]:
        self._start_watcher()
        return self._admission.acquire(request.adapter)

    def stats(self) -> dict[str, Any]:
        self._start_watcher()
        stats = super().stats()
        return {**stats, "failure": stats["failure"] or self._process.failure()}

    def _start_watcher(self) -> None:
        if self._watcher is None and self._error is None:
            self._watcher = asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        """Counts polls rather than seconds: this event loop may itself stand still, as between rollouts."""
        num_missed = 0
        was_stopped = False
        while self._error is None:
            progress_s = self._progress_s
            await asyncio.sleep(POLL_S)
            has_answered = await self._check_health()
            is_silent = self._progress_s == progress_s and (self._running > 0 or not has_answered)
            num_missed = num_missed + 1 if is_silent and not has_answered else 0
            is_stopped = is_silent and self._process.is_stopped()
            if is_stopped and was_stopped:
                self._fail("was stopped by a signal")
            elif num_missed >= MAX_MISSED_POLLS:
                self._fail("hangs: it does not answer health checks")
            was_stopped = is_stopped

    async def _check_health(self) -> bool:
        """Whether the server answers in time. Fails the engine if it is dying: vLLM exits only seconds later."""
        health = await self._server.get_health(POLL_S)
        if health == "down":
            self._fail("has died")
        return health != "silent"

    def _fail(self, found: str) -> None:
        """Ends all requests. The log goes into the hint, which an endpoint does not show to clients."""
        if self._error is None:
            hint = self._process.failure() or self._process.describe_log()
            self._end_requests(RemoteError(self._where, f"vLLM {found}", hint=hint))

    async def _add_context(self, error: LmrayError) -> LmrayError:
        if not isinstance(error, RemoteError) or self._error is not None:
            return self._error or error
        timeout_s = self._server.address.read_timeout_s
        if time.monotonic() - self._progress_s >= timeout_s:  # `/health` does not ask the GPU workers
            self._fail(f"hangs: no request got a token for {timeout_s:g} s")
        await self._check_health()
        cause = self._process.find_root_cause()
        with_cause = RemoteError(error.where, error.found, hint=f"vLLM's log has: {cause}") if cause else error
        return self._error or with_cause

    async def close(self) -> None:
        try:
            if self._watcher is not None:
                self._watcher.cancel()
            await super().close()
        finally:
            await asyncio.to_thread(self._process.close)


class VllmPoolingEngine(VllmEngine):
    """An embedder or a reranker. A reranker gets text, since vLLM takes no token types."""

    async def submit(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        inputs = check_pooling_request(request, self.capabilities)
        assert request.pooling is not None
        if self._error is not None:
            raise self._error
        path = "/v1/embeddings"
        body: dict[str, Any] = {"input": [one.ids for one in inputs], "encoding_format": "base64"}
        if pairs := request.pooling.pairs:
            path = "/v1/rerank"
            # With an empty document, vLLM's tokenizer would encode the query alone, not as a pair.
            body = {"query": pairs[0][0], "documents": [document or " " for _, document in pairs]}
            body |= {"use_activation": False, "truncate_prompt_tokens": max(len(one.ids) for one in inputs)}
        body["model"] = self._remote.base
        try:
            async with self._admit(request):
                self._progress_s = self._progress_s if self._running else time.monotonic()
                self._running += 1
                sent_s = time.monotonic()
                try:
                    response = await self._server.post(path, body, traceparent=request.traceparent)
                finally:
                    self._running -= 1
            if response.status_code != 200:
                raise translate_status(response.status_code, response.content, self._url)
        except LmrayError as error:
            raise await self._add_context(error) from None
        self._progress_s = time.monotonic()
        prefill_s = self._prefills.record_first_token(sent_s, self._progress_s)
        items = sorted(response.json()["results" if pairs else "data"], key=lambda item: item["index"])
        parts = (
            np.float32(item["relevance_score"]).tobytes() if pairs else base64.b64decode(item["embedding"])
            for item in items
        )
        yield TokenEvent(request.id, None, "length", prefill_s=prefill_s, outputs=b"".join(parts))

    def stats(self) -> dict[str, Any]:
        return super().stats() | {"waiting": 0}


class CpuEngine(VllmEngine):
    """Keeps apart what vLLM 0.32's sampler for CPUs cannot batch: beside a request with `logprob_token_ids`, one that
    asks for the most likely tokens gets none. Other requests do not wait."""

    def __init__(
        self, server: ServerClient, remote: RemoteSettings, capabilities: Capabilities, process: ServerProcess
    ):
        super().__init__(server, remote, capabilities, process)
        self._logprob_turns = SlotScheduler(capabilities.max_batch_size, lambda: None)

    async def _generate(self, request: Request, adapter: Any, emit: Emit) -> None:
        if not request.sampling.logprobs:
            await super()._generate(request, adapter, emit)
            return
        async with self._logprob_turns.acquire(bool(request.sampling.logprob_token_ids), "", ()):
            await super()._generate(request, adapter, emit)


class CpuLoraEngine(CpuEngine):
    """Also keeps apart what vLLM 0.32's CPU kernels for LoRA cannot batch. Beside an adapter's request, the base
    model answers with that adapter's weights; and beside any request, a prompt's log-probabilities crash the server."""

    def __init__(
        self, server: ServerClient, remote: RemoteSettings, capabilities: Capabilities, process: ServerProcess
    ):
        super().__init__(server, remote, capabilities, process)
        self._turns = SlotScheduler(capabilities.max_batch_size, self._end_turn)
        self._has_aborted = False
        self._draining: asyncio.Task[None] | None = None

    @asynccontextmanager
    async def _admit(self, request: Request) -> AsyncIterator[None]:
        self._start_watcher()
        group: Hashable = request.adapter is None if request.sampling.prompt_logprobs is None else object()
        async with self._turns.acquire(group, "", ()), self._admission.acquire(request.adapter):
            if self._draining is not None:
                await asyncio.shield(self._draining)
            try:
                yield
            except BaseException:
                self._has_aborted = True
                raise

    def _end_turn(self) -> None:
        if self._has_aborted and self._error is None:
            self._has_aborted = False
            self._draining = asyncio.create_task(self._drain())

    async def _drain(self) -> None:
        """Waits until the server has dropped the aborted requests, which it does only after their disconnection."""
        for _ in range(MAX_DRAIN_POLLS):
            await asyncio.sleep(DRAIN_POLL_S)
            if self._error is not None:
                return
            await self._fetch_metrics()
            if not self._metrics.get("running") and not self._metrics.get("waiting"):
                return


# Admission of requests to vLLM, whose batch holds at most `max_loras` adapters.
#
# vLLM's scheduler skips a request for a further adapter, and keeps admitting the requests of the running adapters.
# Under steady traffic that request never runs. So the server is never sent more adapters than it can batch.


@dataclass(eq=False)
class _Waiter:
    adapter: str | None
    admitted: asyncio.Event = field(default_factory=asyncio.Event)


class LoraAdmission:
    """Admits requests in order of arrival, on one event loop.

    While a request waits for a LoRA slot, later requests wait too, so that a running adapter drains. Two kinds of
    requests pass. The base model needs no slot. And an adapter that gets a slot takes all its waiting requests along,
    because in strict order a mix of many adapters would run in batches of little more than `max_loras` requests.
    """

    def __init__(self, max_batch_size: int, max_loras: int):
        self._max_batch_size = max_batch_size
        self._max_loras = max_loras
        self._waiting: list[_Waiter] = []
        self._num_running = 0
        self._running_by_adapter = Counter[str]()

    @asynccontextmanager
    async def acquire(self, adapter: str | None) -> AsyncIterator[None]:
        """Waits for a place in the batch, and holds the place during the block. None stands for the base model."""
        waiter = _Waiter(adapter)
        self._waiting.append(waiter)
        try:
            self._schedule()
            await waiter.admitted.wait()
            yield
        finally:
            # A request may be canceled after its admission and before it wakes up.
            if waiter.admitted.is_set():
                self._release(adapter)
            else:
                self._waiting.remove(waiter)
            self._schedule()

    def _schedule(self) -> None:
        admitted: list[_Waiter] = []
        starting: set[str] = set()
        is_slot_awaited = False
        for waiter in self._waiting:
            if self._num_running == self._max_batch_size:
                break

            adapter = waiter.adapter
            if adapter is not None:
                needs_slot = adapter not in self._running_by_adapter
                if needs_slot and len(self._running_by_adapter) == self._max_loras:
                    is_slot_awaited = True
                if is_slot_awaited and adapter not in starting:
                    continue
                if needs_slot:
                    starting.add(adapter)
                self._running_by_adapter[adapter] += 1

            self._num_running += 1
            admitted.append(waiter)

        for waiter in admitted:
            self._waiting.remove(waiter)
            waiter.admitted.set()

    def _release(self, adapter: str | None) -> None:
        self._num_running -= 1
        if adapter is not None:
            self._running_by_adapter[adapter] -= 1
            if not self._running_by_adapter[adapter]:
                del self._running_by_adapter[adapter]
