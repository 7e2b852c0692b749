"""Runs a `lmray.sweep.search.SearchState` with `tune.Tuner`, which places, schedules and retries the trials.

Every attempt creates a new Tuner; `Tuner.restore` is never used, because Tune learns the history from replayed reports.
Tune's own files are in a private temporary folder that lives as long as the ResultGrid.
"""

from __future__ import annotations

import logging
import os
import re
import shutil
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ray import tune
from ray.tune.experiment import Trial as TuneTrial
from ray.tune.logger import JsonLoggerCallback
from ray.tune.schedulers import FIFOScheduler, TrialScheduler
from ray.tune.search import Searcher
from ray.tune.stopper import Stopper, TimeoutStopper
from ray.util.placement_group import placement_group_table

from lmray.job import SweepJob
from lmray.launcher.failures import is_death, log_failure, split_traceback
from lmray.on_ray.placement import remove_leaked_groups
from lmray.on_ray.private import OUT_OF_MEMORY_TEXTS
from lmray.on_ray.tune.borrowing import Borrower, borrow
from lmray.on_ray.tune.schedulers import SizeScheduler
from lmray.on_ray.tune.trainable import TRIAL_KEY, request_driver_node
from lmray.scheduling.queue import to_request
from lmray.store.runs.marker import find_unshared_error
from lmray.sweep.jobs import get_train_job
from lmray.sweep.record import Trial, is_repeat
from lmray.sweep.search import SearchState
from lmray.sweep.step import replay_reports, report_outcome

if TYPE_CHECKING:
    from ray.tune.execution.tune_controller import TuneController


POLL_S = 0.2
TUNE_VARIABLES = {"RAY_AIR_NEW_OUTPUT": "0", "RAY_CHDIR_TO_TRIAL_DIR": "0", "TUNE_DISABLE_AUTO_CALLBACK_LOGGERS": "1"}
"""The sweep prints its own table, trials keep the working directory, and `report_to` feeds the trackers."""
_FAILURE_HEADING = re.compile(r"^Failure # \d+ .*$", re.MULTILINE)


class _AbortError(BaseException):
    """Leaves `Tuner.fit` without waiting for the workers."""


class _NotSaved:
    """Tune pickles its searcher, stopper and callbacks for a restore that never happens."""

    def __reduce__(self) -> Any:
        return object, ()


class TrialSearcher(_NotSaved, Searcher):
    """Suggests the trials that `next_trial` returns, and finishes when there are none and `is_idle`."""

    def __init__(self, next_trial: Callable[[], Trial | None], is_idle: Callable[[], bool]):
        super().__init__()
        self._next_trial = next_trial
        self._is_idle = is_idle

    def suggest(self, trial_id: str) -> Any:
        trial = self._next_trial()
        if trial is None:
            return Searcher.FINISHED if self._is_idle() else None
        return {TRIAL_KEY: trial.id, **trial.values}

    def on_trial_complete(self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False) -> None:
        """Results are read from the trial folders."""

    def save(self, checkpoint_path: str) -> None:
        """There is no state besides the trial folders."""


class ReplayScheduler(_NotSaved, FIFOScheduler):
    """Shows each rung to a Tune scheduler once, and overrules its decision if the trial has already trained further.
    It is not shown repeats, which are never stopped, and must not set the bar for trials. It also tells Tune how many
    retries each trial has left."""

    def __init__(self, search: SearchState):
        super().__init__()
        self._search = search
        self._inner = _make_scheduler(search.job)
        self._seen_steps: dict[str, int] = {}
        self._known: dict[str, TuneTrial] = {}
        """What the scheduler knows each open trial as. A trial that gave way returns as another trial of Tune's, whose
        rungs must not count twice."""

    def on_trial_add(self, tune_controller: TuneController, trial: TuneTrial) -> None:
        trial_id = trial.config[TRIAL_KEY]
        # Tune counts a trial's failures from zero, also if the trial returns after a preemption. Tune adds a trial
        # again for each retry, and then has counted a failure that the search has yet to hear of.
        if not trial.num_failures:
            trial.max_failures = self._search.get_retries_left(trial_id)
        if not is_repeat(trial_id) and trial_id not in self._known:
            self._known[trial_id] = trial
            self._inner.on_trial_add(tune_controller, trial)

    def on_trial_result(self, tune_controller: TuneController, trial: TuneTrial, result: dict[str, Any]) -> str:
        if is_repeat(trial.config[TRIAL_KEY]):
            return self.CONTINUE
        trial = self._known[trial.config[TRIAL_KEY]]
        if result["step"] <= self._seen_steps.get(trial.trial_id, 0):  # replayed by a restarted worker
            return self.CONTINUE
        self._seen_steps[trial.trial_id] = result["step"]
        decision = self._inner.on_trial_result(tune_controller, trial, result)
        is_past = result["replayed"] and result["state"] == "running"
        if decision == self.CONTINUE or is_past or self._search.is_exempt(trial.config[TRIAL_KEY]):
            return self.CONTINUE
        return self.STOP

    def on_trial_complete(self, tune_controller: TuneController, trial: TuneTrial, result: dict[str, Any]) -> None:
        if is_repeat(trial.config[TRIAL_KEY]) or result.get("state") == "unfinished":
            return
        trial = self._known.pop(trial.config[TRIAL_KEY])
        is_new = result.get("step", 0) > self._seen_steps.get(trial.trial_id, 0)
        if is_new and result["state"] in ("finished", "stopped"):
            self._inner.on_trial_complete(tune_controller, trial, result)


