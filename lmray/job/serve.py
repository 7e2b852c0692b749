"""The serving job: an endpoint and its monitoring."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, field_validator, model_validator

from lmray.artifacts.served import AdapterCache, ServedAdapter
from lmray.components import ENGINES, FILTERS
from lmray.config import Component, Config
from lmray.config.endpoint import Autoscaling, Http
from lmray.config.monitor import Monitor
from lmray.data.filters.base import TextFilter
from lmray.engines.base import EngineConfig
from lmray.job.base import Job
from lmray.job.evaluate import EvaluateJob
from lmray.models.spec import ModelSpec
from lmray.resources.spec import WHOLE_GPUS, Resources


class ScheduledEvaluation(Config):
    """A recurring evaluation of served artifacts."""

    job: EvaluateJob
    """Its targets name stages, like `function-calls@production`, and its `tolerances` define a regression. It uses
    `cpus_per_worker` cores (default 1) without reserving them, so replicas have priority; its GPUs must be free."""
    every_hours: Annotated[float, Field(gt=0.0)] = 24.0
    """Interval between evaluations. A version without one, as after a promotion, is evaluated at once; an identical
    evaluation by another run counts."""

    @model_validator(mode="after")
    def _check_job(self):
        if not self.job.tolerances:
            raise ValueError("`job` has no `tolerances`; hint: `tolerances: {eval.loss: 0.05}`")
        if self.job.storage is not None:
            raise ValueError("`job` has its own store, but runs in the endpoint's; hint: remove its `storage`")
        return self

    def at(self, storage: str | None) -> ScheduledEvaluation:
        """This evaluation as it runs in `storage`."""
        resources = self.job.resources.model_copy(update={"cpus_per_worker": self.job.resources.cpus_per_worker or 1})
        return self.model_copy(update={"job": self.job.model_copy(update={"storage": storage, "resources": resources})})


class EndpointMonitor(Monitor):
    evaluations: tuple[ScheduledEvaluation, ...] = ()
    """Scheduled evaluations; they run beside the replicas, one at a time."""

    @field_validator("evaluations")
    @classmethod
    def _check_names(cls, value: tuple[ScheduledEvaluation, ...]):
        if len({one.job.name for one in value}) < len(value):
            raise ValueError("two evaluations have the same name, and would share a run folder")
        return value


class ServeJob(Job):
    kind: Literal["serve"] = "serve"
    model: ModelSpec
    adapters: tuple[ServedAdapter, ...] = ()
    adapter_cache: AdapterCache = AdapterCache()
    engine: Annotated[EngineConfig, Component(ENGINES)]
    http: Http = Http()
    filters: tuple[Annotated[TextFilter, Component(FILTERS)], ...] = ()
    """Content filters for prompts and completions, applied in order; see `lmray show filters`."""
    autoscaling: Autoscaling = Autoscaling()
    resources: Annotated[Resources, WHOLE_GPUS] = Resources()
    monitor: EndpointMonitor = EndpointMonitor()
    """Drift detection and scheduled evaluations."""

    @property
    def evaluations(self) -> tuple[ScheduledEvaluation, ...]:
        """The scheduled evaluations as they run: in the endpoint's store, on one core by default."""
        return tuple(one.at(self.storage) for one in self.monitor.evaluations)

    @model_validator(mode="after")
    def _check_engine(self):
        self.engine.check_spec(self.model)
        if any(one.merged for one in self.adapters) and not self.engine.loads_job_model:
            raise ValueError(f"engine `{self.engine.name}` uses a remote server's model; hint: remove `merged`")
        return self
