"""A worker that does not train: it answers with the adapters that it is sent, for a method that learns from that."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from pathlib import Path

from lmray.engines._gather import all_of
from lmray.engines._native.loading import load_for
from lmray.engines.base import Asked, Request, Sampled, TokenLogprob
from lmray.job import TrainJob
from lmray.models.loading.load import load_tokenizer, stop_token_ids
from lmray.models.loading.source import model_of
from lmray.resources.hardware import keep_few_products


class Answerer:
    """The base model of `job` in the engine that its method names, computing in `dtype`. Raises what loading it and
    starting the engine raise."""

    def __init__(self, job: TrainJob, *, dtype: str, device: str, threads: int):
        asking, spec = job.method.asking, job.model
        assert asking is not None
        keep_few_products()
        engine, found = asking.engine.model_copy(update={"max_length": job.data.max_length}), model_of(job)
        how = {"quantization": spec.quantization, "rope_scaling": spec.rope_scaling}
        model = load_for(
            engine, found.folder, dtype=dtype, device=device, trust_remote_code=job.model.trust_remote_code, **how
        )
        tokenizer = load_tokenizer(found.folder, chat=False, trust_remote_code=job.model.trust_remote_code)
        stops = stop_token_ids(model, tokenizer)
        self._loop, self._number = asyncio.Runner(), 0
        self._engine = engine.start(model, stop_token_ids=stops, threads=threads, tokenizer=tokenizer)

    def answer(self, adapter: Path, asked: Sequence[Asked]) -> list[Sampled]:
        """Answers to `asked` with the adapter in that folder. Raises ArtifactError for one that the engine cannot run
        beside its model, and what the engine raises."""
        return self._loop.run(self._answers(adapter, asked))

    async def _answers(self, adapter: Path, asked: Sequence[Asked]) -> list[Sampled]:
        self._number += 1
        handle = f"round-{self._number}"
        await self._engine.add_adapter(handle, adapter)
        try:
            requests = (Request(f"{handle}-{place}", *one, handle) for place, one in enumerate(asked))
            return await all_of(self._answer(request) for request in requests)
        finally:
            await self._engine.remove_adapter(handle)

    async def _answer(self, request: Request) -> Sampled:
        ids: list[int] = []
        told: list[TokenLogprob] = []
        async with aclosing(self._engine.submit(request)) as events:
            async for event in events:
                ids += [] if event.token_id is None else [event.token_id]
                told += [] if event.logprob is None else [event.logprob]
        return Sampled(tuple(ids), tuple(told))

    def close(self) -> None:
        """Ends the engine."""
        self._loop.run(self._engine.close())
        self._loop.close()
