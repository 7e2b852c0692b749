"""Monitoring of an endpoint beyond the gateway's request metrics: replica stats, drift and evaluations."""

from __future__ import annotations

from fastapi import FastAPI
from transformers import PreTrainedTokenizerBase

from lmray.serve.fleet.fleet import Fleet, Observer, Replicas
from lmray.serve.monitoring.drift import DriftDetector
from lmray.serve.monitoring.evaluated import EvaluationMetrics
from lmray.serve.monitoring.metrics import GatewayMetrics
from lmray.serve.monitoring.replica_metrics import ReplicaMetrics
from lmray.serve.monitoring.sampled import CompletionSampler, ScoringQueue
from lmray.serve.monitoring.samples import CompletionScorer, SampleStore
from lmray.serve.plan import ServePlan
from lmray.storage.store import Store


class Monitoring:
    """The monitoring of one endpoint, in its gateway."""

    def __init__(self, replicas: Replicas, plan: ServePlan, tokenizer: PreTrainedTokenizerBase, store: Store):
        """`replicas` serve the base model."""
        settings = plan.monitor
        self._evaluations = EvaluationMetrics([evaluation.at(plan.store) for evaluation in settings.evaluations])
        self.drift: DriftDetector | None = None
        self.scoring: ScoringQueue | None = None
        self.observe: Observer | None = None
        """The fleet's observer. Like `drift` and `scoring`, None if sampling is off."""
        if settings.sample_fraction:
            sample_store = None
            if settings.retention:
                sample_store = SampleStore(store, plan.endpoint, settings.retention, plan.filters)
            self.drift = DriftDetector(store, plan.endpoint, settings)
            scorer = CompletionScorer(replicas, tokenizer, settings)
            self.scoring = ScoringQueue(self.drift, scorer, sample_store=sample_store)
            base_version = f"{plan.model_name}@{plan.digest[:12]}"
            sampler = CompletionSampler(self.scoring, base_version=base_version, fraction=settings.sample_fraction)
            self.observe = sampler.observe

    def add_to(self, app: FastAPI, fleet: Fleet) -> None:
        """Registers the collectors with an app from `make_app`."""
        metrics: GatewayMetrics = app.state.metrics
        replica_metrics = ReplicaMetrics(fleet.stats)
        metrics.add(replica_metrics, replica_metrics.refresh)
        metrics.add(self._evaluations, self._evaluations.refresh)
        if self.drift is not None:
            metrics.add(self.drift)