class BorrowingScheduler(ReplayScheduler):
    """Also gives a `Borrower` its turns, since only a scheduler gets Tune's controller."""

    def __init__(self, search: SearchState, borrower: Borrower):
        super().__init__(search)
        self._borrower = borrower

    def on_trial_add(self, tune_controller: TuneController, trial: TuneTrial) -> None:
        super().on_trial_add(tune_controller, trial)
        self._borrower.add(trial)

    def choose_trial_to_run(self, tune_controller: TuneController) -> TuneTrial | None:
        self._borrower.update(tune_controller)
        return super().choose_trial_to_run(tune_controller)


def _make_scheduler(job: SweepJob) -> TrialScheduler:
    if job.rung_metric is None or not job.stops_early:
        return FIFOScheduler()
    metric, mode = job.rung_metric
    return SizeScheduler(get_train_job(job), sizes=job.size_metrics, metric=metric, mode=mode, **dict(job.scheduler))


class SearchCallback(_NotSaved, tune.Callback):
    """Forwards Tune's events, and stop requests from other threads, to the search."""

    def __init__(self, search: SearchState, borrower: Borrower | None = None):
        self._search = search
        self._borrower = borrower
        budget_s = search.job.time_budget_s
        # Not Tune's own `time_budget_s`, which kills trials before they can save.
        self._budget = None if budget_s is None else TimeoutStopper(budget_s)
        self._num_failures: dict[str, int] = {}
        """What Tune had counted at each trial's last failure, by Tune's id."""
        self.num_interrupts = 0

    def on_step_begin(self, iteration: int, trials: list[TuneTrial], **info: object) -> None:
        if self.num_interrupts > 1:
            raise _AbortError
        if self.num_interrupts and self._search.stop_reason != "interrupt":
            self._search.stop("interrupt")
        elif self._search.stop_reason is None and self._budget is not None and self._budget.stop_all():
            self._search.log("the time budget is spent: running trials are saved")
            self._search.stop("time budget")

    def on_trial_result(
        self, iteration: int, trials: list[TuneTrial], trial: TuneTrial, result: dict[str, Any], **info: object
    ) -> None:
        self._search.record_report(trial.config[TRIAL_KEY], result)
        if result["done"] and result["state"] == "running":
            result["state"] = "stopped"

    def on_trial_recover(self, iteration: int, trials: list[TuneTrial], trial: TuneTrial, **info: object) -> None:
        self._record_failure(trial, is_last=False)

    def on_trial_error(self, iteration: int, trials: list[TuneTrial], trial: TuneTrial, **info: object) -> None:
        self._record_failure(trial, is_last=True)

    def _record_failure(self, trial: TuneTrial, *, is_last: bool) -> None:
        text = ""
        with suppress(OSError, TypeError):
            text = Path(trial.error_file).read_text(encoding="utf-8")  # type: ignore[arg-type]
        with suppress(OSError, TypeError):  # the ResultGrid would unpickle it; it takes the text instead
            Path(trial.pickled_error_file).unlink()  # type: ignore[arg-type]
        if self._borrower is not None and self._borrower.has_killed(trial):
            if is_last:  # otherwise Tune has it pending again, and the borrower withdraws it
                self._search.put_back(trial.config[TRIAL_KEY])
            return
        if (error := find_unshared_error(text)) is not None:  # no fault of the trial, which stays open
            self._search.error = error
            self._search.stop("error")
            return

        trial_id = trial.config[TRIAL_KEY]
        is_oom = any(marker in text for marker in OUT_OF_MEMORY_TEXTS)
        report = _FAILURE_HEADING.split(text)[-1]  # the file has the trial's earlier failures too
        if is_death(report):
            log_failure(f"the worker of trial {trial_id} died")
        elif report and not is_oom:
            cause, traceback = split_traceback(report)
            if "WorkerGroupError" in report:  # the trial's own driver has logged the tracebacks of its ranks
                traceback = ""
            log_failure(f"trial {trial_id} failed: {cause}", traceback)

        # Tune does not count the death of a worker whose node was preempted.
        is_preemption = trial.num_failures == self._num_failures.get(trial.trial_id, 0)
        self._num_failures[trial.trial_id] = trial.num_failures
        self._search.record_failure(trial_id, is_oom=is_oom, is_last=is_last, is_preemption=is_preemption)


class _AfterSaving(_NotSaved, Stopper, tune.Callback):
    """Ends a stopped search once no trial is running; pending trials might wait for resources forever."""

    def __init__(self, search: SearchState):
        self._search = search
        self.trials = list[TuneTrial]()

    def on_step_begin(self, iteration: int, trials: list[TuneTrial], **info: object) -> None:
        self.trials = trials

    def __call__(self, trial_id: str, result: dict[str, Any]) -> bool:
        return False

    def stop_all(self) -> bool:
        return self._search.stop_reason is not None and all(trial.status != TuneTrial.RUNNING for trial in self.trials)


