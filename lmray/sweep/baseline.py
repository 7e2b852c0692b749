"""The baseline of a sweep: the trial with the job's own values, which shows what the search gained.

With `prune_after_tuning` the baseline is a tuning trial: it trains the dense model with `sft`, and prunes nothing.
"""

from __future__ import annotations

from collections.abc import Sequence

from lmray.job import SweepJob
from lmray.job.space import find_own_value, is_own_value, is_varied
from lmray.sweep.formatting import find_task_score, format_value
from lmray.sweep.pareto import get_mean_metrics, list_contenders, pick_best, sort_by_score
from lmray.sweep.record import Trial


def is_baseline(job: SweepJob, trial: Trial) -> bool:
    """Whether the trial has the job's own values."""
    return all(is_own_value(job.job, key, value) for key, value in trial.values.items())


def find_baseline(job: SweepJob, trials: Sequence[Trial]) -> Trial | None:
    """The baseline trial, if it has finished."""
    return next((trial for trial in trials if trial.state == "finished" and is_baseline(job, trial)), None)


def describe_baseline(job: SweepJob) -> str:
    if job.prune_after_tuning:
        return "the dense model, tuned with `sft` and the job's own values"
    return "the job's own values"


def describe_gain(job: SweepJob, trials: Sequence[Trial]) -> str | None:
    """A sentence that compares the best trial with the baseline, or says that the baseline is outside the search space.
    None if there is no best trial, or if the baseline has not finished."""
    best = pick_best(job, trials)
    baseline = find_baseline(job, trials)
    if best is None:
        return None
    if baseline is None and job.search_fraction is not None:  # its baseline need not lie in the space
        return None
    if baseline is None:
        varied = [key for key, space in job.tuning_sweep.space.items() if is_varied(job.job, space, {})]
        defaults = {key: find_own_value(job.job, key, job.space[key]) for key in varied}
        outside = {key: value for key, value in defaults.items() if not job.space[key].contains(value)}
        listed = ", ".join(f"{key}={format_value(value)}" for key, value in outside.items())
        return f"No baseline: the job's own {listed} is outside the search space." if outside else None
    if baseline.id == best.id:
        is_leader = sort_by_score(job, list_contenders(job, trials))[0].id == best.id
        by = " by more than the margin" if job.pick.tied and not is_leader else ""
        return f"No trial beat {describe_baseline(job)} (trial {baseline.id}){by}."
    before, after = (get_mean_metrics(job, trial) for trial in (baseline, best))
    names = [name for name in dict.fromkeys([find_task_score(job, trials), *job.objectives]) if name and name in after]
    changes = [_describe_change(name, before.get(name), after[name]) for name in names]
    return f"From {describe_baseline(job)} (trial {baseline.id}) to trial {best.id}: {', '.join(changes)}."


def _describe_change(name: str, before: float | None, after: float) -> str:
    if before == after:
        return f"{name} stays {format_value(after)}"
    change = f" ({(after - before) / abs(before):+.1%})" if before else ""
    return f"{name} {format_value(before)} to {format_value(after)}{change}"
