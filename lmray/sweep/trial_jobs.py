"""Derives the job of a trial from its sweep and its values."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Any

from lmray.components.methods.base import list_validation_metrics
from lmray.config import dump
from lmray.errors import ArtifactError
from lmray.job import SweepJob, Task, TrainJob
from lmray.job.space import with_values
from lmray.job.stored import keep_chosen_values, read_stored_job
from lmray.job.sweep import QUANTIZE_KEY
from lmray.store.storage.store import run_folder


def get_train_job(sweep: SweepJob) -> TrainJob:
    """The sweep's training job, in the sweep's store: the sweep reads its trials there, wherever the job would run
    alone. `check_sweep` refuses a sweep that leaves its store at the default while its job names another."""
    return sweep.job.model_copy(update={"storage": sweep.storage or sweep.job.storage})


def apply_values(sweep: SweepJob, values: Mapping[str, Any]) -> TrainJob:
    """The sweep's training job with a trial's values, and with the changes that the trial's phase needs."""
    job = get_train_job(sweep)
    phase = sweep.get_phase(values)
    if phase == "tune":
        job = job.changed({"method": "sft", "output": None})
    elif phase == "sample":
        job = get_train_job(sweep.tuning_sweep)
    elif phase in ("prune", "recover"):  # the artifact of the dense winner includes these settings
        job = job.changed({"model.revision": None, "model.rope_scaling": None})
    return with_values(job, values)


def resolve_trial_job(sweep: SweepJob, values: Mapping[str, Any]) -> TrainJob:
    """The job that says what the trial with `values` reads, trains and saves. Unlike the result of `make_trial_job`, it
    still has all tasks of the sweep's job."""
    job = apply_values(sweep, values)
    if sweep.is_learning_curve:  # each seed has its own subsets
        job = job.changed({"data.seed": sweep.job.data.seed + job.train.seed - sweep.job.train.seed})
    if QUANTIZE_KEY in sweep.space and job.output is not None and job.result_folder == "adapter":
        job = job.changed({QUANTIZE_KEY: "merged"})  # the other trials' sizes are sizes of full models too
    return job


def make_trial_job(sweep: SweepJob, values: Mapping[str, Any], trial_id: str) -> TrainJob:
    """The job of one trial, which evaluates only the sweep's metrics and registers no artifact. A trial of a learning
    curve runs all tasks, so that a curve of another metric needs no new training."""
    wanted = {*sweep.objectives, *sweep.constraints, *sweep.extra_metrics}
    job = resolve_trial_job(sweep, values)
    if job.validation_task is not None:
        wanted.add(job.best_metric)
    # The task `decision` always runs, because it fits the temperature that is registered with the winner.
    relevant = [task for task in sweep.job.evaluate.tasks if produces_any(task, wanted) or task.needs == "decisions"]
    if "eval.loss" in wanted and "eval.loss" not in list_validation_metrics(sweep.job.method):
        relevant += [task for task in sweep.job.evaluate.tasks if task.name == "loss" and task not in relevant]
    tasks = [dump(task) for task in relevant if not task.needs_idle_machine]
    changes = {"name": f"trial-{trial_id}", "evaluate.tasks": tasks, "evaluate.base": False}
    if sweep.is_learning_curve:
        del changes["evaluate.tasks"]
        changes["evaluate.base"] = any(task.needs_base for task in sweep.job.evaluate.tasks)
    if job.evaluate.engine is not None and "eval.loss" in wanted and apply_values(sweep, values).quantize:
        changes["evaluate.tasks"] = ["loss", *tasks]
    job = keep_trial_values(sweep, job.changed(changes), trial_id)
    trackers = tuple(tracker.with_group(sweep.name) for tracker in job.report_to)
    return job.model_copy(update={"report_to": trackers, "output": job.unregistered_output})


def keep_trial_values(sweep: SweepJob, job: TrainJob, trial_id: str) -> TrainJob:
    """`job` with the values that lmray chose for that trial's run. The space may name a component, whose defaults the
    sweep's own job does not have."""
    with suppress(ArtifactError):  # the trial's own run names a corrupt file
        return keep_chosen_values(job, read_stored_job(run_folder(sweep) / "trials" / trial_id))
    return job


def produces_any(task: Task, wanted: set[str]) -> bool:
    """Whether `task` produces one of the `wanted` metrics other than the loss, which most methods report anyway."""
    names = [f"eval.{name}" for name in task.metrics or (task.name,)]
    return any(fnmatchcase(metric, name) for metric in wanted - {"eval.loss"} for name in names)