def fit(
    search: SearchState, trainable: type[tune.Trainable], borrower: Borrower | None = None
) -> tune.ResultGrid | None:
    """Runs the search; returns None if it was stopped. The first interrupt makes running trials save and stop; the
    second is raised at once. Raises the search's `error`. Without a `borrower`, the job alone sizes the trials."""
    job = search.job
    if borrower is None:
        with borrow(search, to_request(job.job.resources), limit=job.concurrency_limit) as own:
            return fit(search, trainable, own)

    recorder = SearchCallback(search, borrower)
    stopper = _AfterSaving(search)

    def next_trial() -> Trial | None:
        return None if search.error else borrower.next_trial()  # it is raised below, where Tune does not wrap it

    searcher = TrialSearcher(next_trial, lambda: search.is_idle)
    config = _make_config(job, searcher, max_concurrent_trials=job.concurrency_limit)
    config.scheduler = BorrowingScheduler(search, borrower)
    retries = tune.FailureConfig(max_failures=job.job.resources.max_failures)
    future = Future[tune.ResultGrid]()
    existing_groups = set(placement_group_table())

    def work() -> None:
        try:
            future.set_result(_run_tuner(trainable, config, [recorder, stopper], stop=stopper, failure_config=retries))
        except BaseException as error:
            future.set_exception(error)

    # In a thread, because Tune's own signal handler ends the workers before they can save.
    threading.Thread(target=work, name="lmray-tune", daemon=True).start()
    while not future.done():
        try:
            wait([future], timeout=POLL_S)
        except KeyboardInterrupt:
            recorder.num_interrupts += 1
            if recorder.num_interrupts == 1:
                search.log("stopping: running trials are saved; interrupt again to end at once")
            elif recorder.num_interrupts > 2:
                raise
    if isinstance(future.exception(), _AbortError):
        remove_leaked_groups(existing_groups)
        raise KeyboardInterrupt
    if search.error is not None:
        raise search.error
    if recorder.num_interrupts:
        search.stop_reason = "interrupt"
    grid = future.result() if stopper.trials or search.stop_reason is None else None  # Tune raises without a trial
    return grid if search.stop_reason is None else None


def replay(job: SweepJob, trials: Sequence[Trial]) -> tune.ResultGrid:
    """A ResultGrid of stored trials; trains nothing and reserves no core."""
    waiting = list(trials)
    reports = {}
    for trial in trials:
        rungs = [report for report in replay_reports(job, trial) if report["state"] == "running"]
        reports[trial.id] = [*rungs, report_outcome(job, trial) | {"done": False}]
    key = TRIAL_KEY

    def report_stored(config: dict[str, Any]) -> None:
        for report in reports[config[key]]:
            tune.report(report)

    searcher = TrialSearcher(lambda: waiting.pop(0) if waiting else None, lambda: True)
    config = _make_config(job, searcher, max_concurrent_trials=1)
    return _run_tuner(tune.with_resources(report_stored, request_driver_node()), config, [])


def _make_config(job: SweepJob, searcher: Searcher, *, max_concurrent_trials: int) -> tune.TuneConfig:
    metric, mode = next(iter(job.objectives.items()))
    return tune.TuneConfig(
        metric=metric,
        mode=mode,
        search_alg=searcher,
        num_samples=-1,
        max_concurrent_trials=max_concurrent_trials,
        reuse_actors=True,
        trial_name_creator=lambda trial: trial.config[TRIAL_KEY],
        trial_dirname_creator=lambda trial: trial.trial_id,
    )


def _run_tuner(
    trainable: type[tune.Trainable] | Callable[..., object],
    config: tune.TuneConfig,
    callbacks: list[tune.Callback],
    **settings: Any,
) -> tune.ResultGrid:
    folder = tempfile.mkdtemp(prefix="lmray-tune-")
    run_config = tune.RunConfig(
        name=Path(folder).name,
        storage_path=folder,
        verbose=0,
        callbacks=[*callbacks, JsonLoggerCallback()],
        checkpoint_config=tune.CheckpointConfig(checkpoint_at_end=False),
        **settings,
    )
    try:
        with _quiet_tune():
            grid = tune.Tuner(trainable, tune_config=config, run_config=run_config).fit()
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    weakref.finalize(grid, shutil.rmtree, folder, ignore_errors=True)
    return grid


@contextmanager
def _quiet_tune() -> Iterator[None]:
    """Silences Tune's tracebacks: the sweep reports failures itself."""
    logger = logging.getLogger("ray.tune")
    before = {name: os.environ.get(name) for name in TUNE_VARIABLES}
    level = logger.level
    logger.setLevel(logging.CRITICAL)
    os.environ.update(TUNE_VARIABLES)
    try:
        yield
    finally:
        logger.setLevel(level)
        for name, value in before.items():
            os.environ.pop(name, None)
            os.environ.update({} if value is None else {name: value})
