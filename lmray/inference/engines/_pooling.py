"""The running engine `pooling`. One thread runs the model; inputs that arrive meanwhile join the next passes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from lmray.errors import CapacityError, ConfigError, LmrayError
from lmray.inference.engines.base import (
    Capabilities,
    EngineConfig,
    Request,
    TokenEvent,
    check_pooling_request,
    get_model_folder,
)
from lmray.models.pooling.encoder import EncodedInput, TextEncoder
from lmray.models.pooling.pooler import Pooler, group_by_length
from lmray.models.pooling.spec import get_pooling_task, read_pooling_spec
from lmray.scheduling.resources.hardware import is_out_of_memory

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from lmray.models.types import HFModel

WHERE = "engine `pooling`"
PROBE_LENGTH = 8
"""Tokens of the input that shows, after an error, whether the model still runs."""
MAX_CHECKED_LENGTH = 1024
"""A greater `max_length` is not tried at the start: one such input takes a large model minutes on a CPU."""


@dataclass(eq=False)
class _Pending:
    """A request whose `outputs` are being filled in."""

    done: asyncio.Future[None]
    outputs: dict[int, np.ndarray] = field(default_factory=dict)
    size: int = 0


_Item = tuple[_Pending, int, EncodedInput]
"""An input, with its request and its position there."""


class PoolingEngine:
    """See `lmray.inference.engines.base.Engine`."""

    def __init__(self, config: EngineConfig, model: HFModel, tokenizer: PreTrainedTokenizerBase, *, threads: int):
        """Raises ConfigError if the model fails on an input of `config.max_length` tokens, where that is tried."""
        folder = get_model_folder(model)
        task = get_pooling_task(model.config)
        assert task is not None
        self._model = model
        self._pooler = Pooler(folder, TextEncoder(read_pooling_spec(folder, task), tokenizer))
        self.capabilities = Capabilities(config.max_batch_size, 0, config.max_length, model.config.vocab_size)
        self._thread = ThreadPoolExecutor(1, "lmray-pooling", initializer=torch.set_num_threads, initargs=(threads,))
        self._waiting: list[_Item] = []
        """Oldest first."""
        self._worker: asyncio.Task[None] | None = None
        self._num_running = 0
        self._failure: LmrayError | None = None
        if config.max_length <= MAX_CHECKED_LENGTH:
            self._check_length(config.max_length)

    def _check_length(self, max_length: int) -> None:
        """A config may promise more positions than its model has. On a GPU, such an input would stop the replica."""
        try:
            self._thread.submit(self._probe, max_length).result()
        except Exception as error:
            self._thread.shutdown()
            found = f"the model fails on an input of {max_length} tokens: {_summarize(error)}"
            raise ConfigError("engine.max_length", found, hint="set it to what the model can run") from None

    def _probe(self, length: int) -> None:
        """Runs the model on `length` tokens, none of which is padding: RoBERTa gives padding no position."""
        token_id = 0 if self._model.config.pad_token_id else 1
        ids_1T = torch.full((1, length), token_id, device=self._model.device)
        with torch.inference_mode():
            outputs = self._model(input_ids=ids_1T, attention_mask=torch.ones_like(ids_1T))
        outputs[0].sum().item()  # waits for a GPU, which reports errors only then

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
                await self._answer(batch)
            finally:
                self._num_running = 0

    async def _answer(self, batch: list[_Item]) -> None:
        """Fills in the outputs of `batch`. An error fails only the requests that cause it, if the model still runs."""
        loop = asyncio.get_running_loop()
        try:
            outputs = await loop.run_in_executor(self._thread, self._run, [one for _, _, one in batch])
        except Exception as error:
            failure = _translate_error(error)  # the error itself would keep the tensors of the pass alive
        else:
            for (pending, position, _), output in zip(batch, outputs, strict=True):
                pending.outputs[position] = output
                if len(pending.outputs) == pending.size and not pending.done.done():
                    pending.done.set_result(None)
            return

        requests = list(dict.fromkeys(pending for pending, _, _ in batch))
        try:
            await loop.run_in_executor(self._thread, self._probe, min(PROBE_LENGTH, self.capabilities.max_length))
        except Exception as error:
            if not is_out_of_memory(error):  # the device is unusable, as a GPU is after a failed assertion
                self._stop(failure)
        if len(requests) == 1 or self._failure is not None:
            _fail(requests, failure)
            return

        for request in requests:
            if not request.done.done():
                await self._answer([item for item in batch if item[0] is request])

    def _take_batch(self) -> list[_Item]:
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

    def _stop(self, failure: LmrayError) -> None:
        """Fails the waiting requests, and all later ones."""
        self._failure = failure
        _fail([pending for pending, _, _ in self._waiting], failure)

    async def add_adapter(self, handle: str, folder: Path) -> None:
        raise CapacityError(f"adapter `{handle}`", f"{WHERE} takes no adapters")

    async def remove_adapter(self, handle: str) -> None:
        raise CapacityError(f"adapter `{handle}`", f"{WHERE} takes no adapters")

    def stats(self) -> dict[str, Any]:
        counts = {"waiting": len(self._waiting), "running": self._num_running, "adapters": [], "generated_tokens": 0}
        return counts | {"failure": self._failure and str(self._failure), "forward": "pooling: transformers"}

    async def close(self) -> None:
        self._stop(LmrayError(WHERE, "is closed"))
        if self._worker is not None and not self._worker.done():
            await self._worker
        self._thread.shutdown()


def _fail(requests: list[_Pending], failure: LmrayError) -> None:
    for pending in requests:
        if not pending.done.done():
            pending.done.set_exception(failure)


def _translate_error(error: Exception) -> LmrayError:
    if is_out_of_memory(error):
        return LmrayError(WHERE, "ran out of memory", hint="lower `engine.max_batch_size` or `max_length`")
    return LmrayError(WHERE, f"failed: {_summarize(error)}")


def _summarize(error: Exception) -> str:
    return f"{type(error).__name__}: {str(error)[:200]}"
