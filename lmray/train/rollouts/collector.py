"""Rollout collection: each rank scores the completions for its part of the prompts, and all ranks get all. A rank also
samples them, unless the job has rollout workers. An episode counts as one completion, made of all its sampled tokens.

Shapes: A completions, grouped by prompt; T tokens of the longest; R reward functions.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from lmray.common.heartbeat import HEARTBEAT
from lmray.common.logs import get_logger
from lmray.components.methods.base import RolloutConfig
from lmray.components.rewards._episodes import score_episodes
from lmray.components.rewards.base import RewardInput
from lmray.context import RunContext
from lmray.data.base import Example
from lmray.data.caching.digests import hash_tokenizer_input
from lmray.data.chat.contents import list_images
from lmray.data.tokenization.tokenize import encode_prompt
from lmray.inference.engines.base import SampledCompletion, SamplingInput, SamplingParams
from lmray.inference.episodes.episode import Episode, check_broken
from lmray.inference.episodes.loop import EpisodeRequest
from lmray.inference.episodes.monitor import ToolMonitor
from lmray.inference.output.responses import Response, decode_output, read_response
from lmray.job import TrainJob
from lmray.models.loading.load import get_stop_token_ids
from lmray.store.storage.files import sha256_json
from lmray.train.guards.interrupts import StepAbortedError, throttle
from lmray.train.rollouts.dispatcher import RolloutDispatcher
from lmray.train.rollouts.worker import RemoteEpisodeRequest, make_episode_runner
from lmray.train.saving.checkpoint import save_weights
from lmray.train.step.policy import Policy

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


SUPPRESS = -100.0
"""The logit bias of a token that must not be sampled."""
logger = get_logger(__name__)


class _StopRequestedError(Exception):
    """This rank was asked to stop."""


@dataclass(frozen=True)
class Rollouts:
    """Scored completions, the same on every rank. Field names are stored in the run folder."""

    ids_AT: torch.Tensor
    """int64 token ids, including the EOS token, padded with 0."""
    logprobs_AT: torch.Tensor
    """float32 token log-probabilities under the engine that sampled them."""
    lengths_A: torch.Tensor
    finished_A: torch.Tensor
    """0 for a completion that hit the token limit, and for an episode that met any limit; else 1."""
    scores_AR: torch.Tensor
    """float64 score of each reward function, before weighting; NaN where it has none. For episodes, a last column has
    the environment's own."""
    episodes: tuple[Episode, ...] = ()

    def rewards(self, config: RolloutConfig) -> torch.Tensor:
        """(A,) the weighted sum of the scores; NaN for a completion without any. A weight of 0 gives no score."""
        weights = [reward.weight for reward in config.rewards] + ([1.0] if config.episodes else [])
        weights_R = torch.tensor(weights, dtype=self.scores_AR.dtype)
        rewards_A = self.scores_AR.nan_to_num() @ weights_R
        if not weights_R.any():
            return rewards_A
        return rewards_A.masked_fill(self.scores_AR[:, weights_R != 0].isnan().all(dim=1), torch.nan)


