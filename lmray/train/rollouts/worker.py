"""A rollout worker: does not train, but samples completions or episodes with the adapters that the trainer sends it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lmray.components.rewards._episodes import list_environment_scorers
from lmray.inference.engines._gather import CompleteFn, complete_on, gather_or_cancel
from lmray.inference.engines._native.loading import load_opened_model
from lmray.inference.engines._remote.timing import MAX_TOKEN_S
from lmray.inference.engines.base import Placement, Request, SampledCompletion, SamplingInput
from lmray.inference.episodes.episode import Episode
from lmray.inference.episodes.loop import EpisodeRequest, EpisodeRunner
from lmray.job import TrainJob
from lmray.models.kinds import enable_feature_cache
from lmray.models.loading.load import get_stop_token_ids
from lmray.models.loading.source import find_job_model
from lmray.scheduling.resources.hardware import limit_onednn_cache

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True)
class RemoteEpisodeRequest(EpisodeRequest):
    chat_template: Any
    """That of the run, which depends on data that a rollout worker does not read."""


def make_episode_runner(job: TrainJob, tokenizer: PreTrainedTokenizerBase) -> EpisodeRunner:
    config = job.method.rollout_config
    assert config is not None and config.episodes is not None
    scorers = list_environment_scorers(config.rewards)
    return EpisodeRunner(config.episodes, tokenizer, max_length=job.data.max_length, scorers=scorers)


class RolloutSampler:
    """The job's base model in its method's engine, computing in `dtype`. Raises the errors of loading and starting."""

    def __init__(self, job: TrainJob, *, dtype: str, device: str, threads: int):
        config = job.method.rollout_config
        spec = job.model
        assert config is not None
        limit_onednn_cache()
        engine = config.engine.model_copy(update={"max_length": job.data.max_length})
        if timeout_s := getattr(engine, "read_timeout_s", None):  # a rollout is not streamed, and comes whole
            engine = engine.model_copy(update={"read_timeout_s": max(timeout_s, config.max_tokens * MAX_TOKEN_S)})
        opened = find_job_model(job).open(trust_remote_code=job.model.trust_remote_code, rope_scaling=spec.rope_scaling)
        model = load_opened_model(engine, opened, dtype=dtype, device=device, quantization=spec.quantization)
        if engine.needs_weights:
            enable_feature_cache(model, opened.digest, dtype, spec.quantization)
        tokenizer = opened.load_tokenizer(chat=False)
        stops = get_stop_token_ids(model, tokenizer)
        self._tokenizer = tokenizer
        self._runner = make_episode_runner(job, tokenizer) if config.episodes else None
        self._task: asyncio.Task[Any] | None = None
        self._is_cancelled = False
        self._loop = asyncio.Runner()
        self._number = 0
        placement = Placement(job.resources.rollout_gpus)
        self._engine = engine.start_on(placement, model, stop_token_ids=stops, threads=threads, tokenizer=tokenizer)

    def sample(self, adapter: Path, prompts: Sequence[Any]) -> list[Any]:
        """A `SampledCompletion` for each `SamplingInput`, or an `Episode` for each `RemoteEpisodeRequest`, with the
        adapter in that folder. Raises ArtifactError if the engine cannot run it unmerged, and the engine's errors."""
        return self._loop.run(self._sample_all(adapter, prompts))

    def cancel(self) -> None:
        """From another thread: makes `sample` close its environments and raise CancelledError, now and from now on."""
        self._is_cancelled = True
        if (task := self._task) is not None:
            task.get_loop().call_soon_threadsafe(task.cancel)

    async def _sample_all(self, adapter: Path, prompts: Sequence[Any]) -> list[Any]:
        self._task = asyncio.current_task()
        if self._is_cancelled:
            raise asyncio.CancelledError

        self._number += 1
        handle = f"round-{self._number}"
        await self._engine.add_adapter(handle, adapter)
        complete = partial(complete_on, self._engine, handle)
        try:
            if self._runner is not None:
                return await self._run_episodes(prompts, complete)
            return await gather_or_cancel(
                _sample_one(f"{handle}-{index}", prompt, complete) for index, prompt in enumerate(prompts)
            )
        finally:
            await self._engine.remove_adapter(handle)

    async def _run_episodes(self, requests: Sequence[RemoteEpisodeRequest], complete: CompleteFn) -> list[Episode]:
        assert self._runner is not None
        self._tokenizer.chat_template = requests[0].chat_template
        return await self._runner.run_all(requests, complete, batch_size=self._engine.capabilities.max_batch_size)

    def close(self) -> None:
        self._task = None
        self._loop.run(self._engine.close())
        self._loop.close()


async def _sample_one(request_id: str, prompt: SamplingInput, complete: CompleteFn) -> SampledCompletion:
    ids, sampling, *images = prompt
    request = Request(request_id, ids, sampling, images=images[0] if images else ())
    events = await complete(request)
    token_ids = tuple(event.token_id for event in events if event.token_id is not None)
    return SampledCompletion(token_ids, tuple(event.logprob for event in events if event.logprob is not None))


def _get_prompt(request: Any) -> Any:
    return request.example if isinstance(request, EpisodeRequest) else (request[0], request[2:])


def split_requests(requests: Sequence[Any], num_workers: int) -> list[list[Any]]:
    """`requests` in order, in at most one part per worker. A prompt's completions stay together, so that one worker
    prefills it and has it in its prefix cache."""
    groups = [list(group) for _, group in groupby(requests, key=_get_prompt)]
    bounds = [worker * len(groups) // num_workers for worker in range(num_workers + 1)]
    parts = [[request for group in groups[start:end] for request in group] for start, end in pairwise(bounds)]
    return [part for part in parts if part]
