"""Pruning during training: updates the method's masks around each step, and logs them. Runs on every rank."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from lmray.data.batching.sampler import Sampler
from lmray.errors import DivergenceError
from lmray.job import TrainJob
from lmray.methods.base import Companion
from lmray.optim.base import use_average
from lmray.train.callbacks.base import TrainerCallback, TrainerControl
from lmray.train.checkpoint import Progress
from lmray.train.loss_monitor import raise_divergence
from lmray.train.micro_batches import Shares
from lmray.train.planning.memory import searched_at_once
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.policy import Share
from lmray.train.record import add_line

SEED_OFFSET = 2**32
"""Larger than any job's seed, so that the search rows are shuffled independently of the training rows."""
NUM_LOG_LINES = 100
"""Approximate number of steps of the mask search that are logged: enough for a plot."""


class PruningCallback(TrainerCallback):
    """Drives `masking`, and gives it gradients on the search rows until the masks are frozen."""

    def __init__(
        self, masking: Companion, job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, *, collator: Shares
    ):
        self._masking, self._collator, self._ctx, self._run_name = masking, collator, collator.ctx, job.name
        self._rows = prepared.search_rows or ()
        self._rows_per_step = min(plan.rows_per_step, len(self._rows))
        self._sampler = Sampler(len(self._rows), job.train.seed + SEED_OFFSET)
        self._before_step: dict[str, torch.Tensor] | None = None
        self._was_frozen = False

    @property
    def state_name(self) -> str:
        return "companion"  # the name in stored checkpoints

    def state_dict(self) -> dict[str, Any]:
        return self._masking.state()

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        self._masking.load(state_dict)

    def on_train_begin(self, state: Progress, control: TrainerControl) -> None:
        control.is_loss_comparable = self._was_frozen = self._masking.settled

    def on_step_begin(self, step: int) -> None:
        masking, policy = self._masking, self._collator.policy
        self._before_step = None if masking.settled else {key: value.clone() for key, value in masking.state().items()}
        use_average(policy.placed.optimizer, False)
        try:
            masking.before_step(step, lambda leaves: policy.compute_gradients(self._load_micro_batches(step), leaves))
        except DivergenceError as error:  # raised on all ranks
            rows = [self._rows[index] for index in self._indices(step)]
            raise_divergence(error.found, self._ctx, run_name=self._run_name, step=step, rows=rows)

    def on_step_abort(self, step: int) -> None:
        # Weights that freezing the masks has zeroed stay zero: the repeated step arrives at the same masks.
        if self._before_step is not None:
            self._masking.load(self._before_step)

    def on_optimizer_step(self, step: int, learning_rate: float) -> None:
        self._masking.after_step(step, learning_rate)

    def on_step_end(self, state: Progress, metrics: dict[str, float], control: TrainerControl) -> None:
        metrics |= self._masking.metrics()
        control.is_loss_comparable, self._before_step = self._masking.settled, None

    def on_log(self, state: Progress, metrics: Mapping[str, float]) -> None:
        """Logs the masks at evaluations, when they freeze, and at regular steps before that."""
        masking, was_frozen = self._masking, self._was_frozen
        self._was_frozen = masking.settled
        is_due = not masking.settled and state.step % max(1, masking.search_steps // NUM_LOG_LINES) == 0
        if self._ctx.rank == 0 and (is_due or was_frozen != masking.settled or "eval.seconds" in metrics):
            path, line = self._ctx.folder / masking.LOG, {"step": state.step, **masking.record()}
            self._ctx.patience(f"writing {path}", lambda: add_line(path, line), hint=f"{path} needs free disk space")

    def on_train_end(self, state: Progress) -> None:
        del self._masking, self._collator

    def _load_micro_batches(self, step: int) -> Share:
        if step > self._masking.search_steps or not self._rows:
            return Share()
        size = searched_at_once(self._collator.micro_batch)
        return self._collator.share(self._rows, self._indices(step), size).to(self._ctx.device)

    def _indices(self, step: int) -> Sequence[int]:
        return self._sampler.rows((step - 1) * self._rows_per_step, step * self._rows_per_step)
