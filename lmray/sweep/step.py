"""One Ray Tune iteration of a trial: training up to the next rung. Runs in the trial's worker.

A rung that is already in the trial's folder is replayed instead of trained, so a new Tuner, or a worker that replaces a
dead worker, reports the whole history.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Protocol

from lmray.errors import DivergenceError, LmrayError, OutOfMemoryError
from lmray.job import SweepJob, TrainJob
from lmray.job.sweep import EARLY_STOPPING_METRIC
from lmray.launcher.failures import find_lmray_error
from lmray.store.storage.retry import Retry
from lmray.sweep.jobs import get_train_job, is_pruned_after_tuning, make_trial_job
from lmray.sweep.record import Trial, mark_failed, open_trial, read_trial
from lmray.sweep.rungs import count_steps_to_size, get_next_rung, is_rung
from lmray.sweep.shared_training import adopt_pruned_model, adopt_training
from lmray.sweep.trials import TrialStore

TuneReport = dict[str, Any]
"""A result for Tune: metrics by name, `step`, `done`, `replayed`, and `state`, which is `running` at a rung and the
trial's state otherwise. A failed trial adds `error`."""


class TrainFunction(Protocol):
    def __call__(self, job: TrainJob, place: str, until: int | None, /) -> object:
        """Trains `job` in the folder `place` of its store, up to optimizer step `until` or to its end."""
        ...


def advance_trial(job: SweepJob, trial_id: str, reported_step: int, train: TrainFunction) -> TuneReport:
    """Returns the trial's next report after `reported_step`, and trains if that report is not stored yet. A training
    error is recorded, and is raised only if a retry on a new worker might avoid it."""
    trials = TrialStore(job)
    storage = trials.get_storage(trial_id)
    storage.pull()
    adopt_training(trials, read_trial(storage.folder))
    adopt_pruned_model(job, trials, read_trial(storage.folder))
    trial = read_trial(storage.folder)
    for report in replay_reports(job, trial):
        if report["step"] > reported_step or report["done"]:
            return report
    # A step is logged before its checkpoint is committed, so the last logged rung is requested again.
    until = None
    if _has_rungs(job, trial):
        first = count_steps_to_size(get_train_job(job), trial.values)
        until = get_next_rung(job.scheduler, max(reported_step, trial.step - 1, first - 1))
    with storage.syncing_up(Retry(), weights=False):
        open_trial(storage.folder, trial.values, until=until, metric=_get_rung_metric(job))
    try:
        if not storage.is_stop_requested():
            train(make_trial_job(job, trial.values, trial_id), trials.get_place(trial_id), until)
    except Exception as error:
        is_final = isinstance(error, LmrayError) and error.final
        state = "oom" if isinstance(error, OutOfMemoryError) else "failed"
        has_diverged = isinstance(find_lmray_error(error), DivergenceError)  # Ray Train wraps errors that it retried
        text = str(error) or type(error).__name__
        with storage.syncing_up(Retry(), weights=False):
            mark_failed(storage.folder, text, state=state, is_final=is_final, has_diverged=has_diverged)
        if not is_final:
            raise
    trial = read_trial(storage.folder)
    # A trial that was asked to stop is judged when it resumes: this may be its last step, which is not a rung.
    is_paused = trial.state == "unfinished" and not storage.is_stop_requested()
    if is_paused and until is not None and trial.step >= until:
        return _report_rung(job, trial, until) | {"replayed": False}
    return report_outcome(job, trial) | {"replayed": False}


def replay_reports(job: SweepJob, trial: Trial) -> list[TuneReport]:
    """The reports stored in the trial's folder. The last report is `done` unless the trial can train further."""
    rungs = [step for step in sorted(trial.losses) if step < trial.step and is_rung(job.scheduler, step)]
    reports = [_report_rung(job, trial, step) for step in rungs if _has_rungs(job, trial)]
    if is_awaiting_promotion(job, trial):
        return [*reports, report_outcome(job, trial) | {"done": False}]
    return reports if trial.is_open else [*reports, report_outcome(job, trial)]


def _has_rungs(job: SweepJob, trial: Trial) -> bool:
    """Whether the trial pauses at rungs.

    A trial that is pruned after tuning has been chosen already, so it does not pause. A repeat is never stopped either,
    but it pauses where its original did.
    """
    return job.stops_early and not is_pruned_after_tuning(job, trial)


def is_awaiting_promotion(job: SweepJob, trial: Trial) -> bool:
    """Whether the trial has stopped at a rung without a recorded decision, which the scheduler then still makes."""
    return trial.state == "stopped" and not trial.is_final and job.stops_early and is_rung(job.scheduler, trial.step)


def report_outcome(job: SweepJob, trial: Trial) -> TuneReport:
    """The last report of a trial. Missing objectives are NaN, which Tune never picks as the best."""
    metrics: Mapping[str, Any] = {"error": trial.error} if trial.state in ("failed", "oom") else trial.metrics
    facts = {"step": trial.step, "state": trial.state, "done": True, "replayed": True}
    return {**dict.fromkeys(job.objectives, math.nan), **metrics, **facts}


def _get_rung_metric(job: SweepJob) -> str:
    metric = job.rung_metric
    return EARLY_STOPPING_METRIC if metric is None else metric.name


def _report_rung(job: SweepJob, trial: Trial, step: int) -> TuneReport:
    """The report at the rung `step`. Tune demands the first objective in every report, so objectives that are known
    only at the end, such as a size, are NaN."""
    metrics = dict.fromkeys(job.objectives, math.nan)
    metrics[_get_rung_metric(job)] = trial.losses.get(step, math.nan)
    return {**metrics, "step": step, "state": "running", "done": False, "replayed": True}
