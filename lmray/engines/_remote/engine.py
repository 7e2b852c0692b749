"""An engine whose model is behind HTTP: one task per request, with adapters addressed by their server-side names."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from lmray.engines._images import ImageTokens
from lmray.engines._remote.adapters import check_applied, check_named
from lmray.engines._remote.completions import CompletionCodec
from lmray.engines._remote.images import ImageCodec
from lmray.engines._remote.server import ServerClient, translate_error, translate_status
from lmray.engines.base import (
    Capabilities,
    Request,
    TokenEvent,
    check_adapter_loaded,
    check_can_add_adapter,
    check_request,
)
from lmray.errors import ArtifactError, LmrayError, RemoteError
from lmray.models.loading.adapter_folder import AdapterFolder, read_adapter_folder
from lmray.storage.files import folder_digests, sha256_json

DRAIN_TIMEOUT_S = 1.0
"""Time allowed for the bytes that a server sends after the end of a completion."""
NUM_DIGEST_DIGITS = 12
"""Digest digits in an adapter's name. The digest keeps a server from reusing its cache of an older folder content."""
METRICS_AGE_S = 2.0
"""Maximum age of the server's metrics before they are fetched again."""
METRICS = {
    "vllm:num_requests_running": "running",
    "vllm:num_requests_waiting": "waiting",
    "vllm:kv_cache_usage_perc": "kv_cache_fraction",
    "vllm:num_preemptions_total": "preemptions",
    "vllm:prefix_cache_hits_total": "prefix_hit_tokens",
    "vllm:prompt_tokens_total": "prompt_tokens",
    "vllm:generation_tokens_total": "generated_tokens",
}
"""vLLM's metric names and their keys in `stats`."""


@dataclass(frozen=True)
class RemoteSettings:
    """The settings of a remote engine."""

    name: str
    """The engine's name, for messages."""
    model: Any
    """The model without weights, for validating adapters."""
    base: str
    """The base model's name on the server."""
    make_codec: Callable[[Request], CompletionCodec]
    adapter_name: str | None = None
    """Template of an adapter's name on the server. None: adapters are loaded by path, under generated names."""
    max_rank: int | None = None
    stop_token_ids: tuple[int, ...] = ()


@dataclass
class _ServerAdapter:
    name: str
    folder: Path | None
    """The folder that it is loaded from; None if the server already has it."""
    has_experts: bool = False
    num_requests: int = 0
    idle: asyncio.Event = field(default_factory=asyncio.Event)


