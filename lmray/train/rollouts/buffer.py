"""The rollout buffer: the batch source of online methods. Runs on every rank.

A round samples completions for some prompts, scores them, and trains on them for a fixed number of steps. Before its
first step they are written to the run folder: `rounds/NUMBER.safetensors`, so that a resumed run trains on the same
rollouts, and `rounds/NUMBER.jsonl` for people, one prompt per line with each completion's rewards and advantage. The
first file is deleted once no checkpoint can fall into its round.

With `max_staleness`, the start of a round also submits the next one to the rollout workers, with the current weights.

Shapes: P prompts, K completions per prompt, A = P K, T tokens of the longest completion.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save

from lmray.data.base import Example
from lmray.data.batching.batch import Batch, PackedSequence
from lmray.data.batching.sampler import ShuffleSampler
from lmray.data.caching.examples import deduplicate
from lmray.data.chat.contents import get_digest, list_images
from lmray.data.tokenization.table import IGNORED, TokenizedExample
from lmray.errors import ConfigError
from lmray.evaluate.completions import CompletionRecord, sample_evenly
from lmray.evaluate.thumbnails import save_thumbnails
from lmray.heartbeat import HEARTBEAT
from lmray.job import TrainJob
from lmray.storage.files import sha256_json, write_atomic
from lmray.train.callbacks.base import TrainerCallback, TrainerControl, TrainerState
from lmray.train.example_values import ExampleValues
from lmray.train.micro_batches import MicroBatchCollator
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.record import ROUNDS
from lmray.train.reporting.report import MAX_SHOWN_PROMPTS
from lmray.train.rollouts.collector import RolloutCollector, Rollouts

NUM_EVAL_GENERATIONS = 4
"""Completions sampled per held-out prompt."""
MAX_SAVE_DELAY_STEPS = 10
"""Steps by which a checkpoint may be postponed."""
ROUND_LABEL = "round {}"  # it seeds the sampling: keep it


@dataclass(frozen=True)
class RolloutRound:
    """The training rows and metrics of one round of rollouts."""

    number: int
    rows: Sequence[PackedSequence]
    metrics: Mapping[str, float]


class RolloutBuffer(TrainerCallback):
    """A `BatchSource` that samples from the policy round by round, and the callback that logs the rounds' metrics."""

    can_prefetch = False

    def __init__(self, job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, collator: MicroBatchCollator):
        config = job.method.rollout_config
        assert config is not None
        self.job = job
        self.plan = plan
        self.prepared = prepared
        self.ctx = collator.ctx
        self._config = config
        self._collator = collator
        self._collector = RolloutCollector(job, prepared.tokenizer, collator.policy, self.ctx)
        self.dispatcher = self._collector.dispatcher
        if config.max_staleness and self.dispatcher is None:
            found = "needs rollout workers, and this run was started without them"
            raise ConfigError("method.max_staleness", found, allowed="0", hint="run it as a job of kind `train`")
        self._steps_per_round = config.steps_per_round(plan.rows_per_step)
        self._num_stored_rounds = 2 + (job.train.save_steps + MAX_SAVE_DELAY_STEPS) // self._steps_per_round
        self._sampler = ShuffleSampler(len(prepared.sequences), job.train.seed)
        self._sampling: dict[str, Any] = {"num_generations": config.num_generations, "temperature": config.temperature}
        self._round: RolloutRound | None = None
        self._base_metrics: Mapping[str, float] = {}
        self.example_values: ExampleValues = {}
        """The summed reward and the number of completions of each prompt, in the last evaluation."""

    def get_batch(self, start: int) -> tuple[Sequence[PackedSequence], list[int]]:
        """The rows and indices of the step that follows `start` samples. Samples new rollouts when a round begins."""
        steps = self._steps_per_round
        number, offset = divmod(start // self.plan.rows_per_step, steps)
        if number == offset == 0 and self.job.evaluate.base and self.prepared.eval_sequences:
            self._base_metrics = {name.replace("eval.", "base."): value for name, value in self.evaluate().items()}
        if self._round is None or self._round.number != number:
            self._round = self._load_or_collect(number)
        rows = self._round.rows
        sampler = ShuffleSampler(max(1, len(rows)), self.job.train.seed + number)
        order = sampler.get_indices(0, len(rows) * self._config.num_iterations)
        return rows, order[offset * len(order) // steps : (offset + 1) * len(order) // steps]

    def evaluate(self) -> dict[str, float]:
        """The mean reward of completions for held-out prompts, sampled as in training; without reward functions,
        the objective's mean on them."""
        prompts = sample_evenly(self.prepared.examples.eval, self.job.evaluate.max_examples)
        label = "held-out questions"  # the label seeds the sampling: keep it
        temperature = self._config.temperature
        count = NUM_EVAL_GENERATIONS if self._config.rewards else self._config.num_generations
        rollouts = self._collector.collect(prompts, num_generations=count, temperature=temperature, label=label)
        if self._config.rewards:
            rewards_PK = rollouts.rewards(self._config).view(-1, count)
            self.example_values = {"eval.reward": [(total, count) for total in rewards_PK.sum(dim=1).tolist()]}
            return {"eval.reward": float(rewards_PK.mean())}
        rows = list(self._rows(prompts, rollouts, self._advantages(rollouts), None))
        return {"eval.rollout_loss": self._evaluate_objective(rows)}

    def _evaluate_objective(self, rows: Sequence[PackedSequence]) -> float:
        policy = self._collator.policy
        values_R2 = torch.zeros(len(rows), 2, dtype=torch.float64)
        # One row at a time, as the objective sums over its batch. That costs little beside sampling the rows.
        for batch, loss in self._forward(rows, policy.loss_no_grad, "loss of held-out rollouts", micro_batch=1):
            (row,) = batch.row_indices
            values_R2[row, 0] = float(loss)
            values_R2[row, 1] = policy.objective.count(batch)
        values_R2 = policy.parallel.all_reduce_tensor(values_R2)
        self.example_values = {"eval.rollout_loss": [(total, round(count)) for total, count in values_R2.tolist()]}
        return float(values_R2[:, 0].sum() / values_R2[:, 1].sum())

    def _forward(
        self,
        rows: Sequence[PackedSequence],
        compute: Callable[[Batch], torch.Tensor],
        activity: str,
        *,
        micro_batch: int | None = None,
    ) -> Iterator[tuple[Batch, torch.Tensor]]:
        """This rank's micro-batches of `rows`, with their results. Dummies run too: a sharded model needs all ranks."""
        micro_batches = self._collator.split(rows, range(len(rows)), micro_batch or self._collator.micro_batch)
        for number, batch in enumerate(micro_batches.batches):
            HEARTBEAT.beat(activity)
            result = compute(batch.to(self.ctx.device))
            if number < len(micro_batches.real_batches):
                yield batch, result

    def on_step_end(self, state: TrainerState, metrics: dict[str, float], control: TrainerControl) -> None:
        """Adds a round's metrics to its first step, and the base model's to step 1."""
        if self._round is not None and (state.step - 1) % self._steps_per_round == 0:
            metrics |= self._round.metrics
        if state.step == 1:
            metrics |= self._base_metrics

    def on_train_end(self, state: TrainerState) -> None:
        del self._collator, self._collector

    def _load_or_collect(self, number: int) -> RolloutRound:
        prompts = self._prompts(number)
        timing = dict[str, float]()
        stored = self.ctx.broadcast_from_rank0(lambda: self._read_round(number))
        if self._config.max_staleness:
            self._submit(number)
            self._submit(number + 1)
        if stored is None:
            rollouts = self._collector.collect(prompts, label=ROUND_LABEL.format(number + 1), **self._sampling)
            timing = self.dispatcher.last_metrics if self.dispatcher else {}
            staleness = int(timing.get("train.staleness", 0))
            advantages_A = self._advantages(rollouts)
            old_AT = self._old_logprobs(prompts, rollouts, advantages_A)
            with self.ctx.sync_errors():
                if self.ctx.rank == 0:
                    self._write(number, prompts, rollouts, advantages_A, old_AT=old_AT, staleness=staleness)
        else:
            rollouts, old_AT, staleness = stored
            advantages_A = self._advantages(rollouts)
        metrics = self._round_metrics(rollouts, advantages_A) | _measure_mismatch(rollouts, advantages_A, old_AT)
        metrics |= {"train.staleness": staleness, **timing} if self.dispatcher else {}
        return RolloutRound(number, list(self._rows(prompts, rollouts, advantages_A, old_AT)), metrics)

    def _submit(self, number: int) -> None:
        """Has the rollout workers sample round `number`, unless the run ends before it or an earlier attempt did."""
        assert self.dispatcher is not None
        if number * self._steps_per_round >= self.plan.steps:
            return
        label = ROUND_LABEL.format(number + 1)
        if self.ctx.broadcast_from_rank0(lambda: self._read_round(number) is not None):
            self.dispatcher.discard(label)
        else:
            self._collector.submit(self._prompts(number), label=label, **self._sampling)

    def _read_round(self, number: int) -> tuple[Rollouts, torch.Tensor | None, int] | None:
        return _read(self._path(number), self._hash_prompts(number))

    def _hash_prompts(self, number: int) -> str:
        messages = json.loads(json.dumps([prompt.messages for prompt in self._prompts(number)], default=get_digest))
        return sha256_json([self.plan.run_key, number, messages])

    def _prompts(self, number: int) -> list[Example]:
        count = self._config.num_prompts
        examples, _ = deduplicate(self.prepared.examples.train)
        sources = self.prepared.train.examples.sources
        return [examples[int(sources[row])] for row in self._sampler.get_indices(number * count, (number + 1) * count)]

    def _advantages(self, rollouts: Rollouts) -> torch.Tensor:
        """(A,) the advantage of each completion."""
        rewards_PK = rollouts.rewards(self._config).view(-1, self._config.num_generations)
        advantages_A = self.job.method.advantages(rewards_PK).flatten()
        return advantages_A * rollouts.finished_A if self._config.mask_truncated else advantages_A

    def _rows(
        self, prompts: Sequence[Example], rollouts: Rollouts, advantages_A: torch.Tensor, old_AT: torch.Tensor | None
    ) -> Iterator[PackedSequence]:
        """A training row for each completion with a non-zero advantage."""
        for index in advantages_A.nonzero()[:, 0].tolist():
            example = prompts[index // self._config.num_generations]
            prompt_ids = self._collector.encode_prompt(example)
            length = int(rollouts.lengths_A[index])
            ids = rollouts.ids_AT[index, :length].numpy()
            extras = {
                "advantage": np.array([float(advantages_A[index])], dtype=np.float32),
                "sampler_logprobs": rollouts.logprobs_AT[index, :length].numpy(),
                **({} if old_AT is None else {"old_logprobs": old_AT[index, :length].numpy()}),
            }
            labels = np.concatenate([np.full(len(prompt_ids), IGNORED), ids])
            input_ids = np.concatenate([prompt_ids, ids])
            images = list_images(example.prompt)
            yield (TokenizedExample(input_ids, labels, example.where, extras=extras, images=images),)

    def _old_logprobs(
        self, prompts: Sequence[Example], rollouts: Rollouts, advantages_A: torch.Tensor
    ) -> torch.Tensor | None:
        """(A, T) token log-probabilities under the policy before the round's first step. None without a policy
        gradient, which alone reads them, and for a fresh round of one step, whose own forward pass has them."""
        if not self._config.rewards or not (self._steps_per_round > 1 or self._config.max_staleness):
            return None
        policy = self._collator.policy
        rows = list(self._rows(prompts, rollouts, advantages_A, None))
        old_AT = torch.zeros_like(rollouts.logprobs_AT)
        indices = advantages_A.nonzero()[:, 0].tolist()
        for batch, logprobs_N in self._forward(rows, policy.logprobs_no_grad, "log-probabilities of rollouts"):
            logprobs = logprobs_N.float().cpu().split(batch.completion_lengths)
            for row, row_logprobs in zip(batch.row_indices, logprobs, strict=True):
                old_AT[indices[row], : len(row_logprobs)] = row_logprobs
        return policy.parallel.all_reduce_tensor(old_AT)

    def _round_metrics(self, rollouts: Rollouts, advantages_A: torch.Tensor) -> dict[str, float]:
        return {
            **({"train.reward": float(rollouts.rewards(self._config).mean())} if self._config.rewards else {}),
            "train.answer_tokens": float(rollouts.lengths_A.double().mean()),
            "train.answers_cut": float(1 - rollouts.finished_A.double().mean()),
            "train.answers_learned": float((advantages_A != 0).double().mean()),
        }

    def _path(self, number: int) -> Path:
        return self.ctx.folder / ROUNDS / f"{number + 1:04d}.safetensors"

    def _write(
        self,
        number: int,
        prompts: Sequence[Example],
        rollouts: Rollouts,
        advantages_A: torch.Tensor,
        *,
        old_AT: torch.Tensor | None,
        staleness: int,
    ) -> None:
        path = self._path(number)
        tensors = {item.name: getattr(rollouts, item.name).contiguous() for item in fields(rollouts)}
        tensors |= {} if old_AT is None else {"old_AT": old_AT}
        tensors |= {"staleness": torch.tensor(staleness)} if staleness else {}
        records = self._lines(prompts, rollouts, advantages_A)
        lines = "".join(json.dumps(record, ensure_ascii=False) + "\n" for record in records)

        def write() -> None:
            path.parent.mkdir(exist_ok=True)
            save_thumbnails(prompts[:MAX_SHOWN_PROMPTS], self.ctx.folder)
            write_atomic(path.with_suffix(".jsonl"), lines)
            write_atomic(path, save(tensors, metadata={"asked": self._hash_prompts(number)}))
            self._path(number - self._num_stored_rounds).unlink(missing_ok=True)

        self.ctx.retry(f"writing {path}", write, hint=f"once {path} can be written, the same command resumes")
        self.ctx.flush()

    def _lines(
        self, prompts: Sequence[Example], rollouts: Rollouts, advantages_A: torch.Tensor
    ) -> Iterator[dict[str, Any]]:
        names = [reward.name for reward in self._config.rewards]
        records = zip(
            rollouts.rewards(self._config).tolist(),
            rollouts.scores_AR.tolist(),
            advantages_A.tolist(),
            strict=True,
        )
        sampled = zip(rollouts.ids_AT.tolist(), rollouts.lengths_A.tolist(), rollouts.finished_A.tolist(), strict=True)
        size = self._config.num_generations
        for example in prompts:
            group = [(ids[:length], bool(finished)) for ids, length, finished in islice(sampled, size)]
            texts = self._collector.decode_group(example, group)
            completions = [
                {"answer": text}
                | ({"reward": reward} if names else {})
                | ({"rewards": dict(zip(names, scores, strict=True))} if len(names) > 1 else {})
                | {"learned": round(advantage, 4)}
                for text, (reward, scores, advantage) in zip(texts, islice(records, size), strict=True)
            ]
            shown = CompletionRecord.from_example(example)
            images = {"images": shown.images} if shown.images else {}
            yield {"question": shown.prompt, **images, "expected": shown.expected, "answers": completions}


def _read(path: Path, digest: str) -> tuple[Rollouts, torch.Tensor | None, int] | None:
    """The rollouts, old log-probabilities and staleness at `path`; None if it is missing, corrupt, or for other
    prompts."""
    try:
        with safe_open(path, framework="pt") as file:
            if (file.metadata() or {}).get("asked") != digest:
                return None
            tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
    except (OSError, SafetensorError):
        return None
    old_AT = tensors.pop("old_AT", None)
    staleness = int(tensors.pop("staleness", 0))
    return Rollouts(**tensors), old_AT, staleness


def _measure_mismatch(rollouts: Rollouts, advantages_A: torch.Tensor, old_AT: torch.Tensor | None) -> dict[str, float]:
    """The difference between the sampler's and the trainer's log-probabilities, over the tokens that are trained on."""
    if old_AT is None or not advantages_A.any():
        return {}
    is_trained_AT = (torch.arange(old_AT.shape[1]) < rollouts.lengths_A[:, None]) & (advantages_A != 0)[:, None]
    differences = (old_AT - rollouts.logprobs_AT)[is_trained_AT].abs()
    return {
        "train.sampling_logp_difference": float(differences.mean()),
        "train.sampling_logp_difference_max": float(differences.max()),
    }
