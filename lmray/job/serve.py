"""The serving job: an endpoint and its monitoring."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, Literal, cast

from pydantic import Field, PrivateAttr, field_validator, model_validator

from lmray.component_types import ENGINES, FILTERS
from lmray.config import Component, Config, OmitFromRunKey, OneOrMore
from lmray.config.endpoint import Autoscaling, Http
from lmray.config.monitor import Monitor
from lmray.inference.engines._vllm.defaults import list_open_fields
from lmray.inference.engines.auto import Auto
from lmray.inference.engines.base import EngineConfig
from lmray.inference.engines.best_available import BestAvailable
from lmray.inference.output.filters.base import TextFilter
from lmray.job.base import Job
from lmray.job.evaluate import EvaluateJob
from lmray.job.fine_tuning import FineTuning
from lmray.models.spec import ModelSpec
from lmray.scheduling.queue import ResourceRequest
from lmray.scheduling.resources.spec import Resources
from lmray.store.artifacts.served import AdapterCache, ServedAdapter

ARTIFACT_PREFIX = "artifact:"
DEFAULT_STAGE = "production"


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


class ServedModel(Config):
    """One of an endpoint's base models, with its own replicas. A section that it omits is the job's."""

    name: str
    """The model's name in requests."""
    model: ModelSpec
    """The base model."""
    adapters: Annotated[tuple[ServedAdapter, ...], OneOrMore()] = ()
    """The adapters that are served on this model."""
    adapter_cache: AdapterCache | None = None
    """Limits of each replica's cache of adapters. Empty: the job's."""
    engine: Annotated[EngineConfig, Component(ENGINES)] | None = None
    """The inference engine of this model. Empty: the job's."""
    autoscaling: Autoscaling | None = None
    """The number of this model's replicas, and how fast it changes. Empty: the job's."""
    resources: Resources | None = None
    """The hardware of each of this model's replicas. Empty: the job's."""

    @field_validator("engine")
    @classmethod
    def _resolve_auto(cls, engine: EngineConfig | None):
        return _to_endpoint_engine(engine)

    @field_validator("name")
    @classmethod
    def _check_name(cls, value: str):
        if not re.fullmatch(r"\w[\w./-]{0,127}", value):
            raise ValueError(f"`{value}` is not a model name; hint: use up to 128 letters, digits, `.`, `_`, `-`, `/`")
        return value


