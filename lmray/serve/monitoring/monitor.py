"""Monitoring of an endpoint beyond the gateway's request metrics: replica stats, drift, evaluations and traces."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from fastapi import FastAPI
from prometheus_client.core import Metric
from prometheus_client.registry import Collector
from transformers import PreTrainedTokenizerBase

from lmray.common.logs import get_logger
from lmray.errors import LmrayError
from lmray.evaluate.recheck import EvaluationStatus, get_evaluation_statuses
from lmray.job import ScheduledEvaluation
from lmray.serve.fleet.fleet import Observer, Replicas
from lmray.serve.monitoring.drift import DriftDetector, MissedSamples
from lmray.serve.monitoring.metrics import GatewayMetrics, build_family
from lmray.serve.monitoring.sampled import CompletionSampler, ScoringQueue
from lmray.serve.monitoring.samples import CompletionScorer, SampleStore
from lmray.serve.plan import ServePlan
from lmray.serve.tracing.environment import start_tracing
from lmray.store.metrics.names import get_metric
from lmray.store.storage.store import Store

READ_INTERVAL_S = 30.0
"""Interval at which the records are read again."""
logger = get_logger(__name__)
Stats = Mapping[str, Any]
STAT_READERS: dict[str, Callable[[Stats], float | None]] = {
    "lmray_serve_engine_failed": lambda stats: stats.get("failure") is not None,
    "lmray_serve_engine_running_requests": lambda stats: stats.get("running"),
    "lmray_serve_engine_waiting_requests": lambda stats: stats.get("waiting"),
    "lmray_serve_engine_waiting_tokens": lambda stats: stats.get("waiting_tokens"),
    "lmray_serve_engine_generated_tokens_total": lambda stats: stats.get("generated_tokens"),
    "lmray_serve_kv_blocks": lambda stats: stats.get("num_blocks"),
    "lmray_serve_kv_blocks_used": lambda stats: _used_blocks(stats),
    "lmray_serve_preemptions_total": lambda stats: stats.get("preemptions"),
    "lmray_serve_prefix_hit_tokens_total": lambda stats: stats.get("prefix_hit_tokens"),
    "lmray_serve_adapter_cache_adapters": lambda stats: len(_cached_adapters(stats)),
    "lmray_serve_adapter_cache_bytes": lambda stats: sum(adapter["num_bytes"] for adapter in _cached_adapters(stats)),
    "lmray_serve_adapter_cache_hits_total": lambda stats: _section(stats, "cache").get("hits"),
    "lmray_serve_adapter_cache_loads_total": lambda stats: _section(stats, "cache").get("loads"),
    "lmray_serve_adapter_cache_evictions_total": lambda stats: _section(stats, "cache").get("evictions"),
    "lmray_serve_adapter_cache_failures_total": lambda stats: _section(stats, "cache").get("failures"),
    "lmray_serve_speculation_proposed_tokens_total": lambda stats: _section(stats, "speculation").get("proposed"),
    "lmray_serve_speculation_accepted_tokens_total": lambda stats: _section(stats, "speculation").get("accepted"),
    "lmray_serve_speculation_gain": lambda stats: _section(stats, "speculation").get("gain"),
    "lmray_serve_speculation_active": lambda stats: _section(stats, "speculation").get("active"),
    "lmray_serve_server_running_requests": lambda stats: _section(stats, "server").get("running"),
    "lmray_serve_server_waiting_requests": lambda stats: _section(stats, "server").get("waiting"),
    "lmray_serve_server_kv_cache_fraction": lambda stats: _section(stats, "server").get("kv_cache_fraction"),
    "lmray_serve_server_preemptions_total": lambda stats: _section(stats, "server").get("preemptions"),
    "lmray_serve_server_prefix_hit_tokens_total": lambda stats: _section(stats, "server").get("prefix_hit_tokens"),
    "lmray_serve_server_prompt_tokens_total": lambda stats: _section(stats, "server").get("prompt_tokens"),
    "lmray_serve_server_generated_tokens_total": lambda stats: _section(stats, "server").get("generated_tokens"),
}
"""Metric name -> its value from a replica's stats; None if the engine does not report it."""


class StatsSource(Protocol):
    """A fleet, or the router over several."""

    async def stats(self) -> list[dict[str, Any]]: ...


