"""What a sweep's pruned winner has forgotten. The job's own rows, which rank the trials, cannot show that."""

from __future__ import annotations

import math
from collections.abc import Sequence

from lmray.job import SweepJob
from lmray.job.sweep import RETENTION_METRIC
from lmray.sweep.formatting import format_value
from lmray.sweep.phases import find_unpruned_trial, is_pruned
from lmray.sweep.record import Trial
from lmray.sweep.staged import SIZE
from lmray.sweep.uncertainty import get_winner_interval


def describe_forgetting(job: SweepJob, trials: Sequence[Trial], winner: Trial) -> list[str]:
    """A sentence that compares the winner's loss on general text with the dense model's, or says what is missing for
    that. Empty if the winner is not pruned. `trials` must come from `compare_trials`."""
    if not is_pruned(job, winner):
        return []

    if RETENTION_METRIC not in winner.metrics:
        settings = f"`extra_metrics: [{RETENTION_METRIC}]`"
        if all(task.name != "retention" for task in job.job.evaluate.tasks):
            settings = f"it in `job.evaluate.tasks`, and {settings}"
        remedy = f"The task `retention` would, as the loss on general text: a new sweep needs {settings}"
        return [f"Nothing measured what pruning has made trial {winner.id} forget. {remedy}."]

    loss = winner.metrics[RETENTION_METRIC]
    found = f"Forgetting: on the text of the task `retention`, trial {winner.id} has a loss of {format_value(loss)}"
    dense = find_unpruned_trial(job, trials, winner)
    if dense is None or RETENTION_METRIC not in dense.metrics:
        return [f"{found}. No dense trial has finished to compare it with; `{SIZE}: 1.0` makes one."]

    dense_loss = dense.metrics[RETENTION_METRIC]
    ratio = f"{math.exp(loss - dense_loss):.3g} times the perplexity"
    if (interval := get_winner_interval(job, dense, RETENTION_METRIC)) is not None:
        ratio += f" ({math.exp(interval[0]):.3g} to {math.exp(interval[1]):.3g})"
    return [f"{found}, against {format_value(dense_loss)} for the dense trial {dense.id}. That is {ratio}."]
