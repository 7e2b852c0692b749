"""Rollout collection: each rank samples and scores the completions for its part of the prompts, and all ranks get all.

Shapes: A completions, grouped by prompt; T tokens of the longest; R reward functions.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch

from lmray.context import RunContext
from lmray.data.base import Example
from lmray.data.chat.control_tokens import decode_output, find_prompt_block
from lmray.data.tokenization.tokenize import prompt_ids
from lmray.engines.base import Asked, Sampled, Sampling
from lmray.heartbeat import PULSE
from lmray.job import TrainJob
from lmray.methods.base import Asking
from lmray.models.loading.load import stop_token_ids
from lmray.rewards.base import Answered
from lmray.storage.files import sha256_json
from lmray.train.interrupts import GivenUpError, now_and_then
from lmray.train.policy import Policy


class _StopRequestedError(Exception):
    """This rank was asked to stop."""


@dataclass(frozen=True)
class Answers:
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

    def total(self, config: Asking) -> torch.Tensor:
        """(A,) the weighted sum of the scores."""
        return self.scores_AR @ torch.tensor([reward.weight for reward in config.rewards], dtype=self.scores_AR.dtype)


class Asker:
    """Samples completions from `policy`, and scores them."""

    def __init__(self, job: TrainJob, tokenizer: Any, policy: Policy, ctx: RunContext):
        config = job.method.asking
        assert config is not None
        self.job, self.tokenizer, self.policy, self.ctx, self.asking = job, tokenizer, policy, ctx, config
        model: Any = policy.model
        self._stop_token_ids = stop_token_ids(model, tokenizer)
        with ctx.together():
            self._scorers = [reward.start(storage=job.storage, device=ctx.device) for reward in config.rewards]

    def prompt(self, example: Example) -> tuple[int, ...]:
        """The prompt's token ids."""
        return prompt_ids(self.tokenizer, example.prompt, example.tools, fixed_date=True)

    def text(self, ids: Sequence[int]) -> str:
        """The text of a completion."""
        return decode_output(self.tokenizer, ids)

    def ask(self, examples: Sequence[Example], *, times: int, temperature: float, of: str) -> Answers:
        """Samples and scores `num_generations` completions per prompt. `label` and the run's seed determine the
        samples, at any world size. Raises StepAborted on a stop request, and the errors of reward functions, on every
        rank."""
        ranks, local = self.ctx.world_size, range(self.ctx.rank, len(examples), self.ctx.world_size)
        tensors, stopped = self._empty(len(examples) * times), 0.0
        with self.ctx.together():
            prompts = {number: self.prompt(examples[number]) for number in local}
            requests = [
                (prompt, self._sampling(prompt, temperature, f"{of} {number} {repeat}"))
                for number, prompt in prompts.items()
                for repeat in range(times)
            ]
            try:
                samples = self._sample(requests, of)
            except _StopRequestedError:
                samples, stopped = [], 1.0
            indices = [number * times + repeat for number in local for repeat in range(times)]
            self._fill(tensors, indices if samples else [], samples, [examples[index // times] for index in indices])
        if self.policy.placed.all_sum(stopped):
            raise GivenUpError("stop")
        if ranks > 1:
            tensors = {name: self.policy.placed.sum_tensor(tensor) for name, tensor in tensors.items()}
        longest = int(tensors["lengths_A"].max())
        return Answers(
            **{name: tensor[:, :longest] if name.endswith("T") else tensor for name, tensor in tensors.items()}
        )

    def _empty(self, count: int) -> dict[str, torch.Tensor]:
        shape = (count, self.asking.max_tokens)
        return {
            "ids_AT": torch.zeros(shape, dtype=torch.int64),
            "logprobs_AT": torch.zeros(shape),
            "lengths_A": torch.zeros(count, dtype=torch.int64),
            "finished_A": torch.zeros(count, dtype=torch.int64),
            "scores_AR": torch.zeros(count, len(self.asking.rewards), dtype=torch.float64),
        }

    def _sampling(self, prompt: Sequence[int], temperature: float, label: str) -> Sampling:
        available = self.job.data.max_length - len(prompt)
        seed = int(sha256_json([self.job.train.seed, label])[:12], 16)
        max_tokens = max(1, min(self.asking.max_tokens, available))
        return Sampling(max_tokens=max_tokens, temperature=temperature, seed=seed, logprobs=0)

    def _sample(self, requests: Sequence[Asked], label: str) -> list[Sampled]:
        def check_stop() -> None:
            if self.ctx.asked_to_stop():
                raise _StopRequestedError

        throttled_check = now_and_then(check_stop)

        def progress(done: int) -> None:
            PULSE.beat(f"completion {done} of {len(requests)}")
            self.ctx.tell(f"completions for {label}", done, len(requests))
            throttled_check()

        if self.ctx.answering is not None:
            folder = self.ctx.scratch / "answering"
            self.job.adapter.save(self.policy.model, folder)
            with PULSE.waiting("waiting for rollout workers"):
                return self.ctx.answering(folder, requests, progress)
        rows = self.asking.engine.max_batch_size
        options = {"stop_token_ids": self._stop_token_ids, "batch_size": rows, "threads": self.ctx.threads}
        return self.policy.sample(requests, progress=progress, **options)

    def _fill(
        self,
        tensors: dict[str, torch.Tensor],
        indices: Sequence[int],
        samples: Sequence[Sampled],
        examples: Sequence[Example],
    ) -> None:
        """Scores this rank's completions, and writes them into `tensors` at `indices`."""
        completions, distinct = [], {id(item): item for item in examples}
        blocks = {key: find_prompt_block(self.tokenizer, self.prompt(item)) for key, item in distinct.items()}
        for index, item, example in zip(indices, samples, examples, strict=False):
            length, finished = len(item.logprobs), len(item.logprobs) > len(item.token_ids)
            tensors["ids_AT"][index, :length] = torch.tensor([token.token_id for token in item.logprobs])
            tensors["logprobs_AT"][index, :length] = torch.tensor([token.logprob for token in item.logprobs])
            tensors["lengths_A"][index], tensors["finished_A"][index] = length, finished
            ids = tuple(token.token_id for token in item.logprobs)
            completions.append(Answered(example, self.text(item.token_ids), length, ids, blocks[id(example)]))
        if completions:
            with PULSE.waiting("scoring completions"):
                scores = [score(completions) for score in self._scorers]
            tensors["scores_AR"][list(indices)] = torch.tensor(scores, dtype=torch.float64).T
