"""What steps learn from where a method learns from the model's own answers. Runs on every rank.

A round asks some questions, has the answers scored, and is learned from in a fixed number of steps. Before the first
of these its answers are in the run folder: `rounds/NUMBER.safetensors`, so that a run that died goes on with the same
ones, and `rounds/NUMBER.jsonl` for people: a question a line, each answer with its rewards and what is learned from it.
The first file goes once no checkpoint can be of its round.

Shapes: P questions, K answers to each, A = P K, T tokens of the longest answer, N supervised tokens.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save

from lmray.context import RunContext
from lmray.data.base import Example
from lmray.data.batching.batch import Packed
from lmray.data.batching.sampler import Sampler
from lmray.data.caching.examples import once
from lmray.data.tokenization.table import IGNORED, Tokenised
from lmray.evaluate.completions import sample_evenly
from lmray.job import TrainJob
from lmray.storage.files import sha256_json, write_atomic
from lmray.train.micro_batches import Shares
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.policy import Policy
from lmray.train.record import ROUNDS
from lmray.train.rollouts.collector import Answers, Asker

HELD_OUT = 4
"""Answers to each held-out question."""
LATE = 10
"""Steps by which a checkpoint may come later than it is due."""


@dataclass(frozen=True)
class Round:
    """Answers, and the rows that are learned from them."""

    number: int
    rows: Sequence[Packed]
    metrics: Mapping[str, float]


class Rounds:
    """The rounds of a run, one after the other."""

    def __init__(
        self,
        job: TrainJob,
        plan: TrainPlan,
        prepared: PreparedTraining,
        policy: Policy,
        ctx: RunContext,
        *,
        shares: Shares,
    ):
        asking = job.method.asking
        assert asking is not None
        self.job, self.plan, self.prepared = job, plan, prepared
        self.policy, self.ctx, self.shares = policy, ctx, shares
        self.asking, self.asker = asking, Asker(job, prepared.tokenizer, policy, ctx)
        self.steps = asking.steps(plan.rows_per_step)
        """Of a round."""
        self._kept = 2 + (job.train.save_steps + LATE) // self.steps
        """Rounds whose exact answers stay."""
        self._sampler = Sampler(len(prepared.rows), job.train.seed)
        self._last: Round | None = None
        self._before: Mapping[str, float] = {}

    def of(self, step: int, micro_batch: int) -> tuple[Sequence[Packed], list[int]]:
        """The rows that optimizer step `step` (1, 2, ...) learns from; asks for answers where a round begins."""
        number, place = divmod(step - 1, self.steps)
        if step == 1 and self.job.evaluate.base and self.prepared.eval_rows:
            self._before = {"base.reward": self.held_out()["eval.reward"]}
        if self._last is None or self._last.number != number:
            self._last = self._begun(number, micro_batch)
        rows = self._last.rows
        order = Sampler(max(1, len(rows)), self.job.train.seed + number).rows(0, len(rows) * self.asking.num_passes)
        return rows, order[place * len(order) // self.steps : (place + 1) * len(order) // self.steps]

    def metrics(self, step: int) -> Mapping[str, float]:
        """Of the round that begins with `step`; with the first, of the untouched model."""
        begins = self._last is not None and (step - 1) % self.steps == 0
        return {**(self._last.metrics if self._last and begins else {}), **(self._before if step == 1 else {})}

    def held_out(self) -> dict[str, float]:
        """The mean reward of answers to held-out questions, drawn as those that are learned from."""
        questions = sample_evenly(self.prepared.examples.eval, self.job.evaluate.max_examples)
        how = {"times": HELD_OUT, "temperature": self.asking.temperature}
        answers = self.asker.ask(questions, **how, of="held-out questions")
        return {"eval.reward": float(answers.total(self.asking).mean())}

    def _begun(self, number: int, micro_batch: int) -> Round:
        questions = self._questions(number)
        asked = sha256_json([self.plan.run_key, number, [one.messages for one in questions]])
        kept = self.ctx.agreed(lambda: _read(self._path(number), asked))
        if kept is None:
            how = {"times": self.asking.num_answers, "temperature": self.asking.temperature}
            answers = self.asker.ask(questions, **how, of=f"round {number + 1}")
            lessons_A = self._lessons(answers)
            rows = list(self._rows(questions, answers, lessons_A))
            old_AT = self._old(rows, answers, lessons_A, micro_batch) if self.steps > 1 else None
            with self.ctx.together():
                if self.ctx.rank == 0:
                    self._write(number, questions, answers, lessons_A, old_AT=old_AT, asked=asked)
        else:
            answers, old_AT = kept
            lessons_A = self._lessons(answers)
        return Round(number, list(self._rows(questions, answers, lessons_A, old_AT)), self._told(answers, lessons_A))

    def _questions(self, number: int) -> list[Example]:
        count = self.asking.num_questions
        examples, _ = once(self.prepared.examples.train)
        sources = self.prepared.train.examples.sources
        return [examples[int(sources[row])] for row in self._sampler.rows(number * count, (number + 1) * count)]

    def _lessons(self, answers: Answers) -> torch.Tensor:
        """(A,) what is to be learned from each answer."""
        rewards_PK = answers.total(self.asking).view(-1, self.asking.num_answers)
        lessons_A = self.job.method.lessons(rewards_PK).flatten()
        return lessons_A * answers.finished_A if self.asking.only_finished else lessons_A

    def _rows(
        self,
        questions: Sequence[Example],
        answers: Answers,
        lessons_A: torch.Tensor,
        old_AT: torch.Tensor | None = None,
    ) -> Iterator[Packed]:
        """A row for each answer that something is learned from."""
        for place in lessons_A.nonzero()[:, 0].tolist():
            question = questions[place // self.asking.num_answers]
            prompt, length = self.asker.prompt(question), int(answers.lengths_A[place])
            ids = answers.ids_AT[place, :length].numpy()
            more = {
                "lesson": np.array([float(lessons_A[place])], dtype=np.float32),
                "drawn": answers.logprobs_AT[place, :length].numpy(),
                **({} if old_AT is None else {"old": old_AT[place, :length].numpy()}),
            }
            labels = np.concatenate([np.full(len(prompt), IGNORED), ids])
            yield (Tokenised(np.concatenate([prompt, ids]), labels, question.where, more=more),)

    def _old(self, rows: Sequence[Packed], answers: Answers, lessons_A: torch.Tensor, micro_batch: int) -> torch.Tensor:
        """(A, T) log-likelihoods to the learner, as it is before the round's first step."""
        old_AT = torch.zeros_like(answers.logprobs_AT)
        places = lessons_A.nonzero()[:, 0].tolist()
        mine = range(self.ctx.rank, len(rows), self.ctx.world_size)
        for first in range(0, len(mine), micro_batch):
            part = mine[first : first + micro_batch]
            batch = self.shares.batch(rows, part).to(self.ctx.device)
            told = self.policy.looked(batch).float().cpu().split(batch.answered)
            for row, one in zip(part, told, strict=True):
                old_AT[places[row], : len(one)] = one
        return self.policy.placed.sum_tensor(old_AT)

    def _told(self, answers: Answers, lessons_A: torch.Tensor) -> dict[str, float]:
        return {
            "train.reward": float(answers.total(self.asking).mean()),
            "train.answer_tokens": float(answers.lengths_A.double().mean()),
            "train.answers_cut": float(1 - answers.finished_A.double().mean()),
            "train.answers_learned": float((lessons_A != 0).double().mean()),
        }

    def _path(self, number: int) -> Path:
        return self.ctx.folder / ROUNDS / f"{number + 1:04d}.safetensors"

    def _write(
        self,
        number: int,
        questions: Sequence[Example],
        answers: Answers,
        lessons_A: torch.Tensor,
        *,
        old_AT: torch.Tensor | None,
        asked: str,
    ) -> None:
        path = self._path(number)
        tensors = {one.name: getattr(answers, one.name).contiguous() for one in fields(answers)}
        tensors |= {} if old_AT is None else {"old_AT": old_AT}
        lines = "".join(
            json.dumps(one, ensure_ascii=False) + "\n" for one in self._lines(questions, answers, lessons_A)
        )

        def write() -> None:
            path.parent.mkdir(exist_ok=True)
            write_atomic(path.with_suffix(".jsonl"), lines)
            write_atomic(path, save(tensors, metadata={"asked": asked}))
            self._path(number - self._kept).unlink(missing_ok=True)

        self.ctx.patience(f"writing {path}", write, hint=f"once {path} can be written, the same command goes on")
        self.ctx.preserve()

    def _lines(
        self, questions: Sequence[Example], answers: Answers, lessons_A: torch.Tensor
    ) -> Iterator[dict[str, Any]]:
        """For people, a question a line."""
        names = [one.name for one in self.asking.rewards]
        told = zip(
            answers.ids_AT.tolist(),
            answers.lengths_A.tolist(),
            answers.total(self.asking).tolist(),
            answers.scores_AR.tolist(),
            lessons_A.tolist(),
            strict=True,
        )
        for question in questions:
            given = [
                {"answer": self.asker.text(ids[:length]), "reward": reward}
                | ({"rewards": dict(zip(names, scores, strict=True))} if len(names) > 1 else {})
                | {"learned": round(lesson, 4)}
                for ids, length, reward, scores, lesson in islice(told, self.asking.num_answers)
            ]
            yield {"question": question.prompt[-1]["content"], "expected": question.answer, "answers": given}


def _read(path: Path, asked: str) -> tuple[Answers, torch.Tensor | None] | None:
    """The answers in the file at `path`; None where it is not there, spoilt, or of other questions."""
    try:
        with safe_open(path, framework="pt") as file:
            if (file.metadata() or {}).get("asked") != asked:
                return None
            found = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
    except (OSError, SafetensorError):
        return None
    old_AT = found.pop("old_AT", None)
    return Answers(**found), old_AT
