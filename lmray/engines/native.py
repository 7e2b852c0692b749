"""The embedded engine: continuous batching over any `transformers` causal model, rows of one batch on mixed adapters.

One worker thread owns the model and does the steps; requests reach it through an inbox, tokens come back through the
caller's event loop. Models built like Llama run through a forward of their own: keys and values in blocks that are
shared between requests with a common beginning, prompts read in chunks, all adapters in one pass. Any other model runs
through its own forward: a row of one preallocated block for each request, mixed adapters by PEFT's per-row names. Which
of the two, and why, is `forward` in the engine's stats.
"""

from __future__ import annotations

import os
import shutil
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, ClassVar

import torch
from peft import PeftModel
from pydantic import Field, model_validator

from lmray.components import SPECULATIONS
from lmray.config import Member
from lmray.engines._native.core import Core, Sampler
from lmray.engines._native.decoder import unfit
from lmray.engines._native.grammar import Grammars
from lmray.engines._native.paged_core import BLOCK_SIZE, PagedStepper
from lmray.engines._native.scheduler import Limits
from lmray.engines._native.slot_core import Stepper, check_model
from lmray.engines._native.speculation.base import Speculation
from lmray.engines._native.worker import NativeEngine
from lmray.engines.base import (
    Asked,
    Capabilities,
    EngineConfig,
    Request,
    Sampled,
    Sampling,
    TokenLogprob,
    check_request,
)
from lmray.errors import ConfigError, LmrayError
from lmray.models.loading.adapter_folder import read_adapter_folder
from lmray.models.spec import ModelSpec


