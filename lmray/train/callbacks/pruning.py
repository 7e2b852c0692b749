"""Pruning during training: updates the method's masks around each step, and logs them. Runs on every rank."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import torch

from lmray.common.heartbeat import HEARTBEAT
from lmray.components.methods._masking import Masking
from lmray.components.methods.base import MethodCallback
from lmray.components.optim.base import use_averaged_weights
from lmray.components.pruning.one_shot import OneShot
from lmray.config import dump
from lmray.context import RunContext
from lmray.data.batching.sampler import ShuffleSampler
from lmray.errors import DivergenceError
from lmray.job import TrainJob
from lmray.train import shared
from lmray.train.callbacks.base import TrainerCallback, TrainerControl, TrainerState
from lmray.train.guards.loss_monitor import raise_divergence
from lmray.train.planning.calibration import SEED_OFFSET
from lmray.train.planning.memory import get_search_batch_size
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.record import append_step_line
from lmray.train.step.micro_batches import MicroBatchCollator, Rows
from lmray.train.step.policy import MicroBatches

NUM_LOG_LINES = 100
"""Approximate number of steps of the mask search that are logged: enough for a plot."""


class PruningCallback(TrainerCallback):
    """Drives `masking`: calibrates it on training rows, and gives it gradients on the search rows."""

    def __init__(
        self,
        masking: MethodCallback,
        job: TrainJob,
        plan: TrainPlan,
        prepared: PreparedTraining,
        *,
        collator: MicroBatchCollator,
    ):
        self._masking = masking
        self._collator = collator
        self._ctx = collator.ctx
        self._job = job
        self._rows = prepared.search_sequences or ()
        self._rows_per_step = min(plan.rows_per_step, len(self._rows))
        self._train_rows = prepared.sequences
        self._sampler = ShuffleSampler(len(self._rows), job.train.seed + SEED_OFFSET)
        self._before_step: dict[str, torch.Tensor] | None = None
        self._was_frozen = False
        is_inert = job.adapter.is_pure_lora and not (
            getattr(job.adapter, "lora_dropout", 0) or job.train.neftune_noise_alpha
        )
        inputs = [plan.model.digest, plan.data.digest, plan.dtype, plan.kernels, dump(job.model), dump(job.data)]
        self._calibration_key = inputs if is_inert else None
        """What the calibration depends on, if a new adapter does not change it."""

    @property
    def state_name(self) -> str:
        return "companion"  # the name in stored checkpoints

    def state_dict(self) -> dict[str, Any]:
        return self._masking.state_dict()

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        self._masking.load_state_dict(state_dict)

    def on_train_begin(self, state: TrainerState, control: TrainerControl) -> None:
        control.is_loss_comparable = self._was_frozen = self._masking.masks_frozen

    def on_step_begin(self, step: int) -> None:
        masking = self._masking
        policy = self._collator.policy
        state = None if masking.masks_frozen else masking.state_dict()
        self._before_step = state and {key: value.clone() for key, value in state.items()}
        use_averaged_weights(policy.parallel.optimizer, False)
        if step == 1 and isinstance(masking, Masking) and masking.decider.calibration_rows:
            self._calibrate(masking)
        with self._naming_divergent_rows(step, self._rows, lambda: self._indices(step)):
            masking.before_step(step, lambda leaves: self._compute_gradients(self._load_micro_batches(step), leaves))

    def _calibrate(self, masking: Masking) -> None:
        """Runs the calibration rows through the model. The statistics do not depend on batch size or world size."""
        rows = self._train_rows
        decider = masking.decider
        indices = select_calibration_rows(rows, self._job, decider.calibration_rows)
        size = self._collator.micro_batch
        if isinstance(decider, OneShot) and decider.criterion == "taylor":
            size = 1  # its scores are absolute values by sequence, and a micro-batch may join its rows into one
        micro_batches = self._collator.split(rows, indices, size).to(self._ctx.device)

        def calibrate() -> Any:
            with self._naming_divergent_rows(1, rows, lambda: indices):
                masking.calibrate(lambda leaves: self._compute_gradients(micro_batches, leaves))
            return getattr(decider, "calibration", None)

        if isinstance(decider, OneShot) and self._calibration_key is not None:
            key = repr([self._calibration_key, list(indices), decider.criterion, decider.budget.layer_fraction < 1])
            decider.calibration = shared.get_or_make("calibration", key, calibrate)
        else:
            calibrate()

    @contextmanager
    def _naming_divergent_rows(self, step: int, rows: Rows, get_indices: Callable[[], Sequence[int]]) -> Iterator[None]:
        try:
            yield
        except DivergenceError as error:  # raised on all ranks
            named = [rows[index] for index in get_indices()]
            raise_divergence(error.found, self._ctx, run_name=self._job.name, step=step, rows=named)

    def _compute_gradients(
        self, micro_batches: MicroBatches, leaves: Sequence[torch.Tensor]
    ) -> tuple[float, list[torch.Tensor]]:
        """A `GradientFn` on `micro_batches`; without `leaves`, only forward passes."""
        policy = self._collator.policy
        if leaves:
            return policy.compute_gradients(micro_batches, leaves)
        losses = []
        real = micro_batches.real_batches
        for number, batch in enumerate(micro_batches.batches, 1):
            HEARTBEAT.beat(f"calibration batch {number} of {len(micro_batches.batches)}")
            if policy.abort_check is not None:
                policy.abort_check()
            is_real = number <= len(real)
            losses.append(policy.loss_no_grad(batch if is_real else replace(batch, lengths=())).double() * is_real)
        count = policy.parallel.all_reduce_sum(sum(map(policy.objective.count, real)))
        return policy.parallel.all_reduce_sum(float(sum(losses))) / count, []

    def on_step_abort(self, step: int) -> None:
        # Weights that freezing the masks has zeroed stay zero: the repeated step arrives at the same masks.
        if self._before_step is not None:
            self._masking.load_state_dict(self._before_step)

    def on_optimizer_step(self, step: int, learning_rate: float) -> None:
        self._masking.after_step(step, learning_rate)

    def on_step_end(self, state: TrainerState, metrics: dict[str, float], control: TrainerControl) -> None:
        metrics |= self._masking.metrics()
        control.is_loss_comparable = self._masking.masks_frozen
        self._before_step = None

    def on_log(self, state: TrainerState, metrics: Mapping[str, float]) -> None:
        """Logs the masks at evaluations, when they freeze, and at regular steps before that."""
        masking = self._masking
        was_frozen = self._was_frozen
        self._was_frozen = masking.masks_frozen
        if is_log_due(masking, state.step) or was_frozen != masking.masks_frozen or "eval.seconds" in metrics:
            log_masks(masking, self._ctx, state.step)

    def on_train_end(self, state: TrainerState) -> None:
        del self._masking, self._collator

    def _load_micro_batches(self, step: int) -> MicroBatches:
        if step > self._masking.search_steps or not self._rows:
            return MicroBatches()
        size = get_search_batch_size(self._collator.micro_batch)
        rows = self._rows
        indices = self._indices(step)
        if getattr(self._job.method, "search_loss", None) == "all_tokens":
            rows = [tuple(replace(example, labels=example.input_ids) for example in rows[index]) for index in indices]
            indices = range(len(rows))
        return self._collator.split(rows, indices, size).to(self._ctx.device)

    def _indices(self, step: int) -> Sequence[int]:
        return self._sampler.get_indices((step - 1) * self._rows_per_step, step * self._rows_per_step)


def select_calibration_rows(rows: Rows, job: TrainJob, count: int) -> Sequence[int]:
    """The indices of `count` of the training `rows`, or of all."""
    return ShuffleSampler(len(rows), job.train.seed + SEED_OFFSET).get_indices(0, min(count, len(rows)))


def is_log_due(masking: MethodCallback, step: int) -> bool:
    return not masking.masks_frozen and step % max(1, masking.search_steps // NUM_LOG_LINES) == 0


def log_masks(masking: MethodCallback, ctx: RunContext, step: int) -> None:
    if ctx.rank == 0:
        path = ctx.folder / masking.LOG_FILE
        line = {"step": step, **masking.log_entry()}
        ctx.retry(f"writing {path}", lambda: append_step_line(path, line), hint=f"{path} needs free disk space")
