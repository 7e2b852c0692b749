"""What the workers that have trained a run tell the fewer workers that end it.

Imports no torch, since Ray Train's controller unpickles what a worker returns.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class AttemptTimes:
    """The moments of an attempt, by the clock of this machine, from which the run's times and its cost follow."""

    started: float
    trained: float
    """When the last step had ended."""
    prepare_s: float
    """The time before the first step."""
    released_worker_s: float = 0.0
    """The summed time of the workers that have trained in this attempt and have no part in its ending."""


@dataclass(frozen=True, kw_only=True)
class Handover:
    """The outcome of workers that have saved the model, and have done the part of the ending that needs them all.

    The workers that get a handover continue the same attempt, so the run's metrics count both groups.
    """

    world_size: int
    loading: str
    """The `loading` with which the ending has begun. It says which tasks the shards have scored."""
    seconds: float
    """The time that these workers took."""
    prepare_s: float
    """The time before the first step."""
    evaluate_s: float
    """The time since the last step."""

    def continue_times(self, started: float, world_size: int) -> AttemptTimes:
        """The times for the `world_size` workers that have `started` after the handover. Any wait for these workers is
        left out, like the wait before the training."""
        return AttemptTimes(
            started=started - self.seconds,
            trained=started - self.evaluate_s,
            prepare_s=self.prepare_s,
            released_worker_s=(self.world_size - world_size) * self.seconds,
        )
