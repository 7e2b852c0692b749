"""The running engine `llama_cpp`.

`llama-server` loads adapters only at its start. For a new one, a successor with all adapters starts beside the running
server, and takes over when no request runs: at the latest when the new adapter's first turn begins.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from lmray.common.folders import make_folder
from lmray.config.places import cache_root
from lmray.errors import LmrayError, RemoteError
from lmray.inference.engines._llama_cpp.completions import PATH, Completion
from lmray.inference.engines._native.grammar import GrammarBackend
from lmray.inference.engines._remote.process import ServerProcess
from lmray.inference.engines._remote.server import ServerClient
from lmray.inference.engines._remote.slots import Slot, SlotScheduler
from lmray.inference.engines._remote.streaming import Emit, StreamingEngine
from lmray.inference.engines.base import Capabilities, Request, TokenEvent
from lmray.models.exporting.gguf_adapter import GgufBase, write_gguf_adapter
from lmray.store.storage.files import make_temporary_path, remove_abandoned

EXIT_WAIT_S = 1.0
"""Time between a broken connection and the exit status of a server that died."""


@dataclass(frozen=True)
class LlamaServer:
    """A `llama-server` that is ready."""

    process: ServerProcess
    client: ServerClient
    adapters: tuple[Path, ...]
    """The server's GGUF adapters; their indices are their ids."""

    async def close(self) -> None:
        try:
            await self.client.close()
        finally:
            await asyncio.to_thread(self.process.close)


@dataclass(frozen=True)
class LlamaSettings:
    model: GgufBase
    """For converting adapters."""
    gguf_type: str
    stop_token_ids: tuple[int, ...]
    grammars: GrammarBackend | None
    start_server: Callable[[tuple[Path, ...]], LlamaServer]
    """Starts a server with these adapters (blocking)."""


class LlamaCppEngine(StreamingEngine[Path]):
    """Owns its servers, and the GGUF files of its adapters."""

    def __init__(self, settings: LlamaSettings, capabilities: Capabilities):
        """Blocks until a server is ready. Raises RemoteError."""
        super().__init__("llama_cpp", capabilities)
        self._settings = settings
        self._folder = cache_root() / "gguf-adapters"
        make_folder(self._folder)
        remove_abandoned(self._folder)
        self._files: list[Path] = []
        self._slots = SlotScheduler(capabilities.max_batch_size, self._switch_server)
        self._changing = asyncio.Lock()
        """Held while a successor starts, and so reads `_files`."""
        self._tasks: set[asyncio.Task[Any]] = set()
        self._successor: LlamaServer | None = None
        self._server = settings.start_server(())

    @property
    def _url(self) -> str:
        return self._server.client.address.url

    async def _generate(self, request: Request, adapter: Path | None, emit: Emit) -> None:
        grammar = request.sampling.grammar
        grammars = self._settings.grammars
        matcher = None
        if grammar is not None and grammars is not None:
            matcher = await asyncio.to_thread(grammars.make_matcher, grammar)
        async with self._slots.acquire(adapter, request.cache_salt, request.prompt_ids) as slot:
            send = partial(self._send, slot=slot, adapter=adapter, request=request)
            self._running += 1
            try:
                await Completion(request, send, self._settings.stop_token_ids, matcher).run(_time_prefill(emit))
            finally:
                self._running -= 1

    async def _send(
        self, body: dict[str, Any], *, slot: Slot, adapter: Path | None, request: Request
    ) -> AsyncGenerator[dict[str, Any], None]:
        # Unlisted adapters are off, but an empty list would turn all of them on.
        lora = (
            {"id": 0, "scale": 0.0} if adapter is None else {"id": self._server.adapters.index(adapter), "scale": 1.0}
        )
        body = body | {"lora": [lora], "id_slot": slot.id, "cache_prompt": slot.owner is not None}
        async with aclosing(self._server.client.stream_events(body, PATH, traceparent=request.traceparent)) as chunks:
            async for chunk in chunks:
                slot.owner = adapter, request.cache_salt  # only now has the server replaced the slot's KV cache
                yield chunk

    async def _add_context(self, error: LmrayError) -> LmrayError:
        """Put the log of a server that died into the hint, which an endpoint does not show to clients."""
        if not isinstance(error, RemoteError):
            return error
        failure = await asyncio.to_thread(self._server.process.failure, EXIT_WAIT_S)
        return error if failure is None else RemoteError(self._where, "`llama-server` died", hint=failure)

    async def _load_adapter(self, handle: str, folder: Path) -> Path:
        file = make_temporary_path(self._folder / "adapter.gguf")
        adding = self._spawn(self._add_file(handle, folder, file))  # its threads cannot be canceled
        try:
            await asyncio.shield(adding)
        except BaseException:
            adding.add_done_callback(lambda _: self._spawn(self._unload_adapter(file)))
            raise
        return file

    async def _add_file(self, handle: str, folder: Path, file: Path) -> None:
        await asyncio.to_thread(write_gguf_adapter, folder, self._settings.model, file, name=handle)
        self._files.append(file)
        async with self._changing:
            if self._error is None and file not in (self._successor or self._server).adapters:
                started = await asyncio.to_thread(self._settings.start_server, tuple(self._files))
                if self._successor is not None:
                    self._spawn(self._successor.close())
                self._successor = started
                self._slots.schedule()
        if self._error is not None:
            raise self._error

    async def _unload_adapter(self, adapter: Path) -> None:
        """The server holds the weights until its successor takes over."""
        async with self._changing:
            self._files = [file for file in self._files if file != adapter]
            adapter.unlink(missing_ok=True)

    def _switch_server(self) -> None:
        if self._successor is not None and self._error is None:
            self._spawn(self._server.close())
            self._server = self._successor
            self._successor = None

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` in a task that `close` waits for."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def stats(self) -> dict[str, Any]:
        stats = super().stats()
        failure = stats["failure"] or self._server.process.failure()
        return {**stats, "failure": failure, "forward": f"llama_cpp: {self._settings.gguf_type} at {self._url}"}

    async def close(self) -> None:
        await super().close()
        while self._tasks:
            await asyncio.wait(self._tasks)
        await asyncio.gather(*(server.close() for server in (self._server, self._successor) if server is not None))
        for file in self._files:
            file.unlink(missing_ok=True)


def _time_prefill(emit: Emit) -> Emit:
    """`emit` for a request that has just got its slot, where its prefill begins at once."""
    began_s: float | None = time.monotonic()

    def emit_timed(event: TokenEvent) -> None:
        nonlocal began_s
        if began_s is not None:
            event = replace(event, prefill_s=time.monotonic() - began_s)
            began_s = None
        emit(event)

    return emit_timed