class ServeJob(Job):
    kind: Literal["serve"] = "serve"
    preemptible: Annotated[bool, OmitFromRunKey()] = False
    """An endpoint is never preempted, since jobs give way to it."""
    model: ModelSpec | None = None
    """The base model of an endpoint that has one. Without `adapters`, `artifact:NAME` follows the stage
    `production`, and a version that is an adapter runs unmerged. An embedder or a reranker for search keeps its
    version, unless the job names a stage."""
    models: tuple[ServedModel, ...] = ()
    """Several base models behind one address, in place of `model` and `adapters`."""
    adapters: Annotated[tuple[ServedAdapter, ...], OneOrMore()] = ()
    """The adapters from the model registry that are served on `model`. Default: the artifact of `model.source`, whose
    versions that are adapters then run unmerged, on their own base model. A list without it merges them."""
    initialize_stages: bool = True
    """When the endpoint starts, promote the newest version to each stage that the job names and that has never held a
    version. False: such a stage is an error."""
    adapter_cache: AdapterCache = AdapterCache()
    """Limits of each replica's cache of adapters."""
    engine: Annotated[EngineConfig, Component(ENGINES, default="auto")] | None = None
    """The inference engine; see `lmray show engines`. Empty: `auto`, which is chosen where the endpoint runs."""
    http: Http = Http()
    """The endpoint's address, API keys and request limits."""
    filters: tuple[Annotated[TextFilter, Component(FILTERS)], ...] = ()
    """Content filters for prompts and completions, applied in order; see `lmray show filters`."""
    autoscaling: Autoscaling = Autoscaling()
    """The number of replicas, and how fast it follows the load."""
    resources: Resources = Resources()
    """The hardware of each replica. Their number is set by `autoscaling`."""
    cpu_fraction: Annotated[float, Field(ge=0.01, le=1.0)] = 0.5
    """On a cluster, the part of a node's cores that replicas without GPUs and without `cpus_per_worker` share out. The
    rest stays free for jobs. Each replica gets at least one core."""
    monitor: EndpointMonitor = EndpointMonitor()
    """Drift detection and scheduled evaluations."""
    fine_tuning: FineTuning | None = None
    """Offers OpenAI's files, fine-tuning and batch API. Empty: off."""
    _bare_models: frozenset[str] = PrivateAttr(default=frozenset())
    """The keys of `split` whose model was written as `artifact:NAME`, and got its stage and its `adapters` here."""

    @property
    def has_bare_artifact(self) -> bool:
        """Whether this job has one base model, and has left the stage of that model's artifact to lmray."""
        return "" in self._bare_models

    @property
    def evaluations(self) -> tuple[ScheduledEvaluation, ...]:
        """The scheduled evaluations as they run: in the endpoint's store, on one core by default."""
        return tuple(one.at(self.storage) for one in self.monitor.evaluations)

    def split(self) -> dict[str, SingleModelJob]:
        """One job per base model, by its name in `models`. A job with `model` is its own only one, under `""`."""
        if not self.models:
            return {"": cast(SingleModelJob, self)}
        return {entry.name: self._select(entry) for entry in self.models}

    def request_resources(self) -> ResourceRequest:
        """The minimum replicas."""
        if self.models:
            return _request_for_models(list(self.split().values()))
        num_models = 1 + sum(adapter.merged for adapter in self.adapters)
        fewest = max(1, self.autoscaling.min_replicas) * num_models * cast(EngineConfig, self.engine).num_nodes
        parts = math.ceil(self.autoscaling.max_replicas * num_models / self.cpu_fraction)
        return replace(super().request_resources(), workers=fewest, max_workers=fewest, parts=parts)

    def _omit_open_fields(self, tree: dict[str, Any]) -> None:
        """The sizes of `engine: vllm` that the job does not set are left to the GPU. A stage that the job does not
        name is left to the kind of its model."""
        keys = ("", *(entry.name for entry in self.models))
        for key, section, plain in zip(keys, (self, *self.models), (tree, *tree.get("models", ())), strict=False):
            if key in self._bare_models and "source" in plain.get("model", ()):
                plain["model"]["source"] = plain["model"]["source"].removesuffix(f"@{DEFAULT_STAGE}")
                plain.pop("adapters", None)
            for name in list_open_fields(section.engine):
                plain.get("engine", {}).pop(name, None)

    def _select(self, entry: ServedModel) -> SingleModelJob:
        sections = {field: value for field, value in entry if field != "name" and value is not None}
        job = self.model_copy(update={**sections, "models": ()})
        job._bare_models = frozenset({""} if entry.name in self._bare_models else ())
        return cast(SingleModelJob, job)

    @field_validator("engine")
    @classmethod
    def _resolve_auto(cls, engine: EngineConfig | None):
        return _to_endpoint_engine(engine)

    @field_validator("models")
    @classmethod
    def _check_names(cls, models: tuple[ServedModel, ...]):
        """A request names a model or an adapter, so they share one namespace."""
        names = [(entry.name, f"models.{index}") for index, entry in enumerate(models)]
        for index, entry in enumerate(models):
            own = find_own_adapter(entry)
            if own is not None and own.artifact != entry.name:
                found = f"`models.{index}` lists its model under `adapters`, so it must have the artifact's name"
                raise ValueError(f"{found}; hint: set `models.{index}.name` to `{own.artifact}`")
            adapters = [(n, one) for n, one in enumerate(entry.adapters) if one is not own]
            names += [(one.artifact, f"models.{index}.adapters.{n}") for n, one in adapters if not one.is_pattern]
        places: dict[str, str] = {}
        for name, place in names:
            if (first := places.setdefault(name, place)) != place:
                hint = "list an adapter under one model" if ".adapters." in first else f"change `{first}.name`"
                raise ValueError(f"`{name}` is the name of both `{first}` and `{place}`; hint: {hint}")
        return models

    @model_validator(mode="after")
    def _apply_default_engine(self):
        """Only where a model needs it: a job whose `models` all have an engine keeps its submission id."""
        if self.engine is None and any(job.engine is None for job in self.split().values()):
            object.__setattr__(self, "engine", BestAvailable())
        return self

    @model_validator(mode="after")
    def _follow_artifacts(self):
        sections = {"": self, **{entry.name: entry for entry in self.models}}
        self._bare_models |= {key for key, section in sections.items() if _has_bare_artifact(section)}

        if self.model is not None:
            _follow_artifact(self, self.model, self.engine, name=None)

        entries = tuple(entry.model_copy() for entry in self.models)
        for entry in entries:
            _follow_artifact(entry, entry.model, entry.engine or self.engine, name=entry.name)
        object.__setattr__(self, "models", entries)
        return self

    @model_validator(mode="after")
    def _check_models(self):
        if self.model is None and not self.models:
            raise ValueError("`model` is missing; hint: add `model:`, or `models:` for several")
        if self.models and (self.model or self.adapters):
            field = "model" if self.model else "adapters"
            raise ValueError(f"has both `models` and `{field}`; hint: move `{field}` into an entry of `models`")
        for name, job in self.split().items():
            _check_engine(job, f"model `{name}`: " if name else "")
        return self