class RemoteEngine:
    """A running engine; see `lmray.engines.base.Engine` for its methods."""

    def __init__(self, server: ServerClient, remote: RemoteSettings, capabilities: Capabilities):
        self.capabilities = capabilities
        self._server, self._remote = server, remote
        self._image_tokens = ImageTokens(remote.model)
        self._batch_slots = asyncio.Semaphore(capabilities.max_batch_size)
        self._streams: dict[str, asyncio.Queue[TokenEvent | LmrayError]] = {}
        self._running = 0
        self._num_generated = 0
        self._adapters: dict[str, _ServerAdapter] = {}
        self._reserved: set[str] = set()
        self._error: LmrayError | None = None
        self._metrics: dict[str, float] = {}
        self._metrics_task: asyncio.Task[None] | None = None
        self._metrics_fetched_s = -METRICS_AGE_S

    async def submit(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        if self._error is not None:
            raise self._error
        check_request(request, self.capabilities, self._adapters, running=self._streams)
        remaining = self.capabilities.max_length - len(request.prompt_ids)  # servers reject more
        sampling = replace(request.sampling, max_tokens=min(request.sampling.max_tokens, remaining))
        codec = self._make_codec(replace(request, sampling=sampling))
        adapter = self._adapters.get(request.adapter or "")
        stream = self._streams[request.id] = asyncio.Queue()
        if adapter is not None:
            adapter.num_requests += 1
        task = asyncio.create_task(self._run_request(codec, adapter, stream))
        finished = False
        try:
            while not finished:
                output = await stream.get()
                if isinstance(output, LmrayError):
                    raise output
                finished = output.finish_reason is not None
                self._num_generated += output.token_id is not None
                yield output
        finally:
            try:
                if finished:  # drain the response, so that the connection can be reused
                    await asyncio.wait({task}, timeout=DRAIN_TIMEOUT_S)
            finally:  # clean up now, even if the caller is canceled meanwhile
                del self._streams[request.id]
                task.cancel()  # disconnecting aborts the request on the server
                if adapter is not None:
                    adapter.num_requests -= 1
                    if not adapter.num_requests:
                        adapter.idle.set()
            await asyncio.gather(task, return_exceptions=True)

    def _make_codec(self, request: Request) -> CompletionCodec:
        if request.images:
            return ImageCodec(request, self._remote.stop_token_ids, self._image_tokens)
        self._image_tokens.locate(request)  # refuses image tokens without images
        return self._remote.make_codec(request)

    async def _run_request(
        self, codec: CompletionCodec, adapter: _ServerAdapter | None, stream: asyncio.Queue[TokenEvent | LmrayError]
    ) -> None:
        """Put the server's tokens into `stream`, followed by an error that only an unfinished request reads."""
        async with self._batch_slots:
            self._running += 1
            try:
                try:
                    await self._stream_completion(codec, adapter, stream)
                except ArtifactError:  # before the first token
                    if adapter is None or adapter.folder is None:
                        raise
                    await self._load(adapter)  # the server restarted or unloaded it
                    await self._stream_completion(codec, adapter, stream)
                stream.put_nowait(RemoteError(self._server.address.url, "the response ended prematurely"))
            except Exception as error:
                stream.put_nowait(self._add_context(translate_error(error, self._server.address.url)))
            finally:
                self._running -= 1

    def _add_context(self, error: LmrayError) -> LmrayError:
        """Hook for adding context to `error`."""
        return error

    async def _stream_completion(
        self, codec: CompletionCodec, adapter: _ServerAdapter | None, stream: asyncio.Queue[TokenEvent | LmrayError]
    ) -> None:
        model = self._remote.base if adapter is None else adapter.name
        is_slow = isinstance(codec, ImageCodec)
        body = await asyncio.to_thread(codec.make_body, model) if is_slow else codec.make_body(model)
        async with aclosing(self._server.stream_choices(body, codec.path)) as choices:
            async for choice in choices:
                for event in codec.parse(choice):
                    stream.put_nowait(event)

    async def add_adapter(self, handle: str, folder: Path) -> None:
        if self._error is not None:
            raise self._error
        check_can_add_adapter(handle, self._reserved, self.capabilities.max_adapters)
        self._reserved.add(handle)
        try:
            adapter = await asyncio.to_thread(read_adapter_folder, folder, self._remote.model)
            check_rank(adapter, self._remote.max_rank)
            template = self._remote.adapter_name
            if template is None:
                check_applied(adapter, self._remote.model)
                name = f"{handle}-{(await asyncio.to_thread(_digest, adapter.path))[:NUM_DIGEST_DIGITS]}"
                loaded = _ServerAdapter(name, adapter.path, bool(adapter.config.target_parameters))
                await self._load(loaded)
                self._adapters[handle] = loaded
            else:
                check_named(adapter, folder, self._remote.model)
                self._adapters[handle] = _ServerAdapter(await self._resolve_name(handle, template), None)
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
            if adapter.folder is not None and self._error is None:
                response = await self._server.post("/v1/unload_lora_adapter", {"lora_name": adapter.name})
                if response.status_code not in (200, 404):
                    raise translate_status(response.status_code, response.content, self._server.address.url)
        finally:
            self._reserved.discard(handle)

    def stats(self) -> dict[str, Any]:
        self._refresh_metrics()
        return {
            "waiting": len(self._streams) - self._running,
            "running": self._running,
            "adapters": sorted(self._adapters),
            "generated_tokens": self._num_generated,
            "failure": str(self._error) if self._error is not None else None,
            "forward": f"{self._remote.name}: {self._remote.base} at {self._server.address.url}",
            **({"server": self._metrics} if self._metrics else {}),
        }

    async def close(self) -> None:
        self._error = self._error or LmrayError(f"engine `{self._remote.name}`", "is closed")
        for stream in self._streams.values():
            stream.put_nowait(self._error)
        if self._metrics_task is not None:
            self._metrics_task.cancel()
            await asyncio.gather(self._metrics_task, return_exceptions=True)
        await self._server.close()

    async def _load(self, adapter: _ServerAdapter) -> None:
        """Make the server load the adapter; another process may already have done so."""
        assert adapter.folder is not None
        name, where, path = adapter.name, f"adapter `{adapter.name}`", str(adapter.folder.resolve())
        body = {"lora_name": name, "lora_path": path, **({"is_3d_lora_weight": True} if adapter.has_experts else {})}
        response = await self._server.post("/v1/load_lora_adapter", body)
        if response.status_code == 200 or (await self._server.list_models()).get(name, {}).get("root") == path:
            return
        message = translate_status(response.status_code, response.content, self._server.address.url).found
        hint = "vLLM needs --enable-lora, VLLM_ALLOW_RUNTIME_LORA_UPDATING=True and access to the path"
        raise ArtifactError(where, f"the server failed to load it: {message}", hint=hint)

    async def _resolve_name(self, handle: str, template: str) -> str:
        """The name of an adapter that the server already has, whatever its version."""
        name, _, version = handle.partition("@")
        name = template.format(model=self._remote.base, name=name, version=version)
        served = sorted(await self._server.list_models())
        if name not in served:
            raise ArtifactError(f"adapter `{handle}`", f"the server has no model `{name}`", allowed=", ".join(served))
        return name

    def _refresh_metrics(self) -> None:
        """Fetch the server's metrics in the background, for the next call of `stats`."""
        now_s = asyncio.get_running_loop().time()
        idle = self._metrics_task is None or self._metrics_task.done()
        if self._error is None and idle and now_s - self._metrics_fetched_s >= METRICS_AGE_S:
            self._metrics_fetched_s = now_s
            self._metrics_task = asyncio.create_task(self._fetch_metrics())

    async def _fetch_metrics(self) -> None:
        metrics: dict[str, float] = {}
        with suppress(ValueError):  # not in the Prometheus format
            for family in text_string_to_metric_families(await self._server.get_text("/metrics") or ""):
                for sample in family.samples:
                    if (name := METRICS.get(sample.name)) is not None:
                        metrics[name] = metrics.get(name, 0.0) + sample.value
        self._metrics = metrics


def check_rank(adapter: AdapterFolder, max_rank: int | None) -> None:
    """Raise ArtifactError if the adapter's rank exceeds the server's maximum."""
    rank = max([adapter.config.r, *(adapter.config.rank_pattern or {}).values()])
    if max_rank is not None and rank > max_rank:
        hint = f"set `engine.max_lora_rank` to {rank} or the next allowed value"
        raise ArtifactError(str(adapter.path), f"has rank {rank}", allowed=f"up to {max_rank}", hint=hint)


def _digest(folder: Path) -> str:
    return sha256_json(folder_digests(folder))
