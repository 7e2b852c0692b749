"""What is measured and watched about an endpoint besides what its gateway counts: its replicas, and its answers."""

from __future__ import annotations

from fastapi import FastAPI
from transformers import PreTrainedTokenizerBase

from lmray.serve.fleet.fleet import Fleet, Observer, Replicas
from lmray.serve.monitoring.drift import Drift
from lmray.serve.monitoring.evaluated import Evaluated
from lmray.serve.monitoring.metrics import Metrics
from lmray.serve.monitoring.replica_metrics import ReplicaMetrics
from lmray.serve.monitoring.sampled import CompletionSampler, Scoring
from lmray.serve.monitoring.samples import KeptAnswers, Scorer
from lmray.serve.plan import ServePlan
from lmray.storage.store import Store


class Monitoring:
    """Of one endpoint, in its gateway."""

    def __init__(self, replicas: Replicas, plan: ServePlan, tokenizer: PreTrainedTokenizerBase, store: Store):
        """`replicas`: of the base model."""
        settings = plan.monitor
        self._evaluated = Evaluated([one.at(plan.store) for one in settings.evaluations])
        self.drift: Drift | None = None
        self.scoring: Scoring | None = None
        self.observe: Observer | None = None
        """The fleet's observer. Like `drift` and `scoring`, None if sampling is off."""
        if settings.sample_fraction:
            kept = None
            if settings.retention:
                kept = KeptAnswers(store, plan.endpoint, settings.retention, plan.filters)
            self.drift = Drift(store, plan.endpoint, settings)
            self.scoring = Scoring(self.drift, Scorer(replicas, tokenizer, settings), kept=kept)
            base_version = f"{plan.model_name}@{plan.digest[:12]}"
            sampler = CompletionSampler(self.scoring, base_version=base_version, fraction=settings.sample_fraction)
            self.observe = sampler.observe

    def add_to(self, app: FastAPI, fleet: Fleet) -> None:
        """Puts it on the metrics page of `app`, one of `make_app`."""
        metrics: Metrics = app.state.metrics
        numbers = ReplicaMetrics(fleet.stats)
        metrics.add(numbers, numbers.look)
        metrics.add(self._evaluated, self._evaluated.look)
        if self.drift is not None:
            metrics.add(self.drift)