if TYPE_CHECKING:

    class SingleModelJob(ServeJob):
        """A `ServeJob` that is known to have one base model."""

        model: ModelSpec  # type: ignore[assignment]
        engine: EngineConfig  # type: ignore[assignment]

else:
    SingleModelJob = ServeJob


def _to_endpoint_engine(engine: EngineConfig | None) -> EngineConfig | None:
    """An endpoint chooses its engine for `auto`, unless the job sets a field that only the built-in engine has."""
    if not isinstance(engine, Auto) or not engine.model_fields_set <= BestAvailable.model_fields.keys():
        return engine
    return BestAvailable.model_validate({name: getattr(engine, name) for name in engine.model_fields_set})


def _has_bare_artifact(section: ServeJob | ServedModel) -> bool:
    source = "" if section.model is None else section.model.source
    return source.startswith(ARTIFACT_PREFIX) and "@" not in source and "adapters" not in section.model_fields_set


def _follow_artifact(
    section: ServeJob | ServedModel, model: ModelSpec, engine: EngineConfig | None, *, name: str | None
) -> None:
    """Gives a `section` whose `model` is an artifact the stage and the entry of `adapters` that it leaves out.

    Args:
        name: The model's name in `models`. An adapter is served under the name of its artifact, and under no other.
    """
    if not model.source.startswith(ARTIFACT_PREFIX):
        return
    artifact, _, stage = model.source.removeprefix(ARTIFACT_PREFIX).partition("@")

    if "adapters" in section.model_fields_set:  # it may list the artifact, to give it a canary
        own_stages = [one.stage for one in section.adapters if one.artifact == artifact and not one.merged]
        stage = stage or next(iter(own_stages), None)
    else:
        stage = stage or DEFAULT_STAGE
        takes_adapters = engine is not None and engine.loads_job_model and engine.max_adapters > 0
        if takes_adapters and name in (None, artifact):
            own = ServedAdapter.model_construct(artifact=artifact, stage=stage)  # the registry checks the name
            object.__setattr__(section, "adapters", (own,))

    if stage:
        source = f"{ARTIFACT_PREFIX}{artifact}@{stage}"
        object.__setattr__(section, "model", model.model_copy(update={"source": source}))


def find_own_adapter(section: SingleModelJob | ServedModel) -> ServedAdapter | None:
    """The entry of `adapters` that has the artifact and the stage of `model.source`; see `lmray.serve.unmerged`."""
    for adapter in section.adapters:
        if not adapter.merged and section.model.source == f"{ARTIFACT_PREFIX}{adapter.artifact}@{adapter.stage}":
            return adapter
    return None


def _check_engine(job: SingleModelJob, prefix: str) -> None:
    try:
        job.engine.check_spec(job.model)
        job.engine.check_resources(job.resources.num_gpus, is_endpoint=True)
    except ValueError as error:
        raise ValueError(f"{prefix}{error}") from None
    if any(one.merged for one in job.adapters) and not job.engine.loads_job_model:
        raise ValueError(f"{prefix}engine `{job.engine.name}` uses a remote server's model; hint: remove `merged`")


def _request_for_models(jobs: Sequence[ServeJob]) -> ResourceRequest:
    """A request has one size of worker, so this is a lower bound: the largest replicas that always run. The endpoint's
    driver checks and awaits the rest."""
    requests = [job.request_resources() for job in jobs]
    always = [request for job, request in zip(jobs, requests, strict=True) if job.autoscaling.min_replicas]
    largest = max(always or requests, key=lambda request: request.size)
    count = 0
    for request in always:
        resized = replace(request, workers=largest.workers, max_workers=largest.max_workers, parts=largest.parts)
        if resized == largest:  # its replicas are of the largest size
            count += request.workers
    count = count or largest.workers
    return replace(largest, workers=count, max_workers=count, parts=sum(request.parts for request in requests))
