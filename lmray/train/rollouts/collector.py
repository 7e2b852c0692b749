"""Rollout collection: each rank scores the completions for its part of the prompts, and all ranks get all. A rank also
samples them, unless the job has rollout workers.

Shapes: A completions, grouped by prompt; T tokens of the longest; R reward functions.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from lmray.context import RunContext
from lmray.data.base import Example
from lmray.data.chat.contents import list_images
from lmray.data.responses import Response, decode_output, get_response_format, read_response
from lmray.data.tokenization.tokenize import encode_prompt
from lmray.engines.base import SampledCompletion, SamplingInput, SamplingParams
from lmray.heartbeat import HEARTBEAT
from lmray.job import TrainJob
from lmray.methods.base import RolloutConfig
from lmray.models.loading.load import get_stop_token_ids
from lmray.models.vision.image import Image
from lmray.rewards.base import RewardInput
from lmray.storage.files import sha256_json
from lmray.train.checkpoint import save_weights
from lmray.train.interrupts import StepAbortedError, throttle
from lmray.train.policy import Policy
from lmray.train.rollouts.dispatcher import RolloutDispatcher

SUPPRESS = -100.0
"""The logit bias of a token that must not be sampled."""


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
    """0 for a completion that hit the token limit, else 1."""
    scores_AR: torch.Tensor
    """float64 score of each reward function, before weighting."""

    def rewards(self, config: RolloutConfig) -> torch.Tensor:
        """(A,) the weighted sum of the scores."""
        return self.scores_AR @ torch.tensor([reward.weight for reward in config.rewards], dtype=self.scores_AR.dtype)


class RolloutCollector:
    """Samples completions from `policy`, and scores them."""

    def __init__(self, job: TrainJob, tokenizer: Any, policy: Policy, ctx: RunContext):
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
            self._scorers = [reward.make_scorer(storage=job.storage, device=ctx.device) for reward in config.rewards]

    def encode_prompt(self, example: Example) -> tuple[int, ...]:
        return encode_prompt(self.tokenizer, example.prompt, example.tools, fixed_date=True)

    def decode(self, ids: Sequence[int]) -> str:
        return decode_output(self.tokenizer, ids)

    def decode_group(self, example: Example, completions: Sequence[tuple[Sequence[int], bool]]) -> list[str]:
        """The text that rewards see of each completion of `example`, given as its ids and whether it is finished."""
        # The text depends on the prompt only with a response template, and tokenizing it again takes time.
        prompt = self.encode_prompt(example) if get_response_format(self.tokenizer) else ()
        return [self._read_response(prompt, ids, is_finished).text for ids, is_finished in completions]

    def _read_response(self, prompt: Sequence[int], ids: Sequence[int], is_finished: bool) -> Response:
        """The `ids` of a finished completion end with its stop token."""
        return read_response(self.tokenizer, prompt, ids[:-1] if is_finished else ids, is_complete=is_finished)

    def collect(self, examples: Sequence[Example], *, num_generations: int, temperature: float, label: str) -> Rollouts:
        """Samples and scores `num_generations` completions per prompt. `label` and the run's seed determine them at any
        world size. Raises StepAbortedError on a stop request, and the errors of reward functions, on every rank."""
        if self.dispatcher is None:
            numbers = range(self.ctx.rank, len(examples), self.ctx.world_size)
            make_requests = partial(self._make_requests, examples, numbers, num_generations, temperature, label)
            samples = self._sample_locally(make_requests, label)
        else:
            self.submit(examples, num_generations=num_generations, temperature=temperature, label=label)
            numbers = range(len(examples) if self.ctx.rank == 0 else 0)
            samples = self.dispatcher.wait(label)
        tensors = self._empty(len(examples) * num_generations)
        _fill(tensors, _list_indices(numbers, num_generations), samples)
        tensors = {name: self.policy.parallel.all_reduce_tensor(tensor) for name, tensor in tensors.items()}
        longest = int(tensors["lengths_A"].max())
        trimmed = {name: tensor[:, :longest] if name.endswith("T") else tensor for name, tensor in tensors.items()}
        return Rollouts(**trimmed, scores_AR=self._score(examples, num_generations, trimmed))

    def submit(self, examples: Sequence[Example], *, num_generations: int, temperature: float, label: str) -> None:
        """Has the rollout workers begin what a later `collect` with the same arguments returns. Collective."""
        assert self.dispatcher is not None
        numbers = range(len(examples))
        make_requests = partial(self._make_requests, examples, numbers, num_generations, temperature, label)
        self.dispatcher.submit(label, self._save_adapter, make_requests)

    def _save_adapter(self, folder: Path) -> None:
        hint = f"{self.ctx.scratch} needs space for two adapters; the same command resumes"
        write = partial(self.ctx.retry, f"writing {folder}", hint=hint)
        save_weights(folder, self.policy.parallel, self.job.adapter, self.ctx, write=write)

    def _make_requests(
        self, examples: Sequence[Example], numbers: range, num_generations: int, temperature: float, label: str
    ) -> list[SamplingInput]:
        requests: list[SamplingInput] = []
        for number in numbers:
            prompt = self.encode_prompt(examples[number])
            images = self._list_images(examples[number])
            for repeat in range(num_generations):
                requests.append((prompt, self._sampling(prompt, temperature, f"{label} {number} {repeat}"), images))
        return requests

    def _list_images(self, example: Example) -> tuple[Image, ...]:
        """The prompt's images; with their bytes for rollout workers, whose nodes may lack the files."""
        images = list_images(example.prompt)
        if self.dispatcher is None:
            return images
        return tuple(replace(image, source=image.read_bytes()) for image in images)

    def _empty(self, count: int) -> dict[str, torch.Tensor]:
        shape = (count, self.config.max_tokens)
        return {
            "ids_AT": torch.zeros(shape, dtype=torch.int64),
            "logprobs_AT": torch.zeros(shape),
            "lengths_A": torch.zeros(count, dtype=torch.int64),
            "finished_A": torch.zeros(count, dtype=torch.int64),
        }

    def _sampling(self, prompt: Sequence[int], temperature: float, label: str) -> SamplingParams:
        available = self.job.data.max_length - len(prompt)
        seed = int(sha256_json([self.job.train.seed, label])[:12], 16)
        max_tokens = max(1, min(self.config.max_tokens, available))
        return SamplingParams(
            max_tokens=max_tokens, temperature=temperature, seed=seed, logprobs=0, logit_bias=self._logit_bias
        )

    def _sample_locally(self, make_requests: Callable[[], list[SamplingInput]], label: str) -> list[SampledCompletion]:
        def check_stop() -> None:
            if self.ctx.is_stop_requested():
                raise _StopRequestedError

        throttled_check = throttle(check_stop)

        def progress(done: int) -> None:
            HEARTBEAT.beat(f"completion {done} of {len(requests)}")
            self.ctx.report_progress(f"completions for {label}", done, len(requests))
            throttled_check()

        samples: list[SampledCompletion] | None = None
        with self.ctx.sync_errors(), suppress(_StopRequestedError):
            requests = make_requests()
            samples = self.policy.sample(
                requests,
                progress=progress,
                stop_token_ids=self._stop_token_ids,
                batch_size=self.config.engine.max_batch_size,
                threads=self.ctx.threads,
            )
        if self.policy.parallel.all_reduce_sum(float(samples is None)) or samples is None:
            raise StepAbortedError("stop")
        return samples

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
