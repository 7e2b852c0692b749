"""The gateway's backend: from a name in a request to a version of the store, and on to a replica.

A request names the version from here on, so every replica serves the same one, also at a second try.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import AbstractContextManager, aclosing, nullcontext
from dataclasses import replace
from typing import Any, Protocol

from lmray.engines.base import Request, TokenEvent
from lmray.errors import LmrayError, RemoteError
from lmray.serve.fleet.retry import Attempts, RequestGroup
from lmray.serve.fleet.single_flight import Look
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import Catalogue

Observer = Callable[[Request, bool], AbstractContextManager[Callable[[TokenEvent], None]]]
"""Called with each attempt and whether it goes to a merged model; the context gives a callback for its events."""


class Replicas(Protocol):
    """Where requests go; an implementation picks the replica."""

    def stream(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        """Raises RemoteError where the replica died or none answers."""
        ...

    async def everywhere(self, method: str, *arguments: Any) -> list[Any]:
        """What `method` gave on every replica that runs; nothing of one that dies meanwhile. Raises LmrayError."""
        ...


class Fleet:
    """All replicas of an endpoint behind the names of its adapters."""

    def __init__(
        self,
        replicas: Replicas,
        catalogue: Catalogue,
        canaries: Canaries,
        *,
        merged: Mapping[str, Replicas] | None = None,
        min_replicas: int = 1,
        observe: Observer | None = None,
        clock: Callable[[], float] = time.monotonic,
    ):
        """`merged`: adapters with replicas of their own, which know no adapter."""
        self.replicas, self.catalogue, self.canaries = replicas, catalogue, canaries
        self._merged = dict(merged or {})
        self._observe: Observer = observe or (lambda request, is_merged: nullcontext(lambda event: None))
        self._min_replicas, self._clock = min_replicas, clock
        self._look = Look(self._stats, clock=clock)

    async def ready(self) -> None:
        """Raises RemoteError while no replica can answer. An endpoint that may go down to none is ready without one:
        the next request starts it, and is answered."""
        for name, told in (await self._look.told()).items():
            if not told and self._min_replicas > 0:
                raise RemoteError(name or "endpoint", "no replica runs", hint="wait for one to start")

    async def adapters(self) -> tuple[str, ...]:
        """Names that requests may give; from memory, no replica is asked."""
        await self.catalogue.look()
        return tuple(sorted((*self.catalogue.names, *self._merged)))

    async def stats(self) -> list[dict[str, Any]]:
        """What each replica's engine told of itself with the last look at all of them, and `seen_s`, when that was.
        Raises LmrayError."""
        return [one for told in (await self._look.told()).values() for one in told]

    async def merged(self) -> dict[str, list[str]]:
        """What replicas of merged models serve: name -> `NAME@VERSION`, several while one replaces another, none while
        no replica runs. Raises LmrayError."""
        told = await self._look.told()
        return {name: sorted({one["version"] for one in told[name]}) for name in self._merged}

    async def stream(self, request: Request, group: RequestGroup | None = None) -> AsyncGenerator[TokenEvent, None]:
        """Streams the tokens of `request`, with the retries of `lmray.serve.fleet.retry`. Closing it cancels the
        request. Raises ArtifactError for an unknown adapter, and the error of the last attempt."""
        replicas, is_merged = self.replicas, request.adapter in self._merged
        if is_merged:
            replicas, request = self._merged[request.adapter or ""], replace(request, adapter=None)
        attempts = Attempts(request, group or RequestGroup(), self.catalogue, self.canaries, self._clock)
        while True:
            attempt = attempts.request
            try:
                with self._observe(attempt, is_merged) as on_event:
                    async with aclosing(replicas.stream(attempt)) as events:
                        async for event in events:
                            on_event(event)
                            attempts.record_token()
                            yield event
                return
            except LmrayError as error:
                if not await attempts.prepare_retry(error):
                    raise

    async def _stats(self) -> dict[str | None, list[dict[str, Any]]]:
        """Of the base model under None, of the others under their names."""
        every = {None: self.replicas, **self._merged}
        told = await asyncio.gather(*(replicas.everywhere("stats") for replicas in every.values()))
        seen_s = self._clock()
        return {name: [{**one, "seen_s": seen_s} for one in some] for name, some in zip(every, told, strict=True)}