class Native(EngineConfig):
    """Runs the model in this process."""

    decides_nothing: ClassVar[frozenset[str]] = EngineConfig.decides_nothing | {
        "max_prefill_tokens",
        "cache_tokens",
        "speculation",
        "torch_compile",
    }
    max_prefill_tokens: Annotated[int, Field(ge=1)] = 512
    """Prompt tokens read in a step, beside one token for each request that generates. Lower: running answers pause
    less."""
    cache_tokens: Annotated[int, Field(ge=1)] | None = None
    """Tokens whose keys and values are kept, also of requests that ended; at least `max_length`. Empty: `max_length`
    for each of `max_batch_size` requests. Where they run out, requests wait, or are read again later. Models that run
    through their own forward always keep that many."""
    speculation: Annotated[Speculation, Member(SPECULATIONS)] | None = None
    """Who proposes tokens ahead of the model. Empty: nobody."""
    torch_compile: bool = False
    """Compiles what stands between the matrix products, at the first requests, with the C++ compiler that `CXX` names,
    else g++, on a GPU with Triton."""

    @model_validator(mode="after")
    def _holds_one_request(self):
        if self.cache_tokens is not None and self.cache_tokens < self.max_length:
            found = f"`cache_tokens` {self.cache_tokens} is below `max_length` {self.max_length}"
            raise ValueError(f"{found}: no request of that length could ever run")
        return self

    @property
    def draft(self) -> str | None:
        return None if self.speculation is None else self.speculation.source

    def with_draft(self, folder: Path) -> Native:
        assert self.speculation is not None
        return self.model_copy(update={"speculation": self.speculation.with_source(folder)})

    def make_stepper(self, model: Any, *, stop_token_ids: tuple[int, ...], tokenizer: Any = None) -> Core:
        """The engine's synchronous core. Raises ConfigError for a model it cannot run."""
        base: Any = model.get_base_model() if isinstance(model, PeftModel) else model
        check_model(base, self.max_length)
        vocab_size = int(base.get_input_embeddings().weight.shape[0])
        grammars = Grammars.of(tokenizer, vocab_size, stop_token_ids)
        sizes = self.max_batch_size, self.max_adapters, self.max_length, vocab_size
        capabilities = Capabilities(*sizes, has_grammars=grammars is not None)
        sampler = Sampler(frozenset(stop_token_ids), grammars)
        reason = unfit(model)
        if reason is not None:
            self._check_forward(reason)
            budget = self.max_prefill_tokens
            return Stepper(model, sampler=sampler, capabilities=capabilities, max_prefill_tokens=budget, reason=reason)
        self._check_compiler(base.device.type)
        told: dict[str, Any] = {"limits": self._limits(), "compiled": self.torch_compile}
        stepper = PagedStepper(model, sampler=sampler, capabilities=capabilities, **told)
        if self.speculation is not None:
            stepper.speculate(self.speculation.start(base, self._limits()), self.speculation.num_tokens)
        return stepper

    def _limits(self) -> Limits:
        per_request = -(-self.max_length // BLOCK_SIZE)
        num_blocks = self.max_batch_size * per_request
        if self.cache_tokens is not None:
            num_blocks = max(self.cache_tokens // BLOCK_SIZE, per_request)
        return Limits(self.max_batch_size, self.max_length, num_blocks, BLOCK_SIZE, self.max_prefill_tokens)

    def check_spec(self, model: ModelSpec) -> None:
        super().check_spec(model)
        if model.quantization and self.speculation is not None:
            raise ValueError("cannot speculate with quantised weights; hint: leave `engine.speculation` out")

    def check(self, model: Any, adapters: Mapping[str, Path]) -> None:
        check_model(model, self.max_length)
        self._check_forward(unfit(model))
        self._check_compiler(model.device.type)
        if self.speculation is not None:
            self.speculation.check(model)
        for folder in adapters.values():
            read_adapter_folder(folder, model)

    def _check_forward(self, reason: str | None) -> None:
        """`reason`: why the model does not run through blocks, where alone several tokens of a row can be read, and
        the forward is ours to compile."""
        asked = {"speculation": self.speculation is not None, "torch_compile": self.torch_compile}
        for name, does in {"speculation": "speculate with", "torch_compile": "compile"}.items():
            if reason is not None and asked[name]:
                found = f"`native` cannot {does} this model: {reason}"
                raise ConfigError(f"engine.{name}", found, hint="leave it out")

    def _check_compiler(self, device_type: str) -> None:
        if not self.torch_compile:
            return
        compiler = os.environ.get("CXX", "g++")
        if not (shutil.which(compiler) if device_type == "cpu" else find_spec("triton")):
            found = f"there is no `{compiler if device_type == 'cpu' else 'triton'}` to compile with"
            raise ConfigError("engine.torch_compile", found, hint="install it, or leave the field out")

    def start(
        self, model: Any, *, stop_token_ids: tuple[int, ...], threads: int, tokenizer: Any = None
    ) -> NativeEngine:
        model.requires_grad_(False)  # frozen weights of layers that share an input are multiplied as one
        stepper = self.make_stepper(model, stop_token_ids=stop_token_ids, tokenizer=tokenizer)
        if isinstance(stepper, PagedStepper):
            stepper.pack()  # the engine is all that runs the model from now on
        return NativeEngine(stepper, threads=threads)


def generate(
    model: Any,
    prompts: list[tuple[int, ...]],
    *,
    stop_token_ids: tuple[int, ...],
    max_new_tokens: int,
    batch_size: int,
    threads: int,
    adapter: str | None = None,
    progress: Callable[[int], None] = lambda num_done: None,
) -> list[list[int]]:
    """Greedy answers to `prompts`, in their order, without the stop token; on the calling thread. The rest as
    `sample` has it."""
    asked = [(prompt, Sampling(max_tokens=max_new_tokens)) for prompt in prompts]
    how: dict[str, Any] = {"batch_size": batch_size, "threads": threads, "adapter": adapter, "progress": progress}
    return [list(one.token_ids) for one in sample(model, asked, stop_token_ids=stop_token_ids, **how)]


def sample(
    model: Any,
    asked: Sequence[Asked],
    *,
    stop_token_ids: tuple[int, ...],
    batch_size: int,
    threads: int,
    adapter: str | None = None,
    progress: Callable[[int], None] = lambda num_done: None,
) -> list[Sampled]:
    """An answer to each of `asked`, in their order; on the calling thread. Prompts that are asked several times are
    read once.

    `adapter` is one that came attached to `model` (`default`), None the base model. `progress` is told how many answers
    are done. `model` is given back as it came. Raises DataError for an empty prompt.
    """
    if not asked:
        return []
    longest = max(len(prompt) + sampling.max_tokens for prompt, sampling in asked)
    common = _common_start([prompt for prompt, _ in asked])
    times = Counter(prompt for prompt, _ in asked)
    again = [one for one in times if times[one] > 1 and len(one) // BLOCK_SIZE > len(common) // BLOCK_SIZE]
    rows = min(batch_size, len(asked))
    config = Native.model_construct(
        max_batch_size=rows,
        max_adapters=0,
        max_length=longest,
        max_prefill_tokens=longest * batch_size,
        cache_tokens=rows * (longest + BLOCK_SIZE) + sum(len(one) + BLOCK_SIZE for one in again),
    )
    stepper = config.make_stepper(model, stop_token_ids=stop_token_ids)
    num_threads = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        if isinstance(stepper, PagedStepper):
            _read(stepper, [common], adapter)
            _read(stepper, again, adapter)
        return _answered(stepper, asked, adapter, progress)
    finally:
        torch.set_num_threads(num_threads)
        stepper.adapters.restore()


def _answered(
    stepper: Core,
    asked: Sequence[Asked],
    adapter: str | None,
    progress: Callable[[int], None],
) -> list[Sampled]:
    for index in sorted(range(len(asked)), key=lambda index: -len(asked[index][0])):  # like lengths share batches
        request = Request(str(index), *asked[index], adapter)
        check_request(request, stepper.capabilities, stepper.adapters.handles)
        stepper.add(request)
    ids: list[list[int]] = [[] for _ in asked]
    logprobs: list[list[TokenLogprob]] = [[] for _ in asked]
    num_done = 0
    while stepper.busy:
        for request_id, outcome in stepper.step():
            if isinstance(outcome, LmrayError):
                raise outcome
            if outcome.token_id is not None:
                ids[int(request_id)].append(outcome.token_id)
            if outcome.logprob is not None:
                logprobs[int(request_id)].append(outcome.logprob)
            num_done += outcome.finish_reason is not None
        progress(num_done)
    return [Sampled(tuple(its_ids), tuple(told)) for its_ids, told in zip(ids, logprobs, strict=True)]


def _read(stepper: PagedStepper, prompts: Sequence[tuple[int, ...]], adapter: str | None) -> None:
    """Reads `prompts` before they are asked: those that are read in one step find nothing of each other's."""
    for index, prompt in enumerate(prompts):
        if len(prompt) >= BLOCK_SIZE:
            request = Request(f"read {index}", prompt, Sampling(max_tokens=0), adapter)
            check_request(request, stepper.capabilities, stepper.adapters.handles)
            stepper.add(request)
    while stepper.busy:
        stepper.step()


def _common_start(prompts: Sequence[tuple[int, ...]]) -> tuple[int, ...]:
    """What all `prompts` begin with, like solved examples; nothing of a single one."""
    first, last = min(prompts), max(prompts)  # what these two share, all share
    common = next((place for place, pair in enumerate(zip(first, last, strict=False)) if len({*pair}) > 1), len(first))
    return first[:common] if len(prompts) > 1 else ()
