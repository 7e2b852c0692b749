"""Answers of the model that learns, scored: each rank draws and scores those to its share of the questions, and all get
all of them.

Shapes: A answers, those to a question behind each other, T tokens of the longest, R rewards.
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


class _LeftError(Exception):
    """This rank was asked to stop."""


@dataclass(frozen=True)
class Answers:
    """Answers to questions, on every rank the same."""

    ids_AT: torch.Tensor
    """int64; the token that ended an answer is its last, 0 is behind it."""
    logprobs_AT: torch.Tensor
    """float32; of each token to the engine that drew it."""
    lengths_A: torch.Tensor
    finished_A: torch.Tensor
    """0 for an answer that the limit of tokens ended, else 1."""
    scores_AR: torch.Tensor
    """float64; of each reward, before its weight."""

    def total(self, asking: Asking) -> torch.Tensor:
        """(A,) the rewards added up, each times its weight."""
        return self.scores_AR @ torch.tensor([one.weight for one in asking.rewards], dtype=self.scores_AR.dtype)


class Asker:
    """Asks `policy`, and has its answers scored."""

    def __init__(self, job: TrainJob, tokenizer: Any, policy: Policy, ctx: RunContext):
        asking = job.method.asking
        assert asking is not None
        self.job, self.tokenizer, self.policy, self.ctx, self.asking = job, tokenizer, policy, ctx, asking
        model: Any = policy.model
        self._stops = stop_token_ids(model, tokenizer)
        with ctx.together():
            self._score = [one.start(storage=job.storage, device=ctx.device) for one in asking.rewards]

    def prompt(self, question: Example) -> tuple[int, ...]:
        """The tokens that ask it."""
        return prompt_ids(self.tokenizer, question.prompt, question.tools, fixed_date=True)

    def text(self, ids: Sequence[int]) -> str:
        """What an answer says."""
        return decode_output(self.tokenizer, ids)

    def ask(self, questions: Sequence[Example], *, times: int, temperature: float, of: str) -> Answers:
        """`times` answers to each question. `of`: what they are for; with the run's seed it decides what is drawn, on
        however many ranks. Raises GivenUpError where the run is to stop, and what rewards raise, on every rank."""
        ranks, mine = self.ctx.world_size, range(self.ctx.rank, len(questions), self.ctx.world_size)
        found, left = self._empty(len(questions) * times), 0.0
        with self.ctx.together():
            prompts = {one: self.prompt(questions[one]) for one in mine}
            asked = [
                (prompt, self._sampling(prompt, temperature, f"{of} {one} {time}"))
                for one, prompt in prompts.items()
                for time in range(times)
            ]
            try:
                given = self._drawn(asked, of)
            except _LeftError:
                given, left = [], 1.0
            places = [one * times + time for one in mine for time in range(times)]
            self._fill(found, places if given else [], given, [questions[place // times] for place in places])
        if self.policy.placed.all_sum(left):
            raise GivenUpError("stop")
        if ranks > 1:
            found = {name: self.policy.placed.sum_tensor(tensor) for name, tensor in found.items()}
        longest = int(found["lengths_A"].max())
        return Answers(**{name: one[:, :longest] if name.endswith("T") else one for name, one in found.items()})

    def _empty(self, count: int) -> dict[str, torch.Tensor]:
        wide = (count, self.asking.max_tokens)
        return {
            "ids_AT": torch.zeros(wide, dtype=torch.int64),
            "logprobs_AT": torch.zeros(wide),
            "lengths_A": torch.zeros(count, dtype=torch.int64),
            "finished_A": torch.zeros(count, dtype=torch.int64),
            "scores_AR": torch.zeros(count, len(self.asking.rewards), dtype=torch.float64),
        }

    def _sampling(self, prompt: Sequence[int], temperature: float, of: str) -> Sampling:
        room = self.job.data.max_length - len(prompt)
        seed = int(sha256_json([self.job.train.seed, of])[:12], 16)
        most = max(1, min(self.asking.max_tokens, room))
        return Sampling(max_tokens=most, temperature=temperature, seed=seed, logprobs=0)

    def _drawn(self, asked: Sequence[Asked], of: str) -> list[Sampled]:
        def look() -> None:
            if self.ctx.asked_to_stop():
                raise _LeftError

        looks = now_and_then(look)

        def progress(done: int) -> None:
            PULSE.beat(f"answer {done} of {len(asked)}")
            self.ctx.tell(f"answers of {of}", done, len(asked))
            looks()

        if self.ctx.answering is not None:
            folder = self.ctx.scratch / "answering"
            self.job.adapter.save(self.policy.model, folder)
            with PULSE.waiting("answers of other workers"):
                return self.ctx.answering(folder, asked, progress)
        rows = self.asking.engine.max_batch_size
        how = {"stop_token_ids": self._stops, "batch_size": rows, "threads": self.ctx.threads}
        return self.policy.sample(asked, progress=progress, **how)

    def _fill(
        self, found: dict[str, torch.Tensor], places: Sequence[int], given: Sequence[Sampled], of: Sequence[Example]
    ) -> None:
        """Puts what this rank was `given` to its `places`."""
        answered, questions = [], {id(one): one for one in of}
        blocks = {key: find_prompt_block(self.tokenizer, self.prompt(one)) for key, one in questions.items()}
        for place, one, question in zip(places, given, of, strict=False):
            length, finished = len(one.logprobs), len(one.logprobs) > len(one.token_ids)
            found["ids_AT"][place, :length] = torch.tensor([told.token_id for told in one.logprobs])
            found["logprobs_AT"][place, :length] = torch.tensor([told.logprob for told in one.logprobs])
            found["lengths_A"][place], found["finished_A"][place] = length, finished
            ids = tuple(told.token_id for told in one.logprobs)
            answered.append(Answered(question, self.text(one.token_ids), length, ids, blocks[id(question)]))
        if answered:
            with PULSE.waiting("scores of answers"):
                scores = [score(answered) for score in self._score]
            found["scores_AR"][list(places)] = torch.tensor(scores, dtype=torch.float64).T
