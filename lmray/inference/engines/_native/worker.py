"""Async front end of the native engine: requests go from the event loop to one worker thread, and tokens come back.

Only the worker touches the model, and only the loop touches streams and futures. They communicate through an inbox of
calls and `call_soon_threadsafe`, without locks.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Callable, Iterable
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import torch

from lmray.errors import ArtifactError, LmrayError
from lmray.inference.engines._native.core import AdapterBank, EngineCore, StepOutput
from lmray.inference.engines.base import Request, TokenEvent, check_adapter_loaded, check_can_add_adapter, check_request
from lmray.models.loading.adapter_folder import AdapterFolder, read_adapter_folder

WHERE = "engine `native`"


class NativeEngine:
    """A running engine; see `lmray.inference.engines.base.Engine` for its methods."""

    def __init__(self, core: EngineCore, *, threads: int):
        self.capabilities = core.capabilities
        self._core = core
        self._inbox: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._streams: dict[str, asyncio.Queue[StepOutput]] = {}
        self._calls: set[asyncio.Future[None]] = set()
        self._adapters = set(core.adapters.handles)
        self._reserved = set(self._adapters)
        self._pending_removals: dict[str, Callable[[], None]] = {}
        self._error: LmrayError | None = None
        self._thread = threading.Thread(target=self._run_worker, args=(threads,), name="lmray-engine", daemon=True)
        self._thread.start()

    async def submit(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        if self._error is not None:
            raise self._error
        check_request(request, self.capabilities, self._adapters, running=self._streams)
        self._loop = asyncio.get_running_loop()
        stream = self._streams[request.id] = asyncio.Queue()
        self._inbox.put(partial(self._core.add, request))
        finished = False
        try:
            while not finished:
                output = await stream.get()
                finished = isinstance(output, LmrayError) or output.finish_reason is not None
                if isinstance(output, LmrayError):
                    raise output
                yield output
        finally:
            del self._streams[request.id]
            if not finished:
                self._inbox.put(partial(self._core.cancel, request.id))

    async def add_adapter(self, handle: str, folder: Path) -> None:
        check_can_add_adapter(handle, self._reserved, self.capabilities.max_adapters)
        self._reserved.add(handle)  # reserved while loading and unloading, too
        try:
            bank = self._core.adapters
            adapter = (
                folder if bank.changes_modules else await asyncio.to_thread(read_adapter_folder, folder, bank.base)
            )
            await self._call(lambda done: _run_then(partial(_load_adapter, bank, handle, adapter), done))
        except BaseException:
            self._reserved.discard(handle)
            raise
        self._adapters.add(handle)

    async def remove_adapter(self, handle: str) -> None:
        check_adapter_loaded(handle, self._adapters)
        self._adapters.discard(handle)
        await self._call(partial(self._pending_removals.__setitem__, handle))
        self._reserved.discard(handle)

    def stats(self) -> dict[str, Any]:
        return {
            **self._core.stats(),
            "adapters": sorted(self._adapters),
            "generated_tokens": self._core.num_generated,
            "failure": str(self._error) if self._error is not None else None,
        }

    async def close(self) -> None:
        self._fail(LmrayError(WHERE, "is closed"))
        self._inbox.put(None)
        await asyncio.to_thread(self._thread.join)

    async def _call(self, command: Callable[[Callable[[], None]], None]) -> None:
        """Run `command(done)` on the worker and wait until it calls `done`; re-raise its errors."""
        if self._error is not None:
            raise self._error
        self._loop = asyncio.get_running_loop()
        future = self._loop.create_future()
        self._calls.add(future)

        def run() -> None:
            try:
                command(lambda: self._post(_resolve, future, None))
            except LmrayError as error:
                self._post(_resolve, future, error)

        self._inbox.put(run)
        try:
            await future
        finally:
            self._calls.discard(future)

    def _fail(self, error: LmrayError) -> None:
        """Fail all pending streams and calls. Runs on the event loop. The first error wins."""
        self._error = self._error or error
        for stream in self._streams.values():
            stream.put_nowait(self._error)
        for future in self._calls:
            _resolve(future, self._error)

    def _deliver(self, outputs: Iterable[tuple[str, StepOutput]]) -> None:
        for request_id, output in outputs:
            if (stream := self._streams.get(request_id)) is not None:
                stream.put_nowait(output)

    def _post(self, callback: Callable[..., None], *args: object) -> None:
        """Schedule `callback(*args)` on the event loop from the worker, unless the loop is closed."""
        if self._loop is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(callback, *args)

    def _run_worker(self, threads: int) -> None:
        torch.set_num_threads(threads)
        try:
            while self._process_inbox():
                if self._core.has_unfinished_requests:
                    self._post(self._deliver, self._core.step())
                self._unload_removed()
        except Exception as error:
            self._core.clear()
            problem = f"a step failed: {type(error).__name__}: {error}"
            self._post(self._fail, LmrayError(WHERE, problem, hint="restart the engine"))
        finally:
            self._core.adapters.restore()

    def _process_inbox(self) -> bool:
        """Run the calls in the inbox, blocking while the engine is idle; return False once it is closed."""
        blocks = not self._core.has_unfinished_requests
        while blocks or not self._inbox.empty():
            call = self._inbox.get()
            if call is None:
                return False
            call()
            blocks = False
        return True

    def _unload_removed(self) -> None:
        """Unload the removed adapters that no request uses any more."""
        used = self._core.adapters_in_use() if self._pending_removals else set()
        for handle in [handle for handle in self._pending_removals if handle not in used]:
            self._core.adapters.remove(handle)
            self._pending_removals.pop(handle)()


def _load_adapter(bank: AdapterBank, handle: str, adapter: AdapterFolder | Path) -> None:
    """Load an adapter. Any failure, out of memory included, is reported as the adapter's and not the engine's."""
    try:
        bank.add(handle, read_adapter_folder(adapter, bank.base) if isinstance(adapter, Path) else adapter)
    except LmrayError:
        raise
    except Exception as error:
        path = adapter if isinstance(adapter, Path) else adapter.path
        raise ArtifactError(str(path), f"cannot be loaded: {type(error).__name__}: {error}") from error


def _run_then(action: Callable[[], None], done: Callable[[], None]) -> None:
    action()
    done()


def _resolve(future: asyncio.Future[None], error: LmrayError | None) -> None:
    if not future.done():
        if error is None:
            future.set_result(None)
        else:
            future.set_exception(error)
