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
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from functools import partial
from itertools import chain
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save

from lmray.common.heartbeat import HEARTBEAT
from lmray.common.logs import get_logger
from lmray.data.base import Example
from lmray.data.batching.batch import Batch, PackedSequence
from lmray.data.batching.sampler import ShuffleSampler
from lmray.data.caching.examples import deduplicate
from lmray.data.chat.contents import get_digest, list_images
from lmray.data.tokenization.table import IGNORED, TokenizedExample
from lmray.errors import ConfigError
from lmray.evaluate.completions import CompletionRecord, sample_evenly
from lmray.evaluate.thumbnails import save_thumbnails
from lmray.inference.episodes.episode import Episode, Row
from lmray.job import TrainJob
from lmray.store.storage.files import sha256_json, write_atomic
from lmray.train.callbacks.base import TrainerCallback, TrainerControl, TrainerState
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.record import ROUNDS
from lmray.train.reporting.report import MAX_SHOWN_PROMPTS
from lmray.train.rollouts.collector import RolloutCollector, Rollouts
from lmray.train.step.micro_batches import MicroBatchCollator
from lmray.train.validation.example_values import ExampleValues

NUM_EVAL_GENERATIONS = 4
"""Completions sampled per held-out prompt."""
MAX_SAVE_DELAY_STEPS = 10
"""Steps by which a checkpoint may be postponed."""
ROUND_LABEL = "round {}"  # it seeds the sampling: keep it
logger = get_logger(__name__)
Rows = list[PackedSequence]

EPISODES = "episodes"
"""The tensor with the bytes of their JSON; a file's metadata would be too small for it."""


