"""`TrainerCallback`, the base of code that runs at fixed points of training, and `Callback`, its plug-in form."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from lmray.config import ComponentConfig
from lmray.context import Result, RunContext

if TYPE_CHECKING:
    import torch


@dataclass(frozen=True)
class TrainerState:
    """The position of a run, as stored in a checkpoint's `progress.json`."""

    run_key: str
    step: int
    """Completed optimizer steps."""
    samples: int
    """Rows consumed: the position in the sampler's stream."""
    seconds: float
    """Training time, summed over all attempts."""
    monitor: Mapping[str, Any] = field(default_factory=dict)
    """State of the run's `LossMonitor`."""
    pending_metrics: Mapping[str, float] | None = None
    """Metrics of the last step while they are not logged yet, because its evaluation has not finished."""

    def to_json(self) -> dict[str, Any]:
        position = {"run_key": self.run_key, "step": self.step, "samples": self.samples, "seconds": self.seconds}
        return position | {"watch": self.monitor, "owed": self.pending_metrics}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> TrainerState:
        position = (stored[key] for key in ("run_key", "step", "samples", "seconds"))
        return cls(*position, monitor=stored["watch"], pending_metrics=stored["owed"])


@dataclass
class TrainerControl:
    """Flags by which callbacks steer the trainer. Checkpoints do not hold them: set them again in `on_train_begin`."""

    should_stop: bool = False
    """Ends training after the current step. The run still evaluates and saves its model, and succeeds."""
    should_save: bool = False
    """Saves a checkpoint after the current step. The trainer then resets the flag."""
    is_loss_comparable: bool = True
    """False while a callback changes the model's structure from step to step. Such steps count neither for the best
    model, nor for early stopping, nor for the running median that detects divergence."""


class TrainerCallback:
    """Optional hooks around training, declared in the order in which they run. Override the hooks that you need:

        class StopAtLoss(TrainerCallback):
            def on_step_end(self, state, metrics, control):
                control.should_stop |= metrics["train.loss"] < 0.1

    Every rank has its own instances and calls the same hooks in the same order, callback by callback, so a hook may
    use collectives. In return all ranks must set the same `control` flags. Decide from step numbers, losses and
    evaluation metrics, which are equal on all ranks. Times, throughput and memory differ between ranks.

    Only rank 0's metrics and `state_dict` are stored. Steps count from 1, and a resumed run repeats the steps after its
    checkpoint.
    """

    @property
    def state_name(self) -> str:
        """File name, without suffix, of this callback's state in a checkpoint."""
        return f"callback-{type(self).__name__}"

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restores what `state_dict` returned. Called only when the run resumes from a checkpoint that holds it."""

    def on_train_begin(self, state: TrainerState, control: TrainerControl) -> None:
        """Called before the first step, also of a resumed run."""

    def on_step_begin(self, step: int) -> None:
        """Called before the step's first forward pass."""

    def on_step_abort(self, step: int) -> None:
        """Called when a stop or a preemption cuts the step short before its weight update. Undo `on_step_begin` here:
        the step will be repeated."""

    def on_optimizer_step(self, step: int, learning_rate: float) -> None:
        """Called right after the weight update. Skipped, like the update, if loss or gradients are not finite."""

    def on_step_end(self, state: TrainerState, metrics: dict[str, float], control: TrainerControl) -> None:
        """Called after the step, before the divergence check. Entries added to `metrics` are logged."""

    def use_result_weights(self, state: TrainerState) -> AbstractContextManager[None]:
        """A context in which the model has the weights that would be the run's result if it ended now. Evaluations run
        in it, and the best model is saved in it. Put those weights into the model for good in `on_train_end`."""
        return nullcontext()

    def on_evaluate(self, state: TrainerState, metrics: dict[str, float], control: TrainerControl) -> None:
        """Called after an evaluation, with its metrics and the step's metrics. Entries that you add are logged."""

    def on_log(self, state: TrainerState, metrics: Mapping[str, float]) -> None:
        """Called for every step with its final metrics, just before they are logged."""

    def state_dict(self) -> dict[str, Any]:
        """State to store in a checkpoint. Each value is a tensor or of a JSON type."""
        return {}

    def on_save(self, state: TrainerState) -> None:
        """Called after a checkpoint was written locally. Its upload may still be running."""

    def on_train_end(self, state: TrainerState) -> None:
        """Called when training has finished or was stopped, but not after an error. Drop any reference to the model
        here: the final evaluation needs its memory."""

    def on_run_end(self, result: Result | None) -> None:
        """Always called last, with None after an error. Only rank 0's `result` has the final metrics. Ranks get here at
        different times, so do not use collectives."""


class Callback(ComponentConfig, TrainerCallback):
    """A `TrainerCallback` that a job lists under `callbacks`. Its fields are settings, and frozen. Its state goes into
    attributes that begin with `_`, and into `state_dict`; every rank and attempt starts from a fresh copy."""

    def setup(self, model: torch.nn.Module, ctx: RunContext) -> None:
        """Called first, before a checkpoint is loaded, with this rank's model and the run's context."""
