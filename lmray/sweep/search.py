"""The driver's side of a sweep: chooses Ray Tune's next trial and records how each trial ends.

Trial folders are the only state. Every attempt gives Tune the stored trials first, then new trials. A new trial's
folder is written before Tune learns of the trial.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

from lmray.errors import ConfigError, RunConflictError
from lmray.job import SweepJob
from lmray.job.sweep import SEED_KEY
from lmray.launcher.retries import FailureCounts
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.retry import Retry
from lmray.sweep.baseline import is_baseline
from lmray.sweep.formatting import format_value, list_shown_metrics
from lmray.sweep.inputs import InputGuard
from lmray.sweep.jobs import get_timed_metrics
from lmray.sweep.pareto import get_costs
from lmray.sweep.record import (
    Trial,
    add_seconds,
    mark_failed,
    mark_stopped,
    name_repeat,
    open_trial,
    read_repeats,
    read_trial,
    read_trials,
)
from lmray.sweep.shared_training import is_same_training
from lmray.sweep.step import TuneReport, is_awaiting_promotion
from lmray.sweep.trials import TrialStore
from lmray.sweep.uncertainty import list_finalists

Propose = Callable[[Sequence[Trial]], Mapping[str, Any] | None]
"""Returns a new trial's values, given all trials so far. None if nothing can be proposed until another trial ends."""
StopReason = Literal["interrupt", "time budget", "error"]
MAX_STALLS = 3
"""A trial fails once it has ended this often at the same step, unfinished and without a stop request. One such ending
is no fault: a worker's node may be drained before the first step."""


