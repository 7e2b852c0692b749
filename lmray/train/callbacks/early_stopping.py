"""Early stopping: ends training when evaluations no longer improve."""

from __future__ import annotations

from lmray.train.callbacks.base import TrainerCallback, TrainerControl, TrainerState


class EarlyStoppingCallback(TrainerCallback):
    """Stops after `patience` consecutive evaluations without improvement, as counted by the `LossMonitor`."""

    def __init__(self, patience: int):
        self.patience = patience

    def on_train_begin(self, state: TrainerState, control: TrainerControl) -> None:
        self.on_evaluate(state, {}, control)  # the run may resume from the step at which it stopped early

    def on_evaluate(self, state: TrainerState, metrics: dict[str, float], control: TrainerControl) -> None:
        control.should_stop |= state.monitor.get("without_improvement", 0) >= self.patience
