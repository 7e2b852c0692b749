"""The schedule interface. The learning rate is a pure function of the step, so resuming needs no scheduler state."""

from __future__ import annotations

from abc import abstractmethod

from lmray.config import ComponentConfig


class Schedule(ComponentConfig):
    """Base class of `lmray/components/schedules/*.py`: the learning rate after the warmup."""

    @abstractmethod
    def rate(self, done: int, *, steps: int, warmup: int, peak: float) -> float:
        """Learning rate at step `done` (from 0) of the `steps` that follow the `warmup` steps."""
        raise NotImplementedError


def compute_learning_rate(schedule: Schedule, step: int, *, steps: int, peak: float, warmup_ratio: float) -> float:
    """Learning rate of optimizer step `step` (1 to `steps`): linear warmup to `peak`, then `schedule`."""
    warmup = round(warmup_ratio * steps)
    if step <= warmup:
        return peak * step / warmup
    return schedule.rate(step - 1 - warmup, steps=max(1, steps - warmup), warmup=warmup, peak=peak)
