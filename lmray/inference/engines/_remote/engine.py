"""An engine on an OpenAI-compatible server, with adapters addressed by their server-side names."""

from __future__ import annotations

import asyncio
import math
import re
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, aclosing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lmray.common.redaction import shorten_server_url
from lmray.errors import ArtifactError, DataError
from lmray.inference.engines._images import ImageTokens
from lmray.inference.engines._remote.adapters import check_applied, check_named, list_adapted_modules
from lmray.inference.engines._remote.completions import CompletionCodec
from lmray.inference.engines._remote.images import ImageCodec
from lmray.inference.engines._remote.server import ServerClient, translate_status
from lmray.inference.engines._remote.streaming import DRAIN_TIMEOUT_S, Emit, StreamingEngine
from lmray.inference.engines._remote.timing import MAX_TOKEN_S, PrefillClock, TokenPace
from lmray.inference.engines.base import Capabilities, Request, SamplingParams, TokenEvent, check_lora_rank
from lmray.models.loading.adapter_folder import (
    BaseLayout,
    check_adapter_folder,
    describe_base,
)
from lmray.store.storage.files import folder_digests, sha256_json

if TYPE_CHECKING:
    from lmray.models.types import HFModel

NUM_DIGEST_DIGITS = 12
"""Digest digits in an adapter's name. The digest keeps a server from reusing its cache of an older folder content."""
METRICS_AGE_S = 1.0
"""Maximum age of the server's metrics before they are fetched again."""
METRICS_WANTED_S = 15.0
"""Time after a call of `stats` for which they are kept fresh. Rollouts and evaluation do not read them."""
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
_SAMPLE = re.compile(rf"\n({'|'.join(METRICS)})(?:\{{.*\}})? +(\S+)")
"""The page has hundreds of histogram buckets, over which a full parser would block the event loop."""


@dataclass(frozen=True)
class RemoteModel:
    """What a remote engine needs to know of its model, to validate adapters and images without torch."""

    layout: BaseLayout
    image_tokens: ImageTokens


def describe_model(model: HFModel) -> RemoteModel:
    """`model` needs no weights."""
    return RemoteModel(describe_base(model), ImageTokens(model))


@dataclass(frozen=True)
class RemoteSettings:
    """The settings of a remote engine."""

    name: str
    """The engine's name, for messages."""
    model: RemoteModel
    base: str
    """The base model's name on the server."""
    make_codec: Callable[[Request], CompletionCodec]
    adapter_name: str | None = None
    """Template of an adapter's name on the server. None: adapters are loaded by path, under generated names."""
    max_rank: int | None = None
    stop_token_ids: tuple[int, ...] = ()
    check_targets: Callable[[str, set[str]], None] | None = None
    """Takes an adapter's path and its modules, and raises ArtifactError unless this server applies LoRA to all."""
    max_loras: int | None = None
    """The most adapters in one of the server's batches, if that limit is known."""


@dataclass(frozen=True)
class _ServerAdapter:
    name: str
    folder: Path | None
    """The folder that it is loaded from; None if the server already has it."""
    has_experts: bool = False


