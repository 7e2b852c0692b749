"""The running engine `pooling`. One thread runs the model; inputs that arrive meanwhile join the next passes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch

from lmray.engines.base import Capabilities, EngineConfig, Request, TokenEvent, check_pooling_request
from lmray.errors import CapacityError, LmrayError
from lmray.models.pooling.encoder import EncodedInput, TextEncoder
from lmray.models.pooling.pooler import Pooler, group_by_length
from lmray.models.pooling.spec import get_pooling_task, read_pooling_spec
from lmray.resources.hardware import is_out_of_memory

WHERE = "engine `pooling`"


@dataclass(eq=False)
class _Pending:
    """A request whose `outputs` are being filled in."""

    done: asyncio.Future[None]
    outputs: dict[int, np.ndarray] = field(default_factory=dict)
    size: int = 0


class PoolingEngine:
    """See `lmray.engines.base.Engine`."""

    def __init__(self, config: EngineConfig, model: Any, tokenizer: Any, *, threads: int):
        folder = Path(model.name_or_path)
        task = get_pooling_task(model.config)
        assert task is not None
        self._model = model
        self._pooler = Pooler(folder, TextEncoder(read_pooling_spec(folder, task), tokenizer))
        self.capabilities = Capabilities(config.max_batch_size, 0, config.max_length, model.config.vocab_size)
        self._thread = ThreadPoolExecutor(1, "lmray-pooling", initializer=torch.set_num_threads, initargs=(threads,))
        self._waiting: list[tuple[_Pending, int, EncodedInput]] = []
        """Oldest first, each with its position in its request."""
        self._worker: asyncio.Task[None] | None = None
        self._num_running = 0
        self._failure = None

    async def submit(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        inputs = check_pooling_request(request, self.capabilities)
        if self._failure is not None:
            raise self._failure
        pending = _Pending(asyncio.get_running_loop().create_future(), size=len(inputs))
        self._waiting += [(pending, position, one) for position, one in enumerate(inputs)]
        if self._worker is None or self._worker.done():
            self._worker = asyncio.create_task(self._work())
        await pending.done  # cancelled with its caller, which drops its inputs
        outputs = np.stack([pending.outputs[position] for position in range(pending.size)])
        yield TokenEvent(request.id, None, "length", outputs=outputs.tobytes())

    async def _work(self) -> None:
        while batch := self._take_batch():
            self._num_running = len(batch)
            try:
                inputs = [one for _, _, one in batch]
                outputs = await asyncio.get_running_loop().run_in_executor(self._thread, self._run, inputs)
            except Exception as error:
                self._fail([pending for pending, _, _ in batch], error)
                continue
            finally:
                self._num_running = 0
            for (pending, position, _), output in zip(batch, outputs, strict=True):
                pending.outputs[position] = output
                if len(pending.outputs) == pending.size and not pending.done.done():
                    pending.done.set_result(None)

    def _take_batch(self) -> list[tuple[_Pending, int, EncodedInput]]:
        """The oldest input, and those that are about as long."""
        waiting = [item for item in self._waiting if not item[0].done.done()]
        lengths = [len(one.ids) for _, _, one in waiting]
        groups = group_by_length(lengths, self.capabilities.max_batch_size, self._model.device.type)
        chosen = set(next((group for group in groups if 0 in group), ()))
        self._waiting = [item for index, item in enumerate(waiting) if index not in chosen]
        return [waiting[index] for index in chosen]

    def _run(self, inputs: list[EncodedInput]) -> np.ndarray:
        device = str(self._model.device)
        with torch.inference_mode():
            return self._pooler.pool_inputs(self._model, inputs, batch_size=len(inputs), device=device).cpu().numpy()

    def _fail(self, requests: list[_Pending], error: Exception) -> None:
        """Running out of memory fails only these requests. Anything else may have left the device unusable."""
        if is_out_of_memory(error):
            failure = LmrayError(WHERE, "ran out of memory", hint="lower `engine.max_batch_size` or `max_length`")
        else:
            failure = self._failure = LmrayError(WHERE, f"failed: {type(error).__name__}: {str(error)[:200]}")
            requests = [*requests, *(pending for pending, _, _ in self._waiting)]
        for pending in requests:
            if not pending.done.done():
                pending.done.set_exception(failure)

    async def add_adapter(self, handle: str, folder: Path) -> None:
        raise CapacityError(f"adapter `{handle}`", f"{WHERE} takes no adapters")

    async def remove_adapter(self, handle: str) -> None:
        raise CapacityError(f"adapter `{handle}`", f"{WHERE} takes no adapters")

    def stats(self) -> dict[str, Any]:
        counts = {"waiting": len(self._waiting), "running": self._num_running, "adapters": [], "generated_tokens": 0}
        return counts | {"failure": self._failure and str(self._failure), "forward": "pooling: transformers"}

    async def close(self) -> None:
        self._fail([], RuntimeError("it is closed"))
        if self._worker is not None and not self._worker.done():
            await self._worker
        self._thread.shutdown()