class RolloutCollector:
    """Samples completions from `policy`, and scores them."""

    def __init__(
        self,
        job: TrainJob,
        tokenizer: PreTrainedTokenizerBase,
        policy: Policy,
        ctx: RunContext,
        examples: Sequence[Example] = (),
    ):
        """`examples` are the training examples, from which a reward takes the notation of their answers."""
        config = job.method.rollout_config
        assert config is not None
        self.job = job
        self.tokenizer = tokenizer
        self.policy = policy
        self.ctx = ctx
        self.config = config
        model: Any = policy.model
        self._stop_token_ids = get_stop_token_ids(model, tokenizer)
        # Training would take a sampled image token for the place of an image.
        image_token_id = getattr(model.config, "image_token_id", None)
        can_be_sampled = image_token_id is not None and image_token_id < model.config.get_text_config().vocab_size
        suppressed = [image_token_id] if can_be_sampled else []
        if policy.teacher is not None:  # it may have no embedding for the student's padding ids
            suppressed += range(policy.teacher.num_tokens, model.config.get_text_config().vocab_size)
        self._logit_bias: Any = tuple((token_id, SUPPRESS) for token_id in suppressed)
        self.dispatcher = RolloutDispatcher(ctx.remote_sampler, ctx) if ctx.remote_sampler else None
        with ctx.sync_errors():
            rewards = [reward.for_examples(examples) for reward in config.rewards]
            self._scorers = [reward.make_scorer(storage=job.storage, device=ctx.device) for reward in rewards]
            self._runner = make_episode_runner(job, tokenizer) if config.episodes and not self.dispatcher else None
        self._tool_monitor = ToolMonitor()
        self._prompt_ids: dict[bytes, tuple[int, ...]] = {}

    def encode_prompt(self, example: Example) -> tuple[int, ...]:
        key = hash_tokenizer_input(example)
        if key not in self._prompt_ids:
            self._prompt_ids[key] = encode_prompt(self.tokenizer, example.prompt, example.tools, fixed_date=True)
        return self._prompt_ids[key]

    def forget_prompts(self, *, keep: Sequence[Example]) -> None:
        """Frees the token ids of all prompts but `keep`."""
        keys = set(map(hash_tokenizer_input, keep))
        self._prompt_ids = {key: ids for key, ids in self._prompt_ids.items() if key in keys}

    def decode(self, ids: Sequence[int]) -> str:
        return decode_output(self.tokenizer, ids)

    def decode_group(self, example: Example, completions: Sequence[tuple[Sequence[int], bool]]) -> list[str]:
        """The text that rewards see of each completion of `example`, given as its ids and whether it is finished."""
        prompt = self.encode_prompt(example)
        return [self._read_response(prompt, ids, is_finished).text for ids, is_finished in completions]

    def _read_response(self, prompt: Sequence[int], ids: Sequence[int], is_finished: bool) -> Response:
        """The `ids` of a finished completion end with its stop token."""
        return read_response(self.tokenizer, prompt, ids[:-1] if is_finished else ids, is_complete=is_finished)

    def collect(
        self, examples: Sequence[Example], *, num_generations: int, temperature: float, label: str, num_greedy: int = 0
    ) -> Rollouts:
        """Samples and scores `num_generations` completions per prompt, of which the last `num_greedy` are greedy.
        `label` and the run's seed determine them at any world size. Raises StepAbortedError on a stop request, and the
        errors of reward functions and environments, on every rank."""
        temperatures = [temperature] * (num_generations - num_greedy) + [0.0] * num_greedy
        if self.dispatcher is None:
            numbers = range(self.ctx.rank, len(examples), self.ctx.world_size)
            samples = self._sample_locally(partial(self._make_requests, examples, numbers, temperatures, label), label)
        else:
            self._submit(examples, temperatures, label)
            numbers = range(len(examples) if self.ctx.rank == 0 else 0)
            samples = self.dispatcher.wait(label)

        count = len(examples) * num_generations
        indices = _list_indices(numbers, num_generations)
        if self.config.episodes:
            episodes = self._gather_episodes(dict(zip(indices, samples, strict=True)), count)
            return self._score_episodes(examples, episodes, label)

        tensors = _make_empty(count, self.config.max_tokens)
        _fill(tensors, indices, samples)
        tensors = {name: self.policy.parallel.all_reduce_tensor(tensor) for name, tensor in tensors.items()}
        longest = int(tensors["lengths_A"].max())
        trimmed = {name: tensor[:, :longest] if name.endswith("T") else tensor for name, tensor in tensors.items()}
        return Rollouts(**trimmed, scores_AR=self._score(examples, num_generations, trimmed), episodes=())

    def submit(self, examples: Sequence[Example], *, num_generations: int, temperature: float, label: str) -> None:
        """Has the rollout workers begin what a later `collect` with the same arguments returns. Collective."""
        self._submit(examples, [temperature] * num_generations, label)

    def _submit(self, examples: Sequence[Example], temperatures: Sequence[float], label: str) -> None:
        assert self.dispatcher is not None
        make_requests = partial(self._make_requests, examples, range(len(examples)), temperatures, label)
        self.dispatcher.submit(label, self._save_adapter, make_requests)

    def _save_adapter(self, folder: Path) -> None:
        hint = f"{self.ctx.scratch} needs space for two adapters; the same command resumes"
        write = partial(self.ctx.retry, f"writing {folder}", hint=hint)
        save_weights(folder, self.policy.parallel, self.job.adapter, self.ctx, write=write)

    def _make_requests(
        self, examples: Sequence[Example], numbers: range, temperatures: Sequence[float], label: str
    ) -> list[Any]:
        """A `SamplingInput` or an `EpisodeRequest` for each of `temperatures`, for each prompt of `numbers`."""
        requests: list[Any] = []
        for number in numbers:
            example = _embed_images(examples[number]) if self.dispatcher else examples[number]
            labels = [f"{label} {number} {repeat}" for repeat in range(len(temperatures))]
            samplings = list(map(self._make_sampling, temperatures, labels))
            if not self.config.episodes:
                requests += self._make_inputs(examples[number], example, samplings)
            elif self.dispatcher:
                template = self.tokenizer.chat_template
                requests += [RemoteEpisodeRequest(example, sampling, template) for sampling in samplings]
            else:
                requests += [EpisodeRequest(example, sampling) for sampling in samplings]
        return requests

    def _make_inputs(
        self, example: Example, with_images: Example, samplings: Sequence[SamplingParams]
    ) -> list[SamplingInput]:
        prompt = self.encode_prompt(example)
        images = list_images(with_images.prompt)
        max_tokens = max(1, min(self.config.max_tokens, self.job.data.max_length - len(prompt)))
        return [(prompt, replace(sampling, max_tokens=max_tokens), images) for sampling in samplings]

    def _make_sampling(self, temperature: float, label: str) -> SamplingParams:
        seed = int(sha256_json([self.job.train.seed, label])[:12], 16)
        return SamplingParams(
            self.config.max_tokens, temperature=temperature, seed=seed, logprobs=0, logit_bias=self._logit_bias
        )

    def _sample_locally(self, make_requests: Callable[[], list[Any]], label: str) -> list[Any]:
        """A `SampledCompletion` or an `Episode` for each request."""

        def check_stop() -> None:
            if self.ctx.is_stop_requested():
                raise _StopRequestedError

        throttled_check = throttle(check_stop)

        def progress(done: int) -> None:
            HEARTBEAT.beat(f"completion {done} of {len(requests)}")
            self.ctx.report_progress(f"completions for {label}", done, len(requests))
            throttled_check()

        samples: list[Any] | None = None
        batch_size = self.config.engine.max_batch_size
        options = {"stop_token_ids": self._stop_token_ids, "threads": self.ctx.threads}
        with self.ctx.sync_errors(), suppress(_StopRequestedError):
            requests = make_requests()
            if self._runner is None:
                samples = self.policy.sample(requests, progress=progress, batch_size=batch_size, **options)
            else:
                run = partial(self.policy.run_workload, **options)
                samples = self._runner.run_inline(requests, run, batch_size=batch_size, progress=progress)
        if self.policy.parallel.all_reduce_sum(float(samples is None)) or samples is None:
            raise StepAbortedError("stop")
        return samples

    def _gather_episodes(self, own: Mapping[int, Episode], count: int) -> tuple[Episode, ...]:
        """The episodes of all ranks, given each rank's by their index. Each byte of the sum comes from one rank."""
        if self.ctx.world_size == 1:
            return tuple(own[index] for index in range(count))

        encoded = {index: json.dumps(episode.to_json()).encode() for index, episode in own.items()}
        sizes_A = torch.tensor([len(encoded.get(index, b"")) for index in range(count)])
        ends = self.policy.parallel.all_reduce_tensor(sizes_A).cumsum(0).tolist()
        buffer = bytearray(ends[-1])
        for index, content in encoded.items():
            buffer[ends[index] - len(content) : ends[index]] = content

        total = self.policy.parallel.all_reduce_tensor(torch.frombuffer(buffer, dtype=torch.uint8)).numpy().tobytes()
        return tuple(Episode.from_json(json.loads(total[start:end])) for start, end in pairwise([0, *ends]))

    def _score_episodes(self, examples: Sequence[Example], episodes: tuple[Episode, ...], label: str) -> Rollouts:
        # Every rank has all episodes, so all ranks raise together.
        warnings = [check_broken(episodes, label), *self._tool_monitor.add(episodes)]
        self._tool_monitor.check()
        for warning in warnings:
            if warning and self.ctx.rank == 0:
                logger.warning(warning)

        size = len(episodes) // len(examples)
        indices = _list_indices(range(self.ctx.rank, len(examples), self.ctx.world_size), size)
        scores_AR = torch.zeros(len(episodes), len(self._scorers) + 1, dtype=torch.float64)
        with self.ctx.sync_errors(), HEARTBEAT.suspend("scoring episodes"):
            own_examples = [examples[index // size] for index in indices]
            own = [episodes[index] for index in indices]
            if scores := score_episodes(self.config.rewards, self._scorers, own_examples, own):
                scores_AR[indices] = torch.tensor(scores, dtype=torch.float64)

        tensors = _make_empty(len(episodes), max(len(episode.logprobs) for episode in episodes))
        for index, episode in enumerate(episodes):
            length = len(episode.logprobs)
            tensors["ids_AT"][index, :length] = torch.tensor(episode.sampled_ids, dtype=torch.int64)
            tensors["logprobs_AT"][index, :length] = torch.tensor(episode.logprobs)
            tensors["lengths_A"][index] = length
            tensors["finished_A"][index] = episode.stop_reason == "answer" or episode.is_broken
        return Rollouts(**tensors, scores_AR=self.policy.parallel.all_reduce_tensor(scores_AR), episodes=episodes)

    def _score(
        self, examples: Sequence[Example], num_generations: int, tensors: dict[str, torch.Tensor]
    ) -> torch.Tensor:
        """(A, R) the scores of the completions in `tensors`. Each rank computes those of its prompts."""
        scores_AR = torch.zeros(len(examples) * num_generations, len(self._scorers), dtype=torch.float64)
        numbers = range(self.ctx.rank, len(examples), self.ctx.world_size)
        indices = _list_indices(numbers, num_generations)
        completions = list[RewardInput]()
        with self.ctx.sync_errors():
            prompts = {number: self.encode_prompt(examples[number]) for number in numbers}
            for index in indices:
                number = index // num_generations
                length = int(tensors["lengths_A"][index])
                ids = tuple(tensors["ids_AT"][index, :length].tolist())
                response = self._read_response(prompts[number], ids, bool(tensors["finished_A"][index]))
                completions.append(RewardInput(examples[number], response.text, length, ids, response.open_markers))
            if completions and self._scorers:
                with HEARTBEAT.suspend("scoring completions"):
                    scores = [score(completions) for score in self._scorers]
                scores_AR[indices] = torch.tensor(scores, dtype=torch.float64).T
        return self.policy.parallel.all_reduce_tensor(scores_AR)


def _embed_images(example: Example) -> Example:
    """`example` with the bytes of its images, for rollout workers, whose nodes may lack the files."""
    messages = []
    for message in example.messages:
        images = tuple(replace(image, source=image.read_bytes()) for image in message.get("images", ()))
        messages.append(message | {"images": images} if images else message)
    return replace(example, messages=tuple(messages))


def _make_empty(count: int, length: int) -> dict[str, torch.Tensor]:
    return {
        "ids_AT": torch.zeros(count, length, dtype=torch.int64),
        "logprobs_AT": torch.zeros(count, length),
        "lengths_A": torch.zeros(count, dtype=torch.int64),
        "finished_A": torch.zeros(count, dtype=torch.int64),
    }


def _list_indices(numbers: range, num_generations: int) -> list[int]:
    """The indices of the completions of the prompts with these `numbers`."""
    return [number * num_generations + repeat for number in numbers for repeat in range(num_generations)]


def _fill(tensors: dict[str, torch.Tensor], indices: Sequence[int], samples: Sequence[SampledCompletion]) -> None:
    """Writes `samples` into `tensors` at `indices`."""
    for index, sample in zip(indices, samples, strict=True):
        length = len(sample.logprobs)
        tensors["ids_AT"][index, :length] = torch.tensor([token.token_id for token in sample.logprobs])
        tensors["logprobs_AT"][index, :length] = torch.tensor([token.logprob for token in sample.logprobs])
        tensors["lengths_A"][index] = length
        tensors["finished_A"][index] = length > len(sample.token_ids)
