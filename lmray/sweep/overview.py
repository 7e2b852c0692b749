"""A sweep as it stands, for the console: its trials, front and present winner. All I/O blocks."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from lmray.artifacts.artifact import Artifact, Artifacts
from lmray.errors import DataError
from lmray.job import SweepJob
from lmray.runs.index import flatten, select_finite
from lmray.sweep.answer import describe_answer
from lmray.sweep.jobs import read_sweep
from lmray.sweep.pareto import find_pareto_front, pick_best, rank_trials
from lmray.sweep.record import Trial, read_trials
from lmray.sweep.uncertainty import compare_trials


def describe_sweep(folder: Path) -> dict[str, Any]:
    """Trials from best to worst. `interval`: of a trial's quality metric minus the winner's."""
    job = _read_job(folder)
    trials = rank_trials(job, compare_trials(job, folder, read_trials(folder)))
    best = pick_best(job, trials)
    front = {trial.id for trial in find_pareto_front(job, trials)}
    return {
        "objectives": dict(job.objectives),
        "quality_metric": job.quality_metric,
        "space": list(job.space),
        "num_trials": job.num_trials,
        "winner": best and best.id,
        "answer": describe_answer(job, trials) if best else [],
        "artifact": job.job.output and job.job.output.artifact,
        "trials": [
            {name: getattr(trial, name) for name in ("id", "state", "step", "error", "is_tied", "interval")}
            | {"values": {key: _to_cell(value) for key, value in trial.values.items()}}
            | {"metrics": select_finite(trial.metrics), "is_on_front": trial.id in front}
            for trial in trials
        ],
    }


def promote_trial(folder: Path, trial_id: str, registry: Artifacts) -> Artifact:
    """Registers a finished trial's result under the sweep's `output.artifact`, and puts it in production."""
    job = _read_job(folder)
    trial = next((trial for trial in read_trials(folder) if trial.id == trial_id), None)
    if job.job.output is None:
        raise DataError(f"sweep `{job.name}`", "names no artifact", hint="run it with `job.output.artifact=NAME`")
    if trial is None or trial.details is None:
        raise DataError(f"trial `{trial_id}`", "has no result", allowed="a finished trial")
    return registry.promote(register_trial(job, trial, registry).ref, "production")


def register_trial(job: SweepJob, trial: Trial, registry: Artifacts) -> Artifact:
    output = job.job.output
    details = trial.details
    assert output is not None and details is not None
    return registry.register(
        output.artifact,
        Path(details[details["kind"]]),
        metrics={name: value for name, value in trial.metrics.items() if not name.startswith("run.")},
        kind=details["kind"],
        base=output.extend_base(details["base"]),
        parents=tuple(details["parents"]),
        run_key=details["run_key"],
        origin=details.get("origin"),
    )


def _read_job(folder: Path) -> SweepJob:
    if (job := read_sweep(folder)) is None:
        raise DataError(f"sweep `{folder.name}`", "has no job file that can be read here")
    return job


def _to_cell(value: Any) -> Any:
    leaves = dict(flatten(value))
    return leaves[""] if "" in leaves else ", ".join(f"{key}: {leaf}" for key, leaf in leaves.items())
