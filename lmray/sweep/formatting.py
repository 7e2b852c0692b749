"""How trials are told to people."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from lmray.job import SweepJob
from lmray.sweep.pareto import front
from lmray.sweep.record import Trial


def rows(job: SweepJob, trials: Sequence[Trial]) -> tuple[list[str], list[list[str]]]:
    """Head and rows of the table of `trials`, in their order; a star is at those of the front."""
    keys = list(dict.fromkeys(key for trial in trials for key in trial.values))
    head = ["#", "trial", "state", "step", *job.objectives, *job.constraints, *keys]
    good = {one.id for one in front(job, trials)} if len(job.objectives) > 1 else set()
    body = [
        [
            str(place),
            one.id + "*" * (one.id in good),
            one.state,
            str(one.step),
            *(shown(one.metrics.get(name)) for name in (*job.objectives, *job.constraints)),
            *(shown(one.values.get(key)) for key in keys),
        ]
        for place, one in enumerate(trials, 1)
    ]
    return head, body


def shown(value: Any) -> str:
    """A value in a table: numbers short, nothing as `-`."""
    if isinstance(value, float):
        return f"{value:,.0f}" if value.is_integer() and abs(value) >= 1000 else f"{value:.4g}"
    return "-" if value is None else f"{value:,}" if isinstance(value, int) else str(value)
