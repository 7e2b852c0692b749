"""The base class of engines whose model is behind HTTP: one task per request, and adapters that outlive their last."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Generic, TypeVar

from lmray.common.redaction import shorten_server_url
from lmray.errors import LmrayError, RemoteError
from lmray.inference.engines._remote.server import translate_error
from lmray.inference.engines.base import (
    Capabilities,
    Request,
    TokenEvent,
    check_adapter_loaded,
    check_can_add_adapter,
    check_request,
)

DRAIN_TIMEOUT_S = 1.0
"""Time allowed for the bytes that a server sends after the end of a completion."""
Emit = Callable[[TokenEvent], None]
_Outputs = asyncio.Queue[TokenEvent | LmrayError | None]
"""A request's events, and then its error or None."""
A = TypeVar("A")
"""How a subclass refers to an adapter on its server."""


@dataclass
class _LoadedAdapter(Generic[A]):
    on_server: A
    num_requests: int = 0
    idle: asyncio.Event = field(default_factory=asyncio.Event)


class StreamingEngine(ABC, Generic[A]):
    """A running engine; see `lmray.inference.engines.base.Engine` for its methods."""

    def __init__(self, name: str, capabilities: Capabilities):
        self.capabilities = capabilities
        self._where = f"engine `{name}`"
        self._streams: dict[str, _Outputs] = {}
        self._running = 0
        """Requests that are on the server, as counted by `_generate`."""
        self._num_generated = 0
        self._adapters: dict[str, _LoadedAdapter[A]] = {}
        self._reserved: set[str] = set()
        self._error: LmrayError | None = None

    @property
    @abstractmethod
    def _url(self) -> str:
        """The server's address, for messages."""

    @abstractmethod
    async def _generate(self, request: Request, adapter: A | None, emit: Emit) -> None:
        """Wait for room on the server, and emit the request's tokens. Cancellation must abort it there."""

    @abstractmethod
    async def _load_adapter(self, handle: str, folder: Path) -> A:
        """Validate the PEFT folder and make it usable on the server."""

    @abstractmethod
    async def _unload_adapter(self, adapter: A) -> None:
        """Called after the adapter's last request."""

    async def submit(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        if self._error is not None:
            raise self._error
        check_request(request, self.capabilities, self._adapters, running=self._streams)
        remaining = self.capabilities.max_length - len(request.prompt_ids)  # servers reject more
        if request.sampling.max_tokens > remaining:
            sampling = replace(
                request.sampling, max_tokens=remaining, min_tokens=min(request.sampling.min_tokens, remaining)
            )
            request = replace(request, sampling=sampling)
        adapter = self._adapters.get(request.adapter or "")
        stream = self._streams[request.id] = asyncio.Queue()
        if adapter is not None:
            adapter.num_requests += 1
        task = asyncio.create_task(self._run_request(request, adapter, stream))
        finished = False
        try:
            while not finished:
                output = await stream.get()
                if output is None:
                    raise RemoteError(shorten_server_url(self._url), "the response ended prematurely")
                if isinstance(output, LmrayError):
                    raise output
                finished = output.finish_reason is not None
                self._num_generated += output.token_id is not None
                yield output
        finally:
            try:
                if finished and not task.done():  # drain the response, so that the connection can be reused
                    await asyncio.wait({task}, timeout=DRAIN_TIMEOUT_S)
            finally:  # clean up now, even if the caller is canceled meanwhile
                del self._streams[request.id]
                task.cancel()  # disconnecting aborts the request on the server
                if adapter is not None:
                    adapter.num_requests -= 1
                    if not adapter.num_requests:
                        adapter.idle.set()
            if not task.done():
                await asyncio.gather(task, return_exceptions=True)

    async def _run_request(self, request: Request, adapter: _LoadedAdapter[A] | None, stream: _Outputs) -> None:
        """Put the server's tokens into `stream`, then an error or None, which only an unfinished request reads."""
        try:
            await self._generate(request, None if adapter is None else adapter.on_server, stream.put_nowait)
            stream.put_nowait(None)
        except Exception as error:
            stream.put_nowait(await self._add_context(translate_error(error, self._url)))

    async def _add_context(self, error: LmrayError) -> LmrayError:
        """Hook for adding context to `error`."""
        return error

    async def add_adapter(self, handle: str, folder: Path) -> None:
        if self._error is not None:
            raise self._error
        check_can_add_adapter(handle, self._reserved, self.capabilities.max_adapters)
        self._reserved.add(handle)
        try:
            self._adapters[handle] = _LoadedAdapter(await self._load_adapter(handle, folder))
        except BaseException:
            self._reserved.discard(handle)
            raise

    async def remove_adapter(self, handle: str) -> None:
        check_adapter_loaded(handle, self._adapters)
        adapter = self._adapters.pop(handle)
        try:
            if adapter.num_requests:
                adapter.idle.clear()
                await adapter.idle.wait()
            if self._error is None:
                await self._unload_adapter(adapter.on_server)
        finally:
            self._reserved.discard(handle)

    def stats(self) -> dict[str, Any]:
        return {
            "waiting": len(self._streams) - self._running,
            "running": self._running,
            "adapters": sorted(self._adapters),
            "generated_tokens": self._num_generated,
            "failure": str(self._error) if self._error is not None else None,
        }

    async def close(self) -> None:
        self._end_requests(self._error or LmrayError(self._where, "is closed"))

    def _end_requests(self, error: LmrayError) -> None:
        """Make running and future requests raise `error`."""
        self._error = error
        for stream in self._streams.values():
            stream.put_nowait(error)