class _UsageJoiner:
    """Passes a completion's events on, the last with the cached tokens of its usage, which a stream has after it."""

    def __init__(self, emit: Emit, *, is_usage_later: bool):
        self._emit = emit
        self._is_usage_later = is_usage_later
        self._num_cached_tokens = 0
        self._has_finished = False
        self._last: TokenEvent | None = None
        self._timer: asyncio.TimerHandle | None = None

    def emit(self, event: TokenEvent) -> None:
        if self._has_finished:  # the server went on after a stop token
            return
        if event.finish_reason is None:
            self._emit(event)
            return

        self._has_finished = True
        self._last = event
        if self._is_usage_later:
            self._timer = asyncio.get_running_loop().call_later(DRAIN_TIMEOUT_S, self.flush)
        else:
            self.flush()

    def record_usage(self, usage: dict[str, Any]) -> None:
        self._num_cached_tokens = int((usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0)
        self.flush()

    def flush(self) -> None:
        """Emit the last event, if it is held back."""
        if self._timer is not None:
            self._timer.cancel()
        if (last := self._last) is not None:
            self._last = None
            self._emit(replace(last, num_cached_tokens=self._num_cached_tokens) if self._num_cached_tokens else last)


class RemoteEngine(StreamingEngine[_ServerAdapter]):
    """Calls `/v1/completions`, and loads adapters through vLLM's routes."""

    def __init__(self, server: ServerClient, remote: RemoteSettings, capabilities: Capabilities):
        super().__init__(remote.name, capabilities)
        self._server = server
        self._remote = remote
        self._image_tokens = remote.model.image_tokens
        self._batch_slots = asyncio.Semaphore(capabilities.max_batch_size)
        self._progress_s = time.monotonic()
        """When the server last sent a token, or got a request while it was idle."""
        self._metrics: dict[str, float] = {}
        self._metrics_task: asyncio.Task[None] | None = None
        self._metrics_fetched_s = -math.inf
        self._stats_read_s = -math.inf
        self._pace = TokenPace()
        self._prefills = PrefillClock()

    @property
    def _url(self) -> str:
        return self._server.address.url

    def _make_codec(self, request: Request) -> CompletionCodec:
        if request.images:
            return ImageCodec(request, self._remote.stop_token_ids, self._image_tokens)
        self._image_tokens.locate(request)  # refuses image tokens without images
        return self._remote.make_codec(request)

    def _admit(self, request: Request) -> AbstractAsyncContextManager[Any]:
        """A context within which `request` may be on the server."""
        return self._batch_slots

    async def _generate(self, request: Request, adapter: _ServerAdapter | None, emit: Emit) -> None:
        codec = self._make_codec(request)
        if len(request.sampling.logprob_token_ids) > codec.max_logprob_token_ids:
            await self._generate_in_parts(request, codec.max_logprob_token_ids, adapter, emit)
        else:
            await self._call_server(request, codec, adapter, emit)

    async def _generate_in_parts(self, request: Request, size: int, adapter: _ServerAdapter | None, emit: Emit) -> None:
        """One token, with a call for each `size` of `logprob_token_ids`: in turn, so that the later ones find the
        prompt in the prefix cache."""
        token_ids = request.sampling.logprob_token_ids
        if request.sampling.max_tokens != 1:
            allowed = f"up to {size} with vLLM, unless `max_tokens` is 1"
            raise DataError("logprob_token_ids", f"has {len(token_ids)} ids", allowed=allowed)

        top: list[tuple[int, float]] = []
        first = None
        for start in range(0, len(token_ids), size):
            sampling = SamplingParams(max_tokens=1) if start else request.sampling
            part = replace(request, sampling=replace(sampling, logprob_token_ids=token_ids[start : start + size]))
            events: list[TokenEvent] = []
            await self._call_server(part, self._make_codec(part), adapter, events.append)
            if not events or events[0].logprob is None:
                return  # the response ended prematurely
            first = first or events[0]
            top += events[0].logprob.top

        assert first is not None and first.logprob is not None
        top.sort(key=lambda entry: -entry[1])
        emit(replace(first, logprob=replace(first.logprob, top=tuple(top))))

    async def _call_server(
        self, request: Request, codec: CompletionCodec, adapter: _ServerAdapter | None, emit: Emit
    ) -> None:
        async with self._admit(request):
            if not self._running:
                self._progress_s = time.monotonic()
            self._running += 1
            self._refresh_metrics()
            try:
                await self._stream_completion(request, codec, adapter, emit)
            except ArtifactError:  # before the first token
                if adapter is None or adapter.folder is None:
                    raise
                await self._load(adapter)  # the server restarted or unloaded it
                await self._stream_completion(request, codec, adapter, emit)
            finally:
                self._running -= 1

    async def _stream_completion(
        self, request: Request, codec: CompletionCodec, adapter: _ServerAdapter | None, emit: Emit
    ) -> None:
        model = self._remote.base if adapter is None else adapter.name
        stream_interval = self._pace.count_tokens(request.stream_interval_s, self._server.address.read_timeout_s)
        if isinstance(codec, ImageCodec):
            body = await asyncio.to_thread(codec.make_body, model, stream_interval)
        else:
            body = codec.make_body(model, stream_interval)
            if self._can_fetch_whole(request) and body.get("return_token_ids"):
                body["stream"] = False
                body.pop("stream_options", None)
                body.pop("stream_interval", None)

        # A whole response does not show its first token's time, unless that token is the only one.
        times_prefill = body["stream"] or _is_one_streamed_token(request)
        joiner = _UsageJoiner(emit, is_usage_later="stream_options" in body)
        choices = self._server.stream_choices(
            body, codec.path, traceparent=request.traceparent, on_usage=joiner.record_usage
        )
        try:
            await self._read_choices(choices, codec, joiner.emit, times_prefill=times_prefill)
        finally:
            joiner.flush()

    def _can_fetch_whole(self, request: Request) -> bool:
        """The server is silent until the last token, which must come within the read timeout."""
        if _is_one_streamed_token(request):  # such as a decision: a stream would cost more, and be no sooner
            return True
        max_duration_s = request.sampling.max_tokens * MAX_TOKEN_S
        return not request.is_streamed and max_duration_s <= self._server.address.read_timeout_s

    async def _read_choices(
        self, choices: AsyncGenerator[dict[str, Any], None], codec: CompletionCodec, emit: Emit, *, times_prefill: bool
    ) -> None:
        sent_s = time.monotonic()
        previous_s = None
        async with aclosing(choices):
            async for choice in choices:
                now_s = time.monotonic()
                self._progress_s = now_s
                if previous_s is not None and (token_ids := choice.get("token_ids")):
                    self._pace.record(now_s - previous_s, len(token_ids))

                for event in codec.parse(choice):
                    if previous_s is None and times_prefill:
                        emit(replace(event, prefill_s=self._prefills.record_first_token(sent_s, now_s)))
                    else:
                        emit(event)
                    previous_s = now_s

    async def _load_adapter(self, handle: str, folder: Path) -> _ServerAdapter:
        layout = self._remote.model.layout
        adapter = await asyncio.to_thread(check_adapter_folder, folder, layout)
        check_lora_rank(str(adapter.path), adapter.config, self._remote.max_rank)
        if self._remote.check_targets is not None:
            self._remote.check_targets(str(adapter.path), list_adapted_modules(adapter))
        if (template := self._remote.adapter_name) is not None:
            await asyncio.to_thread(check_named, adapter, folder, layout.parts)
            return _ServerAdapter(await self._resolve_name(handle, template), None)
        await asyncio.to_thread(check_applied, adapter, layout.parts)
        name = f"{handle}-{(await asyncio.to_thread(_digest, adapter.path))[:NUM_DIGEST_DIGITS]}"
        loaded = _ServerAdapter(name, adapter.path, bool(adapter.config["target_parameters"]))
        await self._load(loaded)
        return loaded

    async def _unload_adapter(self, adapter: _ServerAdapter) -> None:
        if adapter.folder is not None:
            response = await self._server.post("/v1/unload_lora_adapter", {"lora_name": adapter.name})
            if response.status_code not in (200, 404):
                raise translate_status(response.status_code, response.content, self._url)

    def stats(self) -> dict[str, Any]:
        self._stats_read_s = time.monotonic()
        self._refresh_metrics()
        stats = super().stats()
        stats["forward"] = f"{self._remote.name}: {self._remote.base} at {shorten_server_url(self._url)}"
        if self._metrics:
            stats["server"] = self._metrics
        if "kv_cache_fraction" in self._metrics:
            stats["kv_cache_usage"] = self._metrics["kv_cache_fraction"]
        return stats

    async def close(self) -> None:
        await super().close()
        if self._metrics_task is not None:
            self._metrics_task.cancel()
            await asyncio.gather(self._metrics_task, return_exceptions=True)
        await self._server.close()

    async def _load(self, adapter: _ServerAdapter) -> None:
        """Make the server load the adapter; another process may already have done so."""
        assert adapter.folder is not None
        name = adapter.name
        where = f"adapter `{adapter.name}`"
        path = str(adapter.folder.resolve())
        body = {"lora_name": name, "lora_path": path, **({"is_3d_lora_weight": True} if adapter.has_experts else {})}
        response = await self._server.post("/v1/load_lora_adapter", body)
        if response.status_code == 200 or (await self._server.list_models()).get(name, {}).get("root") == path:
            return
        message = translate_status(response.status_code, response.content, self._url).found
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
        is_polling = self._metrics_task is not None and not self._metrics_task.done()
        is_old = time.monotonic() - self._metrics_fetched_s >= METRICS_AGE_S
        if not is_polling and (is_old or self._running) and self._are_metrics_wanted():
            self._metrics_task = asyncio.create_task(self._poll_metrics())

    def _are_metrics_wanted(self) -> bool:
        return self._error is None and time.monotonic() - self._stats_read_s < METRICS_WANTED_S

    async def _poll_metrics(self) -> None:
        """Fetch them while requests run, and once after the last."""
        while self._are_metrics_wanted():
            await asyncio.sleep(max(0.0, self._metrics_fetched_s + METRICS_AGE_S - time.monotonic()))
            was_running = self._running > 0
            await self._fetch_metrics()
            if not was_running and not self._running:
                return

    async def _fetch_metrics(self) -> None:
        self._metrics_fetched_s = time.monotonic()
        self._metrics = parse_metrics(await self._server.get_text("/metrics") or "")


def _is_one_streamed_token(request: Request) -> bool:
    return request.is_streamed and request.sampling.max_tokens == 1 and request.sampling.prompt_logprobs is None


def parse_metrics(page: str) -> dict[str, float]:
    """The values of `METRICS` by key: sums over a server's data parallel engines, and the mean of their KV caches."""
    samples: dict[str, list[float]] = defaultdict(list)
    for name, text in _SAMPLE.findall(f"\n{page}"):
        with suppress(ValueError):
            if math.isfinite(value := float(text)):
                samples[METRICS[name]].append(value)

    metrics = {key: sum(values) for key, values in samples.items()}
    if "kv_cache_fraction" in metrics:
        metrics["kv_cache_fraction"] /= len(samples["kv_cache_fraction"])
    return metrics


def _digest(folder: Path) -> str:
    return sha256_json(folder_digests(folder))
