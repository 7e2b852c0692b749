"""A rollout worker: does not train, but samples completions with the adapters that the trainer sends it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from itertools import groupby, pairwise
from pathlib import Path

from lmray.engines._gather import gather_or_cancel
from lmray.engines._native.loading import load_model_for_engine
from lmray.engines.base import Placement, Request, SampledCompletion, SamplingInput, TokenLogprob
from lmray.job import TrainJob
from lmray.models.kinds import enable_feature_cache
from lmray.models.loading.load import get_stop_token_ids, load_tokenizer
from lmray.models.loading.source import find_job_model
from lmray.resources.hardware import limit_onednn_cache


class RolloutSampler:
    """The job's base model in its method's engine, computing in `dtype`. Raises the errors of loading and starting."""

    def __init__(self, job: TrainJob, *, dtype: str, device: str, threads: int):
        config = job.method.rollout_config
        spec = job.model
        assert config is not None
        limit_onednn_cache()
        engine = config.engine.model_copy(update={"max_length": job.data.max_length})
        source = find_job_model(job)
        model = load_model_for_engine(
            engine,
            source.folder,
            dtype=dtype,
            device=device,
            trust_remote_code=job.model.trust_remote_code,
            quantization=spec.quantization,
            rope_scaling=spec.rope_scaling,
        )
        if engine.needs_weights:
            enable_feature_cache(model, source.digest, dtype, spec.quantization)
        tokenizer = load_tokenizer(source.folder, chat=False, trust_remote_code=job.model.trust_remote_code)
        stops = get_stop_token_ids(model, tokenizer)
        self._loop = asyncio.Runner()
        self._number = 0
        placement = Placement(job.resources.gpus_per_worker)
        self._engine = engine.start_on(placement, model, stop_token_ids=stops, threads=threads, tokenizer=tokenizer)

    def sample(self, adapter: Path, prompts: Sequence[SamplingInput]) -> list[SampledCompletion]:
        """Samples a completion per request with the adapter in that folder. Raises ArtifactError if the engine cannot
        run the adapter unmerged, and the engine's errors."""
        return self._loop.run(self._sample_all(adapter, prompts))

    async def _sample_all(self, adapter: Path, prompts: Sequence[SamplingInput]) -> list[SampledCompletion]:
        self._number += 1
        handle = f"round-{self._number}"
        await self._engine.add_adapter(handle, adapter)
        try:
            requests = (
                Request(f"{handle}-{index}", ids, sampling, handle, images=images[0] if images else ())
                for index, (ids, sampling, *images) in enumerate(prompts)
            )
            return await gather_or_cancel(self._sample_one(request) for request in requests)
        finally:
            await self._engine.remove_adapter(handle)

    async def _sample_one(self, request: Request) -> SampledCompletion:
        ids: list[int] = []
        logprobs: list[TokenLogprob] = []
        async with aclosing(self._engine.submit(request)) as events:
            async for event in events:
                ids += [] if event.token_id is None else [event.token_id]
                logprobs += [] if event.logprob is None else [event.logprob]
        return SampledCompletion(tuple(ids), tuple(logprobs))

    def close(self) -> None:
        self._loop.run(self._engine.close())
        self._loop.close()


def split_requests(requests: Sequence[SamplingInput], num_workers: int) -> list[list[SamplingInput]]:
    """`requests` in order, in at most one part per worker. A prompt's completions stay together, so that one worker
    prefills it and has it in its prefix cache."""
    groups = [list(group) for _, group in groupby(requests, key=lambda request: (request[0], request[2:]))]
    bounds = [worker * len(groups) // num_workers for worker in range(num_workers + 1)]
    parts = [[request for group in groups[start:end] for request in group] for start, end in pairwise(bounds)]
    return [part for part in parts if part]
