"""What the workers that have trained a run tell the fewer workers that end it.

Imports no torch, since Ray Train's controller unpickles what a worker returns.
"""

from __future__ import annotations

from dataclasses import dataclass

from lmray.context import Result


@dataclass(frozen=True, kw_only=True)
class Handover(Result):
    """The outcome of workers that have saved the model, and have done the part of the ending that needs them all.

    Its status is `stopped`, and `seconds` is the time that these workers took. The workers that get a handover continue
    the same attempt, so the run's metrics count both groups.
    """

    world_size: int
    loading: str
    """The `loading` with which the ending has begun. It says which tasks the shards have scored."""
    prepare_s: float
    """The time before the first step."""
    evaluate_s: float
    """The time since the last step."""
