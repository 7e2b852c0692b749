"""Scheduler of an endpoint's periodic evaluations, which run one at a time while it serves.

Results and their times are in the store, so a restarted endpoint resumes the schedule. Regressions are logged here and
exported in the gateway's metrics.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from lmray.common.logs import get_logger
from lmray.context import Result
from lmray.evaluate.recheck import get_evaluation_statuses, resolve_versions
from lmray.job import EvaluateJob, ScheduledEvaluation, ServeJob
from lmray.result_details import EvaluationDetails

POLL_INTERVAL_S = 10.0
"""Interval of the check for due evaluations."""
RETRY_S = 3600.0
"""Longest delay before an attempt is repeated, whatever its outcome; none if its job or versions changed."""
logger = get_logger(__name__)


class EvaluationRunner(Protocol):
    """Runs an evaluation alongside the endpoint until it finishes or `ended` returns True."""

    def __call__(self, job: EvaluateJob, *, ended: Callable[[], bool]) -> Result: ...


@dataclass(frozen=True)
class _Attempt:
    job: EvaluateJob
    versions: Mapping[str, str] | None
    """The versions to evaluate; None if unknown."""
    time: float


class EvaluationScheduler:
    """Background thread that runs one endpoint's scheduled evaluations."""

    def __init__(
        self,
        serving: Callable[[], ServeJob],
        stopping: threading.Event,
        *,
        run: EvaluationRunner,
        reason: Callable[[Exception], str] = str,
        clock: Callable[[], float] = time.time,
    ):
        """`serving` returns the endpoint's current job; `stopping` is set when it stops; `reason` formats errors."""
        self._serving = serving
        self._stopping = stopping
        self._run = run
        self._reason = reason
        self._clock = clock
        self._thread = threading.Thread(target=self._work, name="lmray-evaluations", daemon=True)
        self._attempts: dict[str, _Attempt] = {}
        """Job name -> its last attempt."""
        self._errors: dict[str, str] = {}
        """Job name -> its last error message."""

    def start(self) -> None:
        """Does nothing if already started or stopping."""
        if not self._thread.is_alive() and not self._stopping.is_set():
            self._thread.start()

    def join(self, timeout_s: float) -> None:
        """Waits for the running evaluation. An interrupted one resumes when the endpoint restarts."""
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def poll(self) -> None:
        """Runs the due evaluations in order."""
        for evaluation in self._serving().evaluations:
            if self._is_scheduled(evaluation):
                self._run_if_due(evaluation)

    def _work(self) -> None:
        while not self._stopping.wait(POLL_INTERVAL_S):
            self.poll()

    def _is_scheduled(self, evaluation: ScheduledEvaluation) -> bool:
        """An update may remove an evaluation, even while it runs."""
        return not self._stopping.is_set() and evaluation in self._serving().evaluations

    def _run_if_due(self, evaluation: ScheduledEvaluation) -> None:
        targets = None
        message = ""
        try:
            targets = resolve_versions(evaluation.job)
            if self._is_due(evaluation, targets):
                self._evaluate(evaluation, targets)
        except Exception as error:  # neither the endpoint nor this thread may stop
            message = self._reason(error)
            self._attempts[evaluation.job.name] = _Attempt(evaluation.job, targets, self._clock())
        if message and message != self._errors.get(evaluation.job.name):
            logger.warning("evaluation `%s` failed: %s", evaluation.job.name, message)
        self._errors[evaluation.job.name] = message

    def _is_due(self, evaluation: ScheduledEvaluation, targets: Mapping[str, str]) -> bool:
        """False if the same job and versions were attempted recently."""
        job = evaluation.job
        now = self._clock()
        every_s = 3600 * evaluation.every_hours
        last = self._attempts.get(job.name)
        if last and (last.job, last.versions) == (job, targets) and abs(now - last.time) < min(every_s, RETRY_S):
            return False
        return any(status.is_due(interval_s=every_s, now=now) for status in get_evaluation_statuses(job, now=now))

    def _evaluate(self, evaluation: ScheduledEvaluation, targets: Mapping[str, str]) -> None:
        result = self._run(evaluation.job, ended=lambda: not self._is_scheduled(evaluation))
        if result.status == "stopped":
            return
        details = EvaluationDetails.from_json(result.details)
        evaluated = details.versions or targets  # a stage may have moved meanwhile
        self._attempts[evaluation.job.name] = _Attempt(evaluation.job, evaluated, self._clock())
        for regression in details.worse:
            logger.warning("evaluation `%s`: %s", evaluation.job.name, regression)
