"""A job that serves a model, and watches what it serves."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, field_validator, model_validator

from lmray.artifacts.served import AdapterCache, ServedAdapter
from lmray.components import ENGINES, FILTERS
from lmray.config import Config, Member
from lmray.config.endpoint import Autoscaling, Http
from lmray.config.monitor import Monitor
from lmray.data.filters.base import TextFilter
from lmray.engines.base import EngineConfig
from lmray.job.base import Job
from lmray.job.evaluate import EvaluateJob
from lmray.models.spec import ModelSpec
from lmray.resources.spec import WHOLE_GPUS, Resources


class ScheduledEvaluation(Config):
    """An evaluation of what is served, again and again."""

    job: EvaluateJob
    """Its targets name stages, like `function-calls@production`; its `tolerances` say what counts as worse. It computes
    on `cpus_per_worker` cores, one by default, that it does not reserve: replicas come first. GPUs must be free."""
    every_hours: Annotated[float, Field(gt=0.0)] = 24.0
    """Besides at once for a version that was not measured yet, as after a promotion. What another run measured of a
    version in the same way counts."""

    @model_validator(mode="after")
    def _can_be_worse(self):
        if not self.job.tolerances:
            raise ValueError("`job` says nothing of what is worse; hint: `tolerances: {eval.loss: 0.05}`")
        if self.job.storage is not None:
            raise ValueError("`job` has a store of its own, and runs in the endpoint's; hint: leave out its `storage`")
        return self

    def at(self, storage: str | None) -> ScheduledEvaluation:
        """As it is run in that store."""
        resources = self.job.resources.model_copy(update={"cpus_per_worker": self.job.resources.cpus_per_worker or 1})
        return self.model_copy(update={"job": self.job.model_copy(update={"storage": storage, "resources": resources})})


class EndpointMonitor(Monitor):
    evaluations: tuple[ScheduledEvaluation, ...] = ()
    """Run beside the replicas, one at a time."""

    @field_validator("evaluations")
    @classmethod
    def _names_differ(cls, value: tuple[ScheduledEvaluation, ...]):
        if len({one.job.name for one in value}) < len(value):
            raise ValueError("two evaluations have the same name, and would share a run folder")
        return value


class ServeJob(Job):
    kind: Literal["serve"] = "serve"
    model: ModelSpec
    adapters: tuple[ServedAdapter, ...] = ()
    adapter_cache: AdapterCache = AdapterCache()
    engine: Annotated[EngineConfig, Member(ENGINES)]
    http: Http = Http()
    filters: tuple[Annotated[TextFilter, Member(FILTERS)], ...] = ()
    """Of prompts and answers, one after the other; see `lmray show filters`."""
    autoscaling: Autoscaling = Autoscaling()
    resources: Annotated[Resources, WHOLE_GPUS] = Resources()
    monitor: EndpointMonitor = EndpointMonitor()
    """Whether answers stay what they were."""

    @property
    def evaluations(self) -> tuple[ScheduledEvaluation, ...]:
        """Those of `monitor`, as they are run: in the endpoint's store, on one core where they name no number."""
        return tuple(one.at(self.storage) for one in self.monitor.evaluations)

    @model_validator(mode="after")
    def _read_elsewhere(self):
        self.engine.check_spec(self.model)
        if any(one.merged for one in self.adapters) and not self.engine.chooses_weights:
            raise ValueError(f"engine `{self.engine.name}` asks a server for its own model; hint: leave out `merged`")
        return self
