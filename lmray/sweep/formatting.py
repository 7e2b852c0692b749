"""Formats trials for tables and messages."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from lmray.common.redaction import redact_urls
from lmray.job import SweepJob
from lmray.job.sweep import FRACTION_KEY
from lmray.job.task_scores import list_task_scores
from lmray.sweep.pareto import find_pareto_front, get_mean_metrics, pick_best
from lmray.sweep.record import Trial


def find_task_score(job: SweepJob, trials: Sequence[Trial]) -> str | None:
    """Returns the name of the first task score that any of `trials` has measured, or None if no trial has a score."""
    return next((name for name in list_task_scores(job.job) if any(name in trial.metrics for trial in trials)), None)


def list_shown_metrics(job: SweepJob, trials: Sequence[Trial]) -> list[str]:
    """The metrics that a table of `trials` shows: the metrics that the sweep names, and the task's score."""
    names = [*job.objectives, find_task_score(job, trials), *job.extra_metrics, *job.constraints]
    return [name for name in dict.fromkeys(names) if name is not None]


def list_shown_keys(job: SweepJob) -> list[str]:
    """The keys of the space, and with `search_fraction` the key that only the trials on the sample have."""
    return [*job.space] if job.search_fraction is None else [*job.space, FRACTION_KEY]


def tabulate_trials(job: SweepJob, trials: Sequence[Trial]) -> tuple[list[str], list[list[str]]]:
    """Header and rows of the table of `trials`. An asterisk marks the Pareto front, and `=` the trials besides
    the winner that are shown to be within the margin of the best score."""
    keys = list(dict.fromkeys(key for trial in trials for key in trial.values))
    if job.has_phases:  # the phase stands for the values that it adds
        keys = ["phase", *(key for key in keys if key in job.space)]
    names = list_shown_metrics(job, trials)
    head = ["#", "trial", "state", "step", *names, *keys]
    on_front = {trial.id for trial in find_pareto_front(job, trials)} if len(job.objectives) > 1 else set()
    winner = pick_best(job, trials)

    body = []
    for rank, trial in enumerate(trials, 1):
        label = trial.id
        if trial.id in on_front:
            label += "*"
        if trial.is_tied and trial is not winner:
            label += "="
        means = get_mean_metrics(job, trial)
        metrics = [format_value(means.get(name)) for name in names]
        shown = {**trial.values, "phase": job.get_phase(trial.values)}
        values = [format_value(shown.get(key)) for key in keys]
        body.append([str(rank), label, trial.state, str(trial.step), *metrics, *values])
    return head, body


def format_value(value: object) -> str:
    """A value for display: short numbers, `-` for None, and a model's source before the settings that it sets."""
    if isinstance(value, Mapping) and "source" in value:
        settings = [f"{name}={format_value(one)}" for name, one in value.items() if name != "source" and one]
        return format_value(value["source"]) + (f" ({', '.join(settings)})" if settings else "")
    if isinstance(value, float):
        return f"{value:,.0f}" if value.is_integer() and abs(value) >= 1000 else f"{value:.4g}"
    if isinstance(value, int):
        return f"{value:,}"
    return "-" if value is None else str(redact_urls(value))
