"""Prometheus metrics from the results of an endpoint's scheduled evaluations."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from lmray.errors import LmrayError
from lmray.evaluate.recheck import EvaluationStatus, get_evaluation_statuses
from lmray.job import ScheduledEvaluation
from lmray.logs import get_logger
from lmray.metrics.names import get_metric
from lmray.serve.monitoring.metrics import build_family

READ_INTERVAL_S = 30.0
"""Interval at which the records are read again."""
logger = get_logger(__name__)


class EvaluationMetrics(Collector):
    """Exports the versions that the `scheduled` evaluations, whose jobs name their store, would evaluate now."""

    def __init__(self, scheduled: Sequence[ScheduledEvaluation], *, clock: Callable[[], float] = time.time):
        self._scheduled, self._clock = scheduled, clock
        self._read_s = -READ_INTERVAL_S
        self._statuses: dict[str, list[EvaluationStatus]] = {}
        """Job name -> status of each target."""
        self._errors: dict[str, str] = {}
        """Job name -> its last read error."""

    async def refresh(self) -> None:
        """Reads the records for the next scrape, if due."""
        if self._scheduled and abs(self._clock() - self._read_s) >= READ_INTERVAL_S:
            self._read_s = self._clock()
            await asyncio.to_thread(self._read)

    def collect(self) -> Iterator[Metric]:
        labels = ("model", "version", "evaluation", "target")
        due, worse, scores = [], [], []
        for evaluation in self._scheduled:
            for status in self._statuses.get(evaluation.job.name, ()):
                values = (*status.version.partition("@")[::2], evaluation.job.name, status.label)
                due.append((values, status.is_due(interval_s=3600 * evaluation.every_hours, now=self._clock())))
                if status.last is not None:
                    worse.append((values, len(status.last.worse)))
                    metrics = status.last.metrics
                    scores += [((*values, name), value) for name, value in metrics.items() if _has_direction(name)]
        yield build_family("lmray_serve_evaluation_due", labels, due)
        yield build_family("lmray_serve_evaluation_worse", labels, worse)
        yield build_family("lmray_serve_evaluation_score", (*labels, "measure"), scores)

    def _read(self) -> None:
        """A job whose records cannot be read keeps its previous values."""
        statuses, errors = dict(self._statuses), {}
        for job in [evaluation.job for evaluation in self._scheduled]:
            try:
                statuses[job.name] = get_evaluation_statuses(job, now=self._clock())
            except (LmrayError, OSError) as error:
                errors[job.name] = str(error)
                if errors[job.name] != self._errors.get(job.name):
                    logger.warning("the results of evaluation `%s` cannot be read: %s", job.name, error)
        self._statuses, self._errors = statuses, errors


def _has_direction(metric_name: str) -> bool:
    """False also for a metric name from an earlier lmray version."""
    return bool(get_metric(metric_name).better)
