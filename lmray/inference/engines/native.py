"""The native engine: continuous batching and multi-LoRA serving for `transformers` causal and image-text models.

One worker thread owns the model and runs the steps. Llama-like models use the paged core: paged attention, prefix
caching, chunked prefill and all adapters in one pass. Other models, those with sliding windows, recurrent layers or
experts among them, use the slot core: their own `forward`, one preallocated KV cache row per request, and PEFT's
mixed-adapter batches. The `forward` statistic says which, and why. Both take images.

Imports of model code are local: an endpoint's driver decodes this config, and runs without torch.
"""

from __future__ import annotations

import asyncio
import math
import os
import shutil
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

from pydantic import Field, model_validator

from lmray.common.logs import get_logger
from lmray.component_types import SPECULATIONS
from lmray.config import Component
from lmray.errors import ConfigError, DataError, LmrayError
from lmray.inference.engines._gather import T, Workload
from lmray.inference.engines._native.blocks import BLOCK_SIZE
from lmray.inference.engines._native.speculation.base import SpeculationConfig
from lmray.inference.engines.base import (
    Capabilities,
    Engine,
    EngineConfig,
    Request,
    SampledCompletion,
    SamplingInput,
    SamplingParams,
    TokenLogprob,
    check_request,
    get_context_length,
    get_vocab_size,
)
from lmray.inference.engines.pooling import Pooling
from lmray.models.chat import HEAD_FILE
from lmray.models.pooling.spec import LABELS, PoolingTask, get_pooling_task
from lmray.models.spec import ModelSpec
from lmray.models.vision.image import Image

if TYPE_CHECKING:
    from torch import nn
    from transformers import PreTrainedTokenizerBase

    from lmray.inference.engines._native.core import EngineCore
    from lmray.inference.engines._native.scheduler import SchedulerConfig
    from lmray.models.types import HFModel

MAX_OFFLINE_PREFILL_TOKENS = 8192
"""Prompt tokens per step of `sample`: enough to fill a GPU, and a bound on the activations."""
logger = get_logger(__name__)


