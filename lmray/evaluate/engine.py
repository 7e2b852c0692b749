"""Generates an evaluation's completions on an engine of its own, such as vLLM on several GPUs, from saved weights."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import Any

from lmray.engines._gather import gather_or_cancel
from lmray.engines.base import Engine, EngineConfig, Request, SamplingParams
from lmray.errors import ConfigError
from lmray.models.vision.image import Image

HANDLE = "evaluated"


def generate_on_engine(
    config: EngineConfig,
    load: Callable[[], Any],
    adapter_folder: Path | None,
    _model: Any,
    prompts: Sequence[tuple[int, ...]],
    *,
    images: Sequence[Sequence[Image]],
    stop_token_ids: tuple[int, ...],
    max_new_tokens: int,
    threads: int,
    progress: Callable[[int], None],
    **_: Any,
) -> list[list[int]]:
    """With its first three arguments bound, an `EngineFn`: starts the engine on the model that `load` returns, decodes
    greedily with the adapter in `adapter_folder`, if there is one, and stops the engine. Raises the engine's errors."""
    check_engine_length(config, max(map(len, prompts)), max_new_tokens)
    handle, sampling = HANDLE if adapter_folder else None, SamplingParams(max_tokens=max_new_tokens)
    requests = [Request(str(i), ids, sampling, handle, images=tuple(images[i])) for i, ids in enumerate(prompts)]
    config = config.model_copy(update={"max_adapters": int(adapter_folder is not None)})
    engine = config.start(load(), stop_token_ids=stop_token_ids, threads=threads)
    return asyncio.run(_generate_all(engine, adapter_folder, requests, progress))


def check_engine_length(config: EngineConfig, prompt_tokens: int, max_new_tokens: int) -> None:
    """Raises ConfigError if the engine would cut a completion short."""
    if (needed := prompt_tokens + max_new_tokens) > config.max_length:
        found = f"is {config.max_length}, and a prompt of {prompt_tokens} tokens may get {max_new_tokens} more"
        raise ConfigError("evaluate.engine.max_length", found, hint=f"set `evaluate.engine.max_length={needed}`")


async def _generate_all(
    engine: Engine, adapter_folder: Path | None, requests: Sequence[Request], progress: Callable[[int], None]
) -> list[list[int]]:
    slots, num_done = asyncio.Semaphore(engine.capabilities.max_batch_size), 0

    async def generate(request: Request) -> list[int]:
        nonlocal num_done
        async with slots, aclosing(engine.submit(request)) as events:
            ids = [event.token_id async for event in events if event.token_id is not None]
        num_done += 1
        progress(num_done)
        return ids

    try:
        if adapter_folder is not None:
            await engine.add_adapter(HANDLE, adapter_folder)
        return await gather_or_cancel(generate(request) for request in requests)
    finally:
        await engine.close()