class Monitoring:
    """The monitoring of one endpoint, in its gateway."""

    def __init__(self, replicas: Replicas, plan: ServePlan, tokenizer: PreTrainedTokenizerBase | None, store: Store):
        """Watches the base model of `replicas` and `plan` if its `tokenizer` is given."""
        settings = plan.monitor
        self._endpoint = plan.endpoint
        self._evaluations = EvaluationMetrics([evaluation.at(plan.store) for evaluation in settings.evaluations])
        self.drift: DriftDetector | None = None
        self.scoring: ScoringQueue | None = None
        self.observe: Observer | None = None
        """The fleet's observer. Like `drift` and `scoring`, None if sampling is off."""
        self._sample_store: SampleStore | None = None
        if settings.sample_fraction:
            if settings.retention:
                self._sample_store = SampleStore(store, plan.endpoint, settings.retention, plan.filters)
            self.drift = DriftDetector(store, plan.endpoint, settings)
        if tokenizer is not None:
            self.observe = self.watch(replicas, plan, tokenizer)

    def watch(self, replicas: Replicas, plan: ServePlan, tokenizer: PreTrainedTokenizerBase) -> Observer | None:
        """The observer for the fleet of one base model, whose own `replicas` score its completions."""
        if self.drift is None:
            return None
        scorer = CompletionScorer(replicas, tokenizer, plan.monitor)
        scales_to_zero = plan.min_replicas == 0
        self.scoring = ScoringQueue(self.drift, scorer, sample_store=self._sample_store, scales_to_zero=scales_to_zero)
        base_version = f"{plan.model_name}@{plan.digest[:12]}"
        return CompletionSampler(self.scoring, base_version=base_version, fraction=plan.monitor.sample_fraction).observe

    def add_to(self, app: FastAPI, fleet: StatsSource) -> None:
        """Registers the collectors with an app from `make_app`, and gives it a tracer if the environment asks."""
        metrics: GatewayMetrics = app.state.metrics
        replica_metrics = ReplicaMetrics(fleet.stats, models=[model.name for model in app.state.router.models])
        metrics.add(replica_metrics, replica_metrics.refresh)
        metrics.add(self._evaluations, self._evaluations.refresh)
        if self.drift is not None:
            metrics.add(self.drift, self.drift.poll)
            metrics.add(MissedSamples(self.drift), per_gateway=True)

        tracer = start_tracing(self._endpoint, "gateway")
        app.state.tracer = tracer
        if tracer is not None:
            app.router.on_shutdown.append(partial(asyncio.to_thread, tracer.close))


class EvaluationMetrics(Collector):
    """Exports the versions that the `scheduled` evaluations, whose jobs name their store, would evaluate now."""

    def __init__(self, scheduled: Sequence[ScheduledEvaluation], *, clock: Callable[[], float] = time.time):
        self._scheduled = scheduled
        self._clock = clock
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
        due = []
        worse = []
        scores = []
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
        statuses = dict(self._statuses)
        errors = {}
        for job in [evaluation.job for evaluation in self._scheduled]:
            try:
                statuses[job.name] = get_evaluation_statuses(job, now=self._clock())
            except (LmrayError, OSError) as error:
                errors[job.name] = str(error)
                if errors[job.name] != self._errors.get(job.name):
                    logger.warning("the results of evaluation `%s` cannot be read: %s", job.name, error)
        self._statuses = statuses
        self._errors = errors


def _has_direction(metric_name: str) -> bool:
    """False also for an unknown metric."""
    return bool(get_metric(metric_name).better)


class ReplicaMetrics(Collector):
    """Exports the latest stats of each replica. A sum would drop when one stops, which Prometheus reads as a reset."""

    def __init__(self, fetch: Callable[[], Awaitable[Sequence[Stats]]], *, models: Sequence[str] = ()):
        """`fetch` returns the stats of every replica, must be fast, and may raise LmrayError. `models`: the names
        of the base models."""
        self._fetch = fetch
        self._models = models
        self._stats: Sequence[Stats] = []

    async def refresh(self) -> None:
        """Fetches the stats for the next scrape. Replicas that do not respond are omitted."""
        try:
            self._stats = await self._fetch()
        except LmrayError as error:
            self._stats = []
            logger.warning("replica stats are unavailable: %s", error)

    def collect(self) -> Iterator[Metric]:
        yield build_family("lmray_serve_replicas", (), [((), len(self._stats))])
        counts = Counter(stats.get("model") for stats in self._stats)
        yield build_family("lmray_serve_model_replicas", ["model"], [((name,), counts[name]) for name in self._models])
        for name, read in STAT_READERS.items():
            values = [((str(stats.get("replica", index)),), read(stats)) for index, stats in enumerate(self._stats)]
            yield build_family(name, ["replica"], [(labels, value) for labels, value in values if value is not None])


def _used_blocks(stats: Stats) -> float | None:
    return stats["num_blocks"] - stats["free_blocks"] if "num_blocks" in stats else None


def _section(stats: Stats, name: str) -> Mapping[str, Any]:
    return stats.get(name) or {}


def _cached_adapters(stats: Stats) -> list[Mapping[str, Any]]:
    return _section(stats, "cache").get("held", [])
