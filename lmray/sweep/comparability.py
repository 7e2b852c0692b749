"""Checks before a sweep trains that its trials' metrics will be comparable: the same rows, tokens and formula.

There is no list of forbidden keys. The data is prepared at points of the search space and its digests are compared,
and each method says which settings are part of a metric's formula.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from lmray.components.methods.base import list_validation_metrics
from lmray.config import dump
from lmray.config.search import Space
from lmray.config.writer import to_inline_yaml
from lmray.errors import ConfigError
from lmray.job import SweepJob, TrainJob
from lmray.job.space import value_of
from lmray.store.metrics.names import get_metric
from lmray.sweep.trial_jobs import resolve_trial_job
from lmray.train.sweep_planning.measures import Probe, choose_metric, find_mismatch, is_reported, prepare_probes
from lmray.train.sweep_planning.probes import list_probes, spread_values

SECTIONS = ("model", "data", "method", "evaluate")
"""The sections of a job that can change what validation measures."""
MAX_VALUES = 16
"""The maximum number of values of one `choice`, and of stored trials' points, that are checked."""


def check_comparable(sweep: SweepJob, job: TrainJob, tried: Iterable[Mapping[str, Any]] = ()) -> None:
    """Raises ConfigError unless all trials report the sweep's metrics, and measure them in the same way.

    Args:
        job: The sweep's training job.
        tried: The values of the sweep's stored trials, which may come from an earlier search space.
    """
    earlier = {repr(point): point for point in map(_select_relevant, tried)}
    points = [*list(earlier.values())[:MAX_VALUES], *list_probes(job, sweep.space, _select_values)]
    # With `prune_after_tuning`, a point has the keys of all phases. Check it as one trial that both tunes and prunes.
    joint = sweep.model_copy(update={"prune_after_tuning": False})
    probes = [replace(probe, job=resolve_trial_job(joint, probe.values)) for probe in prepare_probes(job, points)]

    for metric in (*sweep.objectives, *sweep.constraints):
        for probe in probes:
            if metric.startswith("eval.") and not is_reported(probe, metric):
                found = f"trials of `{probe.job.method.name}` do not report `{metric}`"
                if not probe.has_references:
                    found += ", and no validation row has a reference answer"
                raise ConfigError("objectives", found, hint=_suggest(sweep, probes, metric, is_stored=bool(earlier)))

        mismatch = find_mismatch(probes, metric)
        if mismatch is not None:
            first, other, what = mismatch
            change = _describe_change(job, first.values, other.values)
            found = f"{change} changes {what}, so the trials' `{metric}` would not be comparable"
            raise ConfigError("space", found, hint=_suggest(sweep, probes, metric, is_stored=bool(earlier)))


def _suggest(sweep: SweepJob, probes: Sequence[Probe], metric: str, *, is_stored: bool) -> str:
    """What to change in a sweep whose trials cannot be ranked by `metric`."""
    job = sweep.job
    main = list_validation_metrics(job.method)[0]
    if all(is_reported(probe, main) for probe in probes) and find_mismatch(probes, main) is None:
        choice = (main, None)
    else:
        choice = choose_metric(job, probes)

    is_lost = any(probe.job.quantize and not is_reported(probe, metric) for probe in probes)
    if choice is None and is_lost and job.evaluate.engine is not None:
        return f"with `job.evaluate.engine=null`, quantized trials report `{main}`"
    if choice is None:
        hint = "take that key out of `space`"
        if any(probe.digests.identities.isdisjoint(probes[0].digests.identities) for probe in probes):
            hint += "; to vary the training data, name the validation data in `job.data.eval.sources`"
        return hint

    instead, task = choice
    if metric not in sweep.objectives:
        hint = f"in `constraints`, bound `{instead}` instead"
    else:
        others = {name: mode for name, mode in sweep.objectives.items() if name != metric}
        hint = f"write `objectives: {to_inline_yaml({instead: get_metric(instead).better, **others})}`"
    if task is not None:
        tasks = [*(dump(own) for own in job.evaluate.tasks), task]
        hint += f", and `tasks: {to_inline_yaml(tasks)}` under `job.evaluate`"
    return f"{hint}; then run it with `--restart`" if is_stored else hint


def _is_relevant(key: str) -> bool:
    return key.partition(".")[0] in SECTIONS or key == "output.quantize"


def _select_relevant(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if _is_relevant(key)}


def _select_values(key: str, space: Space) -> Sequence[Any]:
    if not _is_relevant(key):
        return ()
    return space.corners if space.choice is None else spread_values(space, MAX_VALUES)


def _describe_change(job: TrainJob, before: Mapping[str, Any], after: Mapping[str, Any]) -> str:
    changes = []
    for key in {**before, **after}:
        old = value_of(job, key, before)
        new = value_of(job, key, after)
        if old != new:
            changes.append(f"`{key}` from {old} to {new}")
    return " with ".join(changes)