class Native(EngineConfig):
    """Runs the model in this process, with continuous batching and multi-LoRA. For an embedder that decides, it
    is `pooling`, so that a job serves decision models of both kinds."""

    excluded_from_run_key: ClassVar[frozenset[str]] = EngineConfig.excluded_from_run_key.union(
        {"max_prefill_tokens", "cache_tokens", "speculation", "torch_compile"}
    )
    max_prefill_tokens: Annotated[int, Field(ge=1)] = 512
    """Chunked prefill budget: prompt tokens per step, in addition to one token per decoding request. Lower values
    reduce the inter-token latency of running requests."""
    cache_tokens: Annotated[int, Field(ge=1)] | None = None
    """KV cache size in tokens, including the prefix cache; at least `max_length`. Default: `max_length` times
    `max_batch_size`, which models without paged attention always use. When it is full, requests wait or are preempted.
    On a GPU, it is cut to the memory that the weights leave."""
    speculation: Annotated[SpeculationConfig, Component(SPECULATIONS)] | None = None
    """Speculative decoding method. Default: off."""
    torch_compile: bool = False
    """Compile the pointwise operations with `torch.compile` during the first requests. Needs a C++ compiler on CPUs
    (`CXX`, default g++) and Triton on GPUs."""

    @model_validator(mode="after")
    def _check_cache_size(self):
        if self.cache_tokens is not None and self.cache_tokens < self.max_length:
            problem = f"`cache_tokens` {self.cache_tokens} is below `max_length` {self.max_length}"
            raise ValueError(f"{problem}: no request of that length could ever run")
        return self

    @property
    def draft(self) -> str | None:
        return None if self.speculation is None else self.speculation.source

    def with_draft(self, folder: Path) -> Native:
        assert self.speculation is not None
        return self.model_copy(update={"speculation": self.speculation.with_source(folder)})

    def make_core(
        self, model: HFModel, *, stop_token_ids: tuple[int, ...], tokenizer: PreTrainedTokenizerBase | None = None
    ) -> EngineCore:
        """Create the engine's synchronous core. Raises ConfigError for a model that it cannot run."""
        from lmray.inference.engines._images import supports_images
        from lmray.inference.engines._native.core import BatchSampler
        from lmray.inference.engines._native.grammar import GrammarBackend
        from lmray.inference.engines._native.paged_core import PagedCore
        from lmray.inference.engines._native.slot_core import SlotCore, check_model
        from lmray.models.kinds import unwrap_peft

        base = unwrap_peft(model)
        check_model(base, self.max_length)
        vocab_size = get_vocab_size(base)
        grammars = GrammarBackend.create(tokenizer, vocab_size, stop_token_ids)
        capabilities = Capabilities(
            self.max_batch_size,
            self.max_adapters,
            self.max_length,
            vocab_size,
            supports_structured_output=grammars is not None,
            supports_images=supports_images(base),
        )
        sampler = BatchSampler(frozenset(stop_token_ids), grammars)
        reason = self._find_unpaged_reason(model)
        if reason is not None:
            self._check_paged_features(reason)
            budget = self.max_prefill_tokens
            return SlotCore(model, sampler=sampler, capabilities=capabilities, max_prefill_tokens=budget, reason=reason)
        self._check_compiler(base.device.type)
        limits = self._scheduler_config()
        core = PagedCore(model, sampler=sampler, capabilities=capabilities, limits=limits, compiled=self.torch_compile)
        if self.speculation is not None:
            core.enable_speculation(self.speculation.start(base, self._scheduler_config()), self.speculation.num_tokens)
        return core

    def _find_unpaged_reason(self, model: HFModel) -> str | None:
        """Why the paged core cannot run `model`; None if it can."""
        from lmray.inference.engines._native.cache import find_window
        from lmray.inference.engines._native.decoder import find_unsupported_reason

        reason = find_unsupported_reason(model)
        window = find_window(model.config)
        if reason is None and window is not None and window < self.max_length:
            return f"`max_length` {self.max_length} exceeds its sliding window of {window} tokens"
        return reason

    def choose_cache_sizes(self, model: HFModel, num_sequences: int) -> dict[str, int]:
        """The fields that limit the KV cache to `num_sequences` of `max_length` tokens; none if it is no larger."""
        if self._find_unpaged_reason(model) is not None:  # each sequence of the batch has a row of the cache
            return {"max_batch_size": num_sequences} if num_sequences < self.max_batch_size else {}
        wanted = self.cache_tokens or self.max_batch_size * self.max_length
        num_tokens = num_sequences * self.max_length
        return {"cache_tokens": num_tokens} if num_tokens < wanted else {}

    def measure_cache_sizes(self, model: HFModel) -> dict[str, int]:
        """The fields that make the KV cache fit beside `model` on its GPU, which commits all of it at once."""
        from lmray.inference.engines._native.memory import measure_cache_capacity

        num_sequences = measure_cache_capacity(model, self.max_length, draft=self.draft)
        return {} if num_sequences is None else self.choose_cache_sizes(model, num_sequences)

    def _fit_to_free_memory(self, model: HFModel) -> Native:
        sizes = self.measure_cache_sizes(model)
        for name, value in sizes.items():
            logger.warning(f"`engine.{name}` is cut to {value}, so that the KV cache fits into the GPU's free memory")
        return self.model_copy(update=sizes)

    def _scheduler_config(self) -> SchedulerConfig:
        from lmray.inference.engines._native.scheduler import SchedulerConfig

        per_request = math.ceil(self.max_length / BLOCK_SIZE)
        num_blocks = self.max_batch_size * per_request
        if self.cache_tokens is not None:
            num_blocks = max(self.cache_tokens // BLOCK_SIZE, per_request)
        return SchedulerConfig(self.max_batch_size, self.max_length, num_blocks, BLOCK_SIZE, self.max_prefill_tokens)

    def check_spec(self, model: ModelSpec) -> None:
        super().check_spec(model)
        if model.quantization and self.speculation is not None:
            raise ValueError("speculative decoding needs unquantized weights; hint: remove `engine.speculation`")

    def choose_pooling(self, folder: Path, source: str) -> PoolingTask | None:
        return "embed" if (folder / HEAD_FILE).is_file() else None

    def fit_to(self, model: HFModel) -> EngineConfig:
        if task := get_pooling_task(model.config):
            return self._to_pooling(task).fit_to(model)
        return super().fit_to(model)

    def _to_pooling(self, task: PoolingTask) -> Pooling:
        """Raises ConfigError for a field that only generation has."""
        for name, field in Native.model_fields.items():
            if name not in Pooling.model_fields and getattr(self, name) != field.default:
                raise ConfigError(f"engine.{name}", f"does not apply to {LABELS[task]}", hint="remove it")
        return Pooling(max_batch_size=self.max_batch_size, max_length=self.max_length)

    def check(self, model: HFModel, adapters: Mapping[str, Path]) -> None:
        from lmray.inference.engines._native.slot_core import check_model
        from lmray.models.loading.adapter_folder import read_adapter_folder

        if task := get_pooling_task(model.config):
            self._to_pooling(task).check(model, adapters)
            return

        check_model(model, self.max_length)
        self._check_paged_features(self._find_unpaged_reason(model))
        self._check_compiler(model.device.type)
        if self.speculation is not None:
            self.speculation.check(model)
        for folder in adapters.values():
            read_adapter_folder(folder, model)

    def _check_paged_features(self, reason: str | None) -> None:
        """Speculative decoding and compilation need the paged core; `reason` says why the model cannot use it."""
        enabled = {"speculation": self.speculation is not None, "torch_compile": self.torch_compile}
        for name, action in {"speculation": "use speculative decoding with", "torch_compile": "compile"}.items():
            if reason is not None and enabled[name]:
                problem = f"`native` cannot {action} this model: {reason}"
                raise ConfigError(f"engine.{name}", problem, hint="remove the field")

    def _check_compiler(self, device_type: str) -> None:
        if not self.torch_compile:
            return
        compiler = os.environ.get("CXX", "g++")
        if not (shutil.which(compiler) if device_type == "cpu" else find_spec("triton")):
            problem = f"there is no `{compiler if device_type == 'cpu' else 'triton'}` to compile with"
            raise ConfigError("engine.torch_compile", problem, hint="install it, or remove the field")

    def start(
        self,
        model: HFModel,
        *,
        stop_token_ids: tuple[int, ...],
        threads: int,
        tokenizer: PreTrainedTokenizerBase | None = None,
    ) -> Engine:
        if task := get_pooling_task(model.config):
            pooling = self._to_pooling(task)
            return pooling.start(model, stop_token_ids=stop_token_ids, threads=threads, tokenizer=tokenizer)

        from lmray.inference.engines._native.paged_core import PagedCore
        from lmray.inference.engines._native.worker import NativeEngine

        model.requires_grad_(False)  # lets layers that share an input be fused
        core = self._fit_to_free_memory(model).make_core(model, stop_token_ids=stop_token_ids, tokenizer=tokenizer)
        if isinstance(core, PagedCore):
            core.pack()  # only the engine runs the model from here on
        return NativeEngine(core, threads=threads)


def generate(
    model: nn.Module,
    prompts: list[tuple[int, ...]],
    *,
    stop_token_ids: tuple[int, ...],
    max_new_tokens: int,
    batch_size: int,
    threads: int,
    adapter: str | None = None,
    progress: Callable[[int], None] = lambda num_done: None,
    images: Sequence[tuple[Image, ...]] | None = None,
    temperature: float = 0.0,
) -> list[list[int]]:
    """Repeatable completions of `prompts`, in order and without the stop token. `images` has those of each prompt. See
    `sample` for the other arguments."""
    if images is not None and len(images) != len(prompts):
        allowed = "one tuple for each prompt, empty if it has no image"
        raise DataError("images", f"has {len(images)} entries for {len(prompts)} prompts", allowed=allowed)
    inputs = [
        (prompt, SamplingParams.for_scoring(prompt, max_new_tokens, temperature), images[index] if images else ())
        for index, prompt in enumerate(prompts)
    ]
    outputs = sample(
        model,
        inputs,
        stop_token_ids=stop_token_ids,
        batch_size=batch_size,
        threads=threads,
        adapter=adapter,
        progress=progress,
    )
    return [list(output.token_ids) for output in outputs]


def sample(
    model: Any,
    inputs: Sequence[SamplingInput],
    *,
    stop_token_ids: tuple[int, ...],
    batch_size: int,
    threads: int,
    adapter: str | None = None,
    progress: Callable[[int], None] = lambda num_done: None,
) -> list[SampledCompletion]:
    """Sample one completion per prompt, in order, on the calling thread. A repeated prompt is prefilled once.

    `adapter` names one attached to `model` (`default`); None is the base model. `progress` receives the number of
    finished completions. Fewer than `batch_size` run at once if their KV cache does not fit into the GPU's free memory.
    `model` is restored afterwards. Raises DataError for a prompt that is empty or does not match its images.
    """
    from lmray.inference.engines._images import ImageTokens
    from lmray.inference.engines._native.paged_core import PagedCore

    if not inputs:
        return []
    requests = [
        Request(str(index), ids, sampling, adapter, images=tuple(rest[0]) if rest else ())  # type: ignore[misc]
        for index, (ids, sampling, *rest) in enumerate(inputs)
    ]
    longest = max(len(request.prompt_ids) + request.sampling.max_tokens for request in requests)
    longest = min(longest, get_context_length(model) or longest)  # a completion ends where the context does
    common = _common_prefix([request.prompt_ids for request in requests], ImageTokens(model).token_id)
    counts = Counter((request.prompt_ids, request.images) for request in requests)
    repeated = [key for key in counts if counts[key] > 1 and len(key[0]) // BLOCK_SIZE > len(common) // BLOCK_SIZE]
    num_seqs = min(batch_size, len(inputs))
    config = Native.model_construct(
        max_batch_size=num_seqs,
        max_adapters=0,
        max_length=longest,
        max_prefill_tokens=min(longest * batch_size, MAX_OFFLINE_PREFILL_TOKENS),
        cache_tokens=num_seqs * (longest + BLOCK_SIZE) + sum(len(prompt) + BLOCK_SIZE for prompt, _ in repeated),
    )
    with _running_core(config, model, stop_token_ids=stop_token_ids, threads=threads) as core:
        if isinstance(core, PagedCore):
            _warm_prefix_cache(core, [(common, ())], adapter)
            _warm_prefix_cache(core, repeated, adapter)
        return _run_to_completion(core, requests, progress)


def run_workload(
    model: Any,
    workload: Workload[T],
    *,
    stop_token_ids: tuple[int, ...],
    batch_size: int,
    max_length: int,
    threads: int,
    adapter: str | None = None,
    poll: Callable[[], None] = lambda: None,
) -> T:
    """Like `sample`, for requests of up to `max_length` tokens that are not known in advance. `poll` is called at least
    every second between steps, and may raise to end the work."""
    from lmray.inference.engines._native.inline import InlineEngine

    config = Native.model_construct(
        max_batch_size=batch_size,
        max_adapters=0,
        max_length=max_length,
        max_prefill_tokens=min(max_length * batch_size, MAX_OFFLINE_PREFILL_TOKENS),
        cache_tokens=batch_size * (max_length + BLOCK_SIZE),
    )
    with _running_core(config, model, stop_token_ids=stop_token_ids, threads=threads) as core:
        return asyncio.run(InlineEngine(core, adapter).run(workload, poll))


@contextmanager
def _running_core(
    config: Native, model: HFModel, *, stop_token_ids: tuple[int, ...], threads: int
) -> Iterator[EngineCore]:
    """A core for a model that others use too, and that may have been loaded with an attention that takes no mask."""
    import torch

    from lmray.inference.engines._native.slot_core import SUPPORTED_ATTENTION
    from lmray.models.layers import use_attention

    attention = model.config.get_text_config()._attn_implementation
    with use_attention(model.config, attention if attention in SUPPORTED_ATTENTION else "sdpa"):
        sizes = config.measure_cache_sizes(model)
        if sizes:
            _warn_of_cut_cache()
        core = config.model_copy(update=sizes).make_core(model, stop_token_ids=stop_token_ids)
        num_threads = torch.get_num_threads()
        torch.set_num_threads(threads)
        try:
            yield core
        finally:
            torch.set_num_threads(num_threads)
            core.adapters.restore()


@cache
def _warn_of_cut_cache() -> None:
    """Warns once in a process, since an online method samples at every step."""
    logger.warning("fewer completions may run at once, so that the KV cache fits into the GPU's free memory")


def _run_to_completion(
    core: EngineCore, requests: Sequence[Request], progress: Callable[[int], None]
) -> list[SampledCompletion]:
    """Run `requests`, whose ids are their indices."""
    for request in sorted(requests, key=lambda request: -len(request.prompt_ids)):  # batch similar lengths
        check_request(request, core.capabilities, core.adapters.handles)
        core.add(request)
    ids: list[list[int]] = [[] for _ in requests]
    logprobs: list[list[TokenLogprob]] = [[] for _ in requests]
    num_done = 0
    while core.has_unfinished_requests:
        for request_id, output in core.step():
            if isinstance(output, LmrayError):
                raise output
            if output.token_id is not None:
                ids[int(request_id)].append(output.token_id)
            if output.logprob is not None:
                logprobs[int(request_id)].append(output.logprob)
            num_done += output.finish_reason is not None
        progress(num_done)
    return [SampledCompletion(tuple(tokens), tuple(values)) for tokens, values in zip(ids, logprobs, strict=True)]


def _warm_prefix_cache(
    core: EngineCore, prompts: Sequence[tuple[tuple[int, ...], tuple[Image, ...]]], adapter: str | None
) -> None:
    """Prefill `prompts` ahead of time: requests that are prefilled in the same step cannot share blocks."""
    for index, (prompt, images) in enumerate(prompts):
        if len(prompt) >= BLOCK_SIZE:
            request = Request(f"prefill {index}", prompt, SamplingParams(max_tokens=0), adapter, images=images)
            check_request(request, core.capabilities, core.adapters.handles)
            core.add(request)
    while core.has_unfinished_requests:
        core.step()


def _common_prefix(prompts: Sequence[tuple[int, ...]], image_token_id: int | None = None) -> tuple[int, ...]:
    """The common prefix of `prompts`, such as few-shot examples, up to the first image; empty for a single prompt."""
    first, last = min(prompts), max(prompts)  # the lexicographic extremes share the least
    common = next((index for index, pair in enumerate(zip(first, last, strict=False)) if len({*pair}) > 1), len(first))
    common = first.index(image_token_id) if image_token_id in first[:common] else common
    return first[:common] if len(prompts) > 1 else ()
