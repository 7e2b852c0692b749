"""Runs an evaluation's model on an engine of its own, such as vLLM on several GPUs, from saved weights."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import aclosing, closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np

from lmray.data.batching.batch import PackedSequence
from lmray.data.tokenization.table import IGNORED, TokenizedExample
from lmray.errors import ConfigError, RemoteError
from lmray.inference.engines._gather import Workload, complete_on, gather_or_cancel
from lmray.inference.engines.base import Engine, EngineConfig, Request, SamplingParams, TokenEvent
from lmray.models.vision.image import Image

if TYPE_CHECKING:
    from lmray.models.types import HFModel

T = TypeVar("T")
HANDLE = "evaluated"
POLL_S = 0.5
SCORING = SamplingParams(max_tokens=0, prompt_logprobs=0)


class EngineRunner:
    """Evaluates a model and its adapters, one after the other, on one engine. It starts with the first request, so not
    at all if every result is cached. Its methods raise the engine's errors."""

    def __init__(self, config: EngineConfig, load: Callable[[], HFModel], **start_options: Any):
        """`load` returns the model, which `config.start` gets with `start_options`."""

        def start() -> Engine:
            model = load()
            return config.fit_to(model).start(model, **start_options)

        self._start = start
        self._config = config
        self._loop = asyncio.Runner()
        self._engine: Engine | None = None
        self._selected: tuple[str, Path] | None = None
        self._loaded: tuple[str, Path] | None = None

    def select_adapter(self, handle: str, folder: Path | None) -> None:
        """Later requests use the adapter in `folder`; None: the base model."""
        self._selected = None if folder is None else (handle, folder)

    def generate(
        self,
        _model: object,
        prompts: Sequence[tuple[int, ...]],
        *,
        images: Sequence[Sequence[Image]],
        max_new_tokens: int,
        progress: Callable[[int], None],
        temperature: float = 0.0,
        **_: object,
    ) -> list[list[int]]:
        """An `EngineFn`."""
        check_engine_length(self._config, max(map(len, prompts)), max_new_tokens)

        def read(_: int, events: Sequence[TokenEvent]) -> list[int]:
            return [event.token_id for event in events if event.token_id is not None]

        samplings = (SamplingParams.for_scoring(prompt, max_new_tokens, temperature) for prompt in prompts)
        return self._submit_all(zip(prompts, samplings, images, strict=True), read, progress)

    def compute_losses(
        self, _model: object, rows: Sequence[PackedSequence], *, progress: Callable[[int], None], **_: object
    ) -> list[tuple[float, int]]:
        """A `LossesFn`, from the log-probabilities of each example as a prompt."""
        examples = [example for row in rows for example in row]

        def read(index: int, events: Sequence[TokenEvent]) -> tuple[float, int]:
            return self._sum_loss(examples[index], events[0])

        def report(num_done: int) -> None:
            progress(num_done * len(rows) // len(examples))

        inputs = ((example.input_ids.tolist(), SCORING, example.images) for example in examples)
        return self._submit_all(inputs, read, report)

    def read_next_logprobs(
        self,
        _model: object,
        prompts: Sequence[Sequence[int]],
        token_ids: Sequence[int],
        *,
        progress: Callable[[int], None],
        **_: object,
    ) -> list[list[float]]:
        """A `LogprobsFn`, with the requests of `/v1/decisions`."""
        check_engine_length(self._config, max(map(len, prompts)), 1)

        def read(_: int, events: Sequence[TokenEvent]) -> list[float]:
            by_token = dict(events[0].logprob.top) if events[0].logprob else {}
            if not by_token.keys() >= set(token_ids):
                found = "returned no log-probabilities of the choices"
                raise RemoteError(f"engine `{self._config.name}`", found, hint="remove `evaluate.engine`")
            return [by_token[token_id] for token_id in token_ids]

        sampling = SamplingParams(max_tokens=1, logprob_token_ids=tuple(token_ids))
        return self._submit_all(((prompt, sampling, ()) for prompt in prompts), read, progress)

    def run_workload(self, workload: Workload[T], *, poll: Callable[[], None], **_: object) -> T:
        """A `WorkloadFn`."""
        engine = self._prepare_engine()
        complete = partial(complete_on, engine, self._loaded[0] if self._loaded else None)

        async def run() -> T:
            task = asyncio.ensure_future(workload(complete))
            try:
                while not task.done():
                    poll()
                    await asyncio.wait([task], timeout=POLL_S)
                return task.result()
            finally:
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)

        return self._loop.run(run())

    def close(self) -> None:
        with self._loop:
            if self._engine is not None:
                self._loop.run(self._engine.close())

    def _sum_loss(self, example: TokenizedExample, event: TokenEvent) -> tuple[float, int]:
        if event.prompt_logprobs is None:
            hint = "remove `evaluate.engine`, or keep only tasks that generate"
            raise RemoteError(f"engine `{self._config.name}`", "returned no prompt log-probabilities", hint=hint)
        supervised = (event.prompt_logprobs[position] for position in np.flatnonzero(example.labels != IGNORED))
        losses = [-token.logprob for token in supervised if token is not None]  # the first token has none
        return float(sum(losses)), len(losses)

    def _submit_all(
        self,
        inputs: Iterable[tuple[Sequence[int], SamplingParams, Sequence[Image]]],
        read: Callable[[int, Sequence[TokenEvent]], T],
        progress: Callable[[int], None],
    ) -> list[T]:
        """`read` of each prompt's index and events, in order. Only a batch of requests exists at a time."""
        engine = self._prepare_engine()
        handle = self._loaded[0] if self._loaded else None
        remaining = enumerate(inputs)
        results: dict[int, T] = {}

        async def submit_remaining() -> None:
            for index, (ids, sampling, images) in remaining:
                request = Request(str(index), tuple(ids), sampling, handle, images=tuple(images))
                async with aclosing(engine.submit(request)) as events:
                    results[index] = read(index, [event async for event in events])
                progress(len(results))

        self._loop.run(gather_or_cancel(submit_remaining() for _ in range(engine.capabilities.max_batch_size)))
        return [results[index] for index in range(len(results))]

    def _prepare_engine(self) -> Engine:
        """The engine with the selected adapter alone, so that any number of them takes the memory of one."""
        self._engine = self._engine or self._start()
        if self._loaded != self._selected:
            if self._loaded is not None:
                self._loop.run(self._engine.remove_adapter(self._loaded[0]))
            if self._selected is not None:
                self._loop.run(self._engine.add_adapter(*self._selected))
            self._loaded = self._selected
        return self._engine


