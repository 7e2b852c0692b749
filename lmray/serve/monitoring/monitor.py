"""Monitoring of an endpoint beyond the gateway's request metrics: replica stats, drift and evaluations."""

from __future__ import annotations

from typing import Any, Protocol

from fastapi import FastAPI
from transformers import PreTrainedTokenizerBase

from lmray.serve.fleet.fleet import Observer, Replicas
from lmray.serve.monitoring.drift import DriftDetector, MissedSamples
from lmray.serve.monitoring.evaluated import EvaluationMetrics
from lmray.serve.monitoring.metrics import GatewayMetrics
from lmray.serve.monitoring.replica_metrics import ReplicaMetrics
from lmray.serve.monitoring.sampled import CompletionSampler, ScoringQueue
from lmray.serve.monitoring.samples import CompletionScorer, SampleStore
from lmray.serve.plan import ServePlan
from lmray.storage.store import Store


class StatsSource(Protocol):
    """A fleet, or the router over several."""

    async def stats(self) -> list[dict[str, Any]]: ...


class Monitoring:
    """The monitoring of one endpoint, in its gateway."""

    def __init__(self, replicas: Replicas, plan: ServePlan, tokenizer: PreTrainedTokenizerBase | None, store: Store):
        """Watches the base model of `replicas` and `plan` if its `tokenizer` is given."""
        settings = plan.monitor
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
        self.scoring = ScoringQueue(self.drift, scorer, sample_store=self._sample_store)
        base_version = f"{plan.model_name}@{plan.digest[:12]}"
        return CompletionSampler(self.scoring, base_version=base_version, fraction=plan.monitor.sample_fraction).observe

    def add_to(self, app: FastAPI, fleet: StatsSource) -> None:
        """Registers the collectors with an app from `make_app`."""
        metrics: GatewayMetrics = app.state.metrics
        replica_metrics = ReplicaMetrics(fleet.stats, models=[model.name for model in app.state.router.models])
        metrics.add(replica_metrics, replica_metrics.refresh)
        metrics.add(self._evaluations, self._evaluations.refresh)
        if self.drift is not None:
            metrics.add(self.drift, self.drift.poll)
            metrics.add(MissedSamples(self.drift), per_gateway=True)