class SearchState:
    """The state of one attempt at a sweep. Used by one thread at a time.

    Args:
        propose: Chooses the values of each new trial.
        on_change: Called with all trials after a trial has ended.
        repeats: Runs to train in place of the stored trials and the finalists' repeats.
    """

    def __init__(
        self,
        job: SweepJob,
        propose: Propose,
        *,
        log: Callable[[str], None],
        on_change: Callable[[Sequence[Trial]], None],
        repeats: Sequence[Trial] = (),
    ):
        self.job = job
        self.log = log
        self._propose = propose
        self._on_change = on_change
        self._folder = open_run_storage(job).folder
        self._trials = TrialStore(job)
        self._failures = FailureCounts()
        stored = list(repeats) or sorted(read_trials(self._folder), key=self._order_replay)
        self._stored = [trial for trial in stored if not (trial.is_open and self._is_given_up(trial.id))]
        self._running: dict[str, float] = {}
        """Start time of each running trial's current step."""
        self._exempt: set[str] = set()
        self._num_stalls = Counter[tuple[str, int]]()
        """By a trial's id and step."""
        self._is_waiting = False
        self._has_repeated = bool(repeats)
        self.stop_reason: StopReason | None = None
        self.error: ConfigError | None = None
        """Why no further trial could be ranked. This error ends the sweep once the running trials are saved."""
        self._guard = InputGuard(job, self._folder)

    @property
    def is_idle(self) -> bool:
        return not self._running

    @property
    def running_ids(self) -> Collection[str]:
        """The trials that Tune has been given and has not ended, whatever their folders say."""
        return self._running.keys()

    def is_exempt(self, trial_id: str) -> bool:
        """Whether the trial is exempt from early stopping."""
        return trial_id in self._exempt

    def get_retries_left(self, trial_id: str) -> int:
        """How many more failures of the trial are followed by a restart. Its failures before a preemption count."""
        return max(0, self.job.job.resources.max_failures - self._failures.get(self._name_trial(trial_id)))

    def next_trial(self) -> Trial | None:
        """Returns the trial that Tune runs next.

        None means that Tune must wait for a running trial to end. If no trial is running, None means that the search is
        over. Raises `self.error`, if that is set, once no trial is running.
        """
        if self.error is not None and self.is_idle:
            raise self.error
        if self.stop_reason is not None or self._is_waiting:
            return None
        trial = self._find_ready_trial() or self._revive_best() or self._repeat()
        if trial is None:
            self._is_waiting = True
            return None
        if trial.is_open or is_awaiting_promotion(self.job, trial):
            storage = self._trials.get_storage(trial.id)
            with storage.syncing_up(Retry(), weights=False):
                if trial.is_open:
                    open_trial(storage.folder, trial.values)
                storage.clear_stop()
        if is_baseline(self.job, trial):
            self._exempt.add(trial.id)
        self._running[trial.id] = time.monotonic()
        return trial

    def record_report(self, trial_id: str, report: TuneReport) -> None:
        """Records a report after the scheduler's decision: a trial that is `done` at a rung was stopped early."""
        started = self._running[trial_id]
        self._running[trial_id] = time.monotonic()
        storage = self._trials.get_storage(trial_id)
        if not report["replayed"]:
            with storage.syncing_up(Retry(), weights=False):
                add_seconds(storage.folder, time.monotonic() - started)
        if not report["done"]:
            return
        if report["state"] == "running" or is_awaiting_promotion(self.job, read_trial(storage.folder)):
            with storage.syncing_up(Retry(), weights=False):
                mark_stopped(storage.folder, report["step"])
        has_failed = self._fail_if_stalled(trial_id)
        self._end(trial_id, is_new=has_failed or not report["replayed"])

    def _fail_if_stalled(self, trial_id: str) -> bool:
        """Fails a trial that keeps ending without progress, and returns whether it did. An unfinished trial is run
        again, which would go on for ever."""
        storage = self._trials.get_storage(trial_id)
        trial = read_trial(storage.folder)
        if trial.state != "unfinished" or self.stop_reason is not None or storage.is_stop_requested():
            return False
        self._num_stalls[trial_id, trial.step] += 1
        if self._num_stalls[trial_id, trial.step] < MAX_STALLS:
            return False

        with storage.syncing_up(Retry(), weights=False):
            latest = read_trial(storage.folder)  # this node's mirror of a bucket may have been behind
            if latest.state != "unfinished" or latest.step != trial.step:
                return False
            found = f"its training ended {MAX_STALLS} times at step {trial.step} without a result in {storage.location}"
            hint = "check that its workers write to that store, and that nothing keeps stopping them"
            mark_failed(storage.folder, f"{found}; {hint}", is_final=False)
        return True

    def record_failure(self, trial_id: str, *, is_oom: bool, is_last: bool, is_preemption: bool = False) -> None:
        """Records that the trial's worker raised an error or died.

        Args:
            is_oom: Whether Ray killed the worker because its node ran out of memory.
            is_last: Whether Tune will not retry the trial.
            is_preemption: Whether the worker died because its node was preempted, which costs no retry.
        """
        started = self._running[trial_id]
        self._running[trial_id] = time.monotonic()
        storage = self._trials.get_storage(trial_id)
        with storage.syncing_up(Retry(), weights=False):
            add_seconds(storage.folder, time.monotonic() - started)
            state = read_trial(storage.folder).state
            if state == "unfinished" and is_oom:
                mark_failed(storage.folder, "Ray killed its worker because the node ran out of memory", state="oom")
            elif state == "unfinished" and is_last:
                error = "its worker died; the trial runs again when the sweep is resumed or extended"
                mark_failed(storage.folder, error, is_final=False)

        if not is_preemption:
            name = self._name_trial(trial_id)
            self._failures.record(name, self._failures.get(name) + 1)
        if is_last:
            self._end(trial_id, is_new=True)
        else:
            self.log(f"trial {trial_id}: {'ran out of memory' if is_oom else 'its worker failed; restarting it'}")

    def stop(self, reason: StopReason) -> None:
        """Starts no more trials, and asks the running trials to save a checkpoint and end."""
        self.stop_reason = reason
        for trial_id in self._running:
            self.request_stop(trial_id)

    def request_stop(self, trial_id: str) -> None:
        """Asks a running trial to save a checkpoint and end. Unless the search is stopped, the trial resumes later."""
        storage = self._trials.get_storage(trial_id)
        if read_trial(storage.folder).state not in ("finished", "oom"):
            storage.request_stop()

    def put_back(self, trial_id: str) -> None:
        """Records that Tune has dropped the trial without a last report. It is the next trial to run."""
        del self._running[trial_id]
        self._is_waiting = False
        self._stored.insert(0, read_trial(self._trials.get_storage(trial_id).folder))

    def _name_trial(self, trial_id: str) -> str:
        """The trial's name in the job's record, which may count the failures of several sweeps of a pipeline."""
        return f"{self.job.name}/{trial_id}"

    def _is_given_up(self, trial_id: str) -> bool:
        """Whether the trial has used up its retries in this job. Only a new job runs it again."""
        return self._failures.get(self._name_trial(trial_id)) > self.job.job.resources.max_failures

    def _end(self, trial_id: str, *, is_new: bool) -> None:
        del self._running[trial_id]
        self._is_waiting = False
        trial = read_trial(self._trials.get_storage(trial_id).folder)
        if trial.state == "unfinished" and self.stop_reason is None:  # it was preempted, or stopped from outside
            self._stored.append(trial)
        if is_new and trial.state != "unfinished":
            self.log(f"trial {trial.id}: {_describe_ending(self.job, trial)}")
        if is_new or not self._stored:
            self._on_change(read_trials(self._folder))

        try:
            _check_objectives(self.job, trial)
            self._guard.check(trial)
        except ConfigError as error:
            self.error = self.error or error
            self.stop("error")

    def _find_ready_trial(self) -> Trial | None:
        """The next stored trial that can start, or else a new trial. A trial that shares its training with a running
        trial cannot start: it is queued until the running trial has ended."""
        running = [read_trial(self._trials.get_storage(trial_id).folder).values for trial_id in self._running]

        def is_ready(trial: Trial) -> bool:
            return not any(is_same_training(trial.values, values) for values in running)

        if (trial := next(filter(is_ready, self._stored), None)) is not None:
            self._stored.remove(trial)
            return trial
        while (trial := self._make_trial()) is not None and not is_ready(trial):
            storage = self._trials.get_storage(trial.id)
            with storage.syncing_up(Retry(), weights=False):
                open_trial(storage.folder, trial.values)
            self._stored.append(trial)
        return trial

    def _make_trial(self) -> Trial | None:
        trials = []
        for trial in read_trials(self._folder):
            is_retried = trial.id in self._running and trial.state in ("failed", "oom")
            trials.append(replace(trial, state="unfinished") if is_retried else trial)

        # A learning curve needs its whole grid, even beside trials of seeds that it no longer has. Phases count their
        # own trials.
        is_counted = not self.job.is_learning_curve and not self.job.has_phases
        is_full = is_counted and len(trials) >= self.job.num_trials
        if is_full or (values := self._propose(trials)) is None:
            return None
        taken = {trial.id for trial in trials}
        number = len(trials) + 1
        while f"{number:03d}" in taken:
            number += 1
        summary = ", ".join(f"{key}={format_value(value)}" for key, value in values.items())
        self.log(f"trial {number:03d}: starts with {summary or 'the values of the job'}")
        return Trial(f"{number:03d}", values, "unfinished")

    def _revive_best(self) -> Trial | None:
        """Returns the best stopped trial, now exempt from early stopping, if no trial is running and no trial finished.

        Otherwise returns None.
        """
        trials = read_trials(self._folder) if self.is_idle else ()
        stopped = [trial for trial in trials if trial.state == "stopped"]
        if not stopped or any(trial.state == "finished" for trial in trials):
            return None
        best = min(stopped, key=self._rank_stopped)
        self._exempt.add(best.id)
        return Trial(best.id, best.values, "unfinished")

    def _repeat(self) -> Trial | None:
        """Once all trials have ended, queues the finalists' missing or unfinished runs with other seeds.

        Returns the first queued run. Returns None if no run is needed, trials still run, or the runs were queued
        before.
        """
        if not self.is_idle or self._has_repeated:
            return None
        self._has_repeated = True
        for finalist in list_finalists(self.job, self._folder, read_trials(self._folder)):
            ended = [run.id for run in read_repeats(self._folder, finalist.id) if not run.is_open]
            for number in range(1, self.job.confirm_seeds + 1):
                values = {**finalist.values, SEED_KEY: (self.job.job.train.seed + number) % 2**32}
                name = name_repeat(finalist.id, number)
                if name not in ended and not self._is_given_up(name):
                    self.log(f"trial {name}: repeats trial {finalist.id} with another seed")
                    self._stored.append(Trial(name, values, "unfinished"))
        return self._stored.pop(0) if self._stored else None

    def _order_replay(self, trial: Trial) -> tuple[Any, ...]:
        """Sorts ended trials first, so that the scheduler knows their results when it judges the other trials."""
        if is_awaiting_promotion(self.job, trial):
            return (1, *self._rank_stopped(trial))
        return (2 if trial.is_open else 0,)

    def _rank_stopped(self, trial: Trial) -> tuple[Any, ...]:
        return -trial.step, get_costs(self.job, trial) or (float("inf"),)


def _check_objectives(job: SweepJob, trial: Trial) -> None:
    """Raises ConfigError if `trial` has finished without an objective, since every trial would do the same."""
    if trial.state != "finished":
        return
    timed = get_timed_metrics(job)
    missing = [name for name in job.objectives if name not in trial.metrics and name not in timed]
    if missing:
        allowed = ", ".join(name for name in trial.metrics if name.startswith(("eval.", "model.")))
        found = f"trial {trial.id} finished without `{missing[0]}`"
        if job.is_learning_curve:
            raise ConfigError("objectives", found, allowed=allowed, hint="another metric trains nothing again")
        raise RunConflictError("objectives", found, allowed=allowed, hint=f"change them; {RESTART_HINT}")


def _describe_ending(job: SweepJob, trial: Trial) -> str:
    if trial.state in ("failed", "oom"):
        return f"{'failed' if trial.state == 'failed' else 'ran out of memory'}: {trial.error}"
    names = [name for name in list_shown_metrics(job, [trial]) if name in job.objectives or name in trial.metrics]
    summary = ", ".join(f"{name} {format_value(trial.metrics.get(name))}" for name in names)
    return f"{'stopped early' if trial.state == 'stopped' else 'finished'} at step {trial.step}: {summary}"