@dataclass(frozen=True)
class RolloutRound:
    """The training rows and metrics of one round of rollouts."""

    number: int
    rows: Sequence[PackedSequence]
    metrics: Mapping[str, float]
    groups: Sequence[range]
    """The indices of each completion's rows, which train in one step. Only an episode has several."""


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
        self._collector = RolloutCollector(job, prepared.tokenizer, collator.policy, self.ctx, prepared.examples.train)
        self.dispatcher = self._collector.dispatcher
        self._steps_per_round = config.steps_per_round(plan.rows_per_step)
        assert job.save_steps is not None
        self._num_stored_rounds = 2 + (job.save_steps + MAX_SAVE_DELAY_STEPS) // self._steps_per_round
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
        groups = self._round.groups
        sampler = ShuffleSampler(max(1, len(groups)), self.job.train.seed + number)
        order = sampler.get_indices(0, len(groups) * self._config.num_iterations)
        chosen = order[offset * len(order) // steps : (offset + 1) * len(order) // steps]
        return self._round.rows, [row for group in chosen for row in groups[group]]

    def evaluate(self) -> dict[str, float]:
        """The mean reward of completions for held-out prompts, sampled as in training and greedy; without rewards, the
        objective's mean on them."""
        prompts = sample_evenly(self.prepared.examples.eval, self.job.evaluate.max_examples)
        label = "held-out questions"  # the label seeds the sampling: keep it
        collect = partial(self._collector.collect, prompts, temperature=self._config.temperature, label=label)
        if not self._config.is_scored:
            rollouts = collect(num_generations=self._config.num_generations)
            by_completion = self._make_rows(prompts, rollouts, self._advantages(rollouts), None)
            return {"eval.rollout_loss": self._evaluate_objective(list(chain.from_iterable(by_completion.values())))}

        rollouts = collect(num_generations=NUM_EVAL_GENERATIONS + 1, num_greedy=1)
        rewards_PK = rollouts.rewards(self._config).view(len(prompts), -1)
        num_unscored = int(rewards_PK.isnan().sum())
        found = f"{num_unscored} of {rewards_PK.numel()} validation rollouts have no reward"
        if rewards_PK[:, :-1].isnan().all():
            raise ConfigError("method.rewards", found, hint="let a reward function or `get_reward` return a number")
        if num_unscored and self.ctx.rank == 0:
            logger.warning(f"{found}, and are left out")

        by_name = {"eval.reward": rewards_PK[:, :-1], "eval.greedy_reward": rewards_PK[:, -1:]}
        by_name = {name: values_PK for name, values_PK in by_name.items() if not values_PK.isnan().all()}
        self.example_values = {name: _sum_scored(values_PK) for name, values_PK in by_name.items()}
        return {name: float(values_PK.nanmean()) for name, values_PK in by_name.items()}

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

    def on_train_begin(self, state: TrainerState, control: TrainerControl) -> None:
        if self._config.max_staleness and self.dispatcher is None:
            found = "needs rollout workers, and this run was started without them"
            raise ConfigError("method.max_staleness", found, allowed="0", hint="run it as a job of kind `train`")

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

        rows = Rows()
        groups = []
        for own in self._make_rows(prompts, rollouts, advantages_A, old_AT).values():
            groups.append(range(len(rows), len(rows) + len(own)))
            rows += own
        self._collector.forget_prompts(keep=self._prompts(number + 1) if self._config.max_staleness else ())
        return RolloutRound(number, rows, metrics, groups)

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
        return read_round(self._path(number), self._hash_prompts(number))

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
        method = self.job.method
        compute = method.partial_advantages if rewards_PK.isnan().any() else method.advantages
        advantages_A = compute(rewards_PK).flatten()
        return advantages_A * rollouts.finished_A if self._config.mask_truncated else advantages_A

    def _make_rows(
        self, prompts: Sequence[Example], rollouts: Rollouts, advantages_A: torch.Tensor, old_AT: torch.Tensor | None
    ) -> dict[int, Rows]:
        return make_rows(prompts, rollouts, advantages_A, old_AT, encode_prompt=self._collector.encode_prompt)

    def _old_logprobs(
        self, prompts: Sequence[Example], rollouts: Rollouts, advantages_A: torch.Tensor
    ) -> torch.Tensor | None:
        """(A, T) token log-probabilities under the policy before the round's first step. None without a policy
        gradient, which alone reads them, and for a fresh round of one step, whose own forward pass has them."""
        if not self._config.is_scored or not (self._steps_per_round > 1 or self._config.max_staleness):
            return None

        rows = Rows()
        places = []  # each row's completion, and the number of its tokens in earlier rows
        for index, own in self._make_rows(prompts, rollouts, advantages_A, None).items():
            start = 0
            for row in own:
                rows.append(row)
                places.append((index, start))
                start += row[0].num_supervised

        policy = self._collator.policy
        old_AT = torch.zeros_like(rollouts.logprobs_AT)
        for batch, logprobs_N in self._forward(rows, policy.logprobs_no_grad, "log-probabilities of rollouts"):
            logprobs = logprobs_N.float().cpu().split(batch.completion_lengths)
            for row, row_logprobs in zip(batch.row_indices, logprobs, strict=True):
                index, start = places[row]
                old_AT[index, start : start + len(row_logprobs)] = row_logprobs
        return policy.parallel.all_reduce_tensor(old_AT)

    def _round_metrics(self, rollouts: Rollouts, advantages_A: torch.Tensor) -> dict[str, float]:
        metrics = {}
        if self._config.is_scored:
            rewards_A = rollouts.rewards(self._config)
            if not rewards_A.isnan().all():
                metrics["train.reward"] = float(rewards_A.nanmean())
            elif self.ctx.rank == 0:
                logger.warning("no rollout of this round has a reward, so that nothing is learned from it")
            metrics["train.answers_unscored"] = float(rewards_A.isnan().double().mean())

        metrics["train.answer_tokens"] = float(rollouts.lengths_A.double().mean())
        metrics["train.answers_cut"] = float(1 - rollouts.finished_A.double().mean())
        metrics["train.answers_learned"] = float((advantages_A != 0).double().mean())
        metrics["train.entropy"] = float(-rollouts.logprobs_AT.double().sum() / rollouts.lengths_A.sum())

        if episodes := rollouts.episodes:
            metrics["train.turns"] = fmean(episode.num_turns for episode in episodes)
            metrics["train.tool_errors"] = fmean(episode.num_tool_errors for episode in episodes)
            metrics["train.episodes_broken"] = fmean(episode.is_broken for episode in episodes)
            metrics["train.episodes_forked"] = fmean(len(episode.rows) > 1 for episode in episodes)
        return metrics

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
        content = encode_round(rollouts, old_AT, staleness, digest=self._hash_prompts(number))
        records = describe_round(prompts, rollouts, advantages_A, self._collector)
        lines = "".join(json.dumps(record, ensure_ascii=False) + "\n" for record in records)

        def write() -> None:
            path.parent.mkdir(exist_ok=True)
            save_thumbnails(prompts[:MAX_SHOWN_PROMPTS], self.ctx.folder)
            write_atomic(path.with_suffix(".jsonl"), lines)
            write_atomic(path, content)
            self._path(number - self._num_stored_rounds).unlink(missing_ok=True)

        self.ctx.retry(f"writing {path}", write, hint=f"once {path} can be written, the same command resumes")
        self.ctx.flush()


def _sum_scored(rewards_PK: torch.Tensor) -> list[tuple[float, int]]:
    """Each prompt's summed rewards, and their number."""
    return list(zip(rewards_PK.nansum(dim=1).tolist(), (~rewards_PK.isnan()).sum(dim=1).tolist(), strict=True))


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


# Turns rollouts into training rows, in which only sampled tokens are supervised.
#
# Shapes: A completions, grouped by prompt; T tokens of the longest.


def make_rows(
    prompts: Sequence[Example],
    rollouts: Rollouts,
    advantages_A: torch.Tensor,
    old_AT: torch.Tensor | None,
    *,
    encode_prompt: Callable[[Example], Sequence[int]],
) -> dict[int, list[PackedSequence]]:
    """The rows of each completion with a non-zero advantage, by its index: one, unless it is an episode that forked."""
    size = len(advantages_A) // len(prompts)
    by_completion: dict[int, list[PackedSequence]] = {}
    for index in advantages_A.nonzero()[:, 0].tolist():
        example = prompts[index // size]
        length = int(rollouts.lengths_A[index])
        if rollouts.episodes:
            rows = rollouts.episodes[index].rows
        else:
            ids = [*encode_prompt(example), *rollouts.ids_AT[index, :length].tolist()]
            rows = [Row(ids, [(len(ids) - length, len(ids))])]

        by_completion[index] = []
        start = 0
        for row in rows:
            end = start + sum(last - first for first, last in row.spans)
            extras = {"advantage": _to_array(float(advantages_A[index]))}
            extras["sampler_logprobs"] = rollouts.logprobs_AT[index, start:end].numpy()
            if old_AT is not None:
                extras["old_logprobs"] = old_AT[index, start:end].numpy()
            if rollouts.episodes:
                extras["episode_length"] = _to_array(length)
                extras["is_fork"] = _to_array(start > 0)
            by_completion[index].append((_to_example(row, example, extras),))
            start = end
    return by_completion


def _to_array(value: float) -> np.ndarray:
    return np.array([value], dtype=np.float32)


def _to_example(row: Row, example: Example, extras: dict[str, np.ndarray]) -> TokenizedExample:
    input_ids = np.array(row.ids)
    labels = np.full_like(input_ids, IGNORED)
    for start, end in row.spans:
        labels[start:end] = input_ids[start:end]
    return TokenizedExample(input_ids, labels, example.where, extras=extras, images=list_images(example.prompt))


# The two files of a rollout round: tensors for a resumed run, and JSON lines for people.
#
# Shapes: A completions, grouped by prompt; T tokens of the longest.


def encode_round(rollouts: Rollouts, old_AT: torch.Tensor | None, staleness: int, *, digest: str) -> bytes:
    """The content of the file that `read_round` reads. `digest` is that of the round's prompts."""
    names = [item.name for item in fields(rollouts) if item.name != EPISODES]
    tensors = {name: getattr(rollouts, name).contiguous() for name in names}
    if old_AT is not None:
        tensors["old_AT"] = old_AT
    if staleness:
        tensors["staleness"] = torch.tensor(staleness)
    if rollouts.episodes:
        content = json.dumps([episode.to_json() for episode in rollouts.episodes])
        tensors[EPISODES] = torch.frombuffer(bytearray(content.encode()), dtype=torch.uint8)
    return save(tensors, metadata={"asked": digest})


def read_round(path: Path, digest: str) -> tuple[Rollouts, torch.Tensor | None, int] | None:
    """The rollouts, old log-probabilities and staleness at `path`; None if it is missing, corrupt, or for other
    prompts."""
    try:
        with safe_open(path, framework="pt") as file:
            if (file.metadata() or {}).get("asked") != digest:
                return None
            tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
        stored = json.loads(tensors.pop(EPISODES).numpy().tobytes()) if EPISODES in tensors else []
    except (OSError, ValueError, SafetensorError):
        return None

    old_AT = tensors.pop("old_AT", None)
    staleness = int(tensors.pop("staleness", 0))
    return Rollouts(**tensors, episodes=tuple(map(Episode.from_json, stored))), old_AT, staleness


def describe_round(
    prompts: Sequence[Example], rollouts: Rollouts, advantages_A: torch.Tensor, collector: RolloutCollector
) -> Iterator[dict[str, Any]]:
    """A line for each prompt, with each completion's text, rewards and advantage. A missing reward is null."""
    config = collector.config
    names = [reward.name for reward in config.rewards]
    if config.episodes and config.episodes.environment:
        names.append("environment")
    rewards = rollouts.rewards(config).tolist()

    for number, example in enumerate(prompts):
        indices = range(number * config.num_generations, (number + 1) * config.num_generations)
        completions = []
        for index, text in zip(indices, _list_texts(example, rollouts, indices, collector), strict=True):
            completion: dict[str, Any] = {"answer": text}
            if names:
                completion["reward"] = _replace_nan(rewards[index])
            if len(names) > 1:
                scores = map(_replace_nan, rollouts.scores_AR[index].tolist())
                completion["rewards"] = dict(zip(names, scores, strict=False))  # tools alone leave a column empty
            completion["learned"] = round(float(advantages_A[index]), 4)
            completions.append(completion)

        shown = CompletionRecord.from_example(example)
        images = {"images": shown.images} if shown.images else {}
        yield {"question": shown.prompt, **images, "expected": shown.expected, "answers": completions}


def _list_texts(example: Example, rollouts: Rollouts, indices: range, collector: RolloutCollector) -> list[str]:
    if rollouts.episodes:
        return [rollouts.episodes[index].format_transcript() for index in indices]
    group = []
    for index in indices:
        ids = rollouts.ids_AT[index, : int(rollouts.lengths_A[index])].tolist()
        group.append((ids, bool(rollouts.finished_A[index])))
    return collector.decode_group(example, group)


def _replace_nan(value: float) -> float | None:
    return None if math.isnan(value) else value