def generate_on_engine(
    config: EngineConfig,
    load: Callable[[], HFModel],
    adapter_folder: Path | None,
    *inputs: Any,
    stop_token_ids: tuple[int, ...],
    threads: int,
    **options: Any,
) -> list[list[int]]:
    """Starts the engine on the model that `load` returns, generates with the adapter in `adapter_folder`, if
    there is one, and stops the engine. Raises the engine's errors. With its first three arguments bound, it is an
    `EngineFn`."""
    with _open_runner(config, load, adapter_folder, stop_token_ids=stop_token_ids, threads=threads) as runner:
        return runner.generate(*inputs, **options)


def run_workload_on_engine(
    config: EngineConfig,
    load: Callable[[], HFModel],
    adapter_folder: Path | None,
    workload: Workload[T],
    *,
    stop_token_ids: tuple[int, ...],
    threads: int,
    **options: Any,
) -> T:
    """Like `generate_on_engine`, a `WorkloadFn`."""
    with _open_runner(config, load, adapter_folder, stop_token_ids=stop_token_ids, threads=threads) as runner:
        return runner.run_workload(workload, **options)


def _open_runner(
    config: EngineConfig, load: Callable[[], HFModel], adapter_folder: Path | None, **start_options: Any
) -> closing[EngineRunner]:
    config = config.model_copy(update={"max_adapters": int(adapter_folder is not None)})
    runner = EngineRunner(config, load, **start_options)
    runner.select_adapter(HANDLE, adapter_folder)
    return closing(runner)


def check_engine_length(config: EngineConfig, prompt_tokens: int, max_new_tokens: int) -> None:
    """Raises ConfigError if the engine would cut a completion short."""
    if (needed := prompt_tokens + max_new_tokens) > config.max_length:
        found = f"is {config.max_length}, and a prompt of {prompt_tokens} tokens may get {max_new_tokens} more"
        raise ConfigError("evaluate.engine.max_length", found, hint=f"set `evaluate.engine.max_length={needed}`")
