"""The resolved plan of an endpoint, as sent to its replicas.

A replica may run on another node than the driver, so the plan holds names and digests; `check_out` resolves them on the
local node and rejects a mismatch.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from lmray.config.endpoint import NO_OVERRIDES, GenerationConfigUse, HttpLimits, RequestDefaults
from lmray.errors import ArtifactError
from lmray.inference.engines._vllm.defaults import Gpu, GpuDefaults
from lmray.inference.engines.base import EngineConfig
from lmray.inference.output.filters.base import TextFilter
from lmray.inference.protocol.sampling_defaults import SamplingDefaults, select_sampling_defaults
from lmray.job import EndpointMonitor
from lmray.models.chat import DEFAULT_CHAT, ChatSettings
from lmray.models.loading.source import ARTIFACT_PREFIX, ResolvedModel, find_model, format_version
from lmray.models.pooling.spec import PoolingSpec
from lmray.models.rope import RopeScaling
from lmray.serve.engine_choice import Availability, EngineChoice
from lmray.serve.fine_tuning_plan import FineTuningPlan
from lmray.serve.keys import ApiKey
from lmray.serve.models.compatibility import AdapterRequirements
from lmray.store.artifacts.served import AdapterCache, ServedAdapter


@dataclass(frozen=True)
class PlannedDraft:
    """The draft model for speculative decoding, identified like the base model."""

    source: str
    digest: str


@dataclass(frozen=True)
class UnmergedModel:
    """The artifact that a job names both as its model and under `adapters`."""

    name: str
    stage: str
    """Empty if the job names a version."""
    source: str
    """The planned version, an adapter or a full model, as `artifact:NAME@VERSION`."""


@dataclass(frozen=True)
class ReplicaNodes:
    """What the preflight knows of the nodes that may run a model's replicas."""

    gpus: tuple[Gpu, ...] = ()
    """From `list_possible_gpus`."""
    largest_gpu: Gpu | None = None
    """From `find_largest_gpu`."""
    availability: Availability = field(default_factory=Availability)


UNKNOWN_NODES = ReplicaNodes()


@dataclass(frozen=True)
class ServePlan:
    """One base model with its adapters, and the settings of its endpoint."""

    model_name: str
    """The base model's name in requests: its name in `models`, else its source, folder name or artifact name."""
    source: str
    """An artifact is pinned to its version, so that a replica started after a promotion serves the same model."""
    revision: str | None
    digest: str
    """Digest of the base model's weights."""
    store: str
    """Folder of the artifact store."""
    endpoint: str
    """Name of the job."""
    served: tuple[ServedAdapter, ...]
    """Includes merged adapters."""
    cache: AdapterCache
    adapters: dict[str, str]
    """Name in requests -> version id when the endpoint was prepared, for named adapters that are not merged."""
    keys: tuple[ApiKey, ...]
    admin_keys: tuple[ApiKey, ...] = ()
    """The keys for admin calls. Without any, the endpoint has no admin calls."""
    rope_scaling: RopeScaling | None = None
    chat: ChatSettings = DEFAULT_CHAT
    """Chat settings of the base model that override those of its source."""
    stream_interval_s: float = 0.0
    """Interval at which a replica sends a request's tokens to the gateway."""
    min_replicas: int = 1
    """0: scale to zero."""
    quantization: str | None = None
    limits: HttpLimits = field(default_factory=HttpLimits)
    filters: tuple[TextFilter, ...] = ()
    merged: dict[str, ServePlan] = field(default_factory=dict)
    """Name in requests -> plan of a merged model, which has its own replicas."""
    draft: PlannedDraft | None = None
    separate_reasoning: bool = False
    page: bool = True
    monitor: EndpointMonitor = field(default_factory=EndpointMonitor)
    supports_images: bool = True
    """Whether the engine takes images, given a model that does."""
    allowed_image_hosts: tuple[str, ...] = ()
    tokenizer_class: str | None = None
    """The class that `AutoTokenizer` picked in the preflight, with which the gateway loads it without torch."""
    fine_tuning: FineTuningPlan | None = None
    max_lora_rank: int | None = None
    """The engine's limit, if it has one."""
    max_length: int | None = None
    """The engine's, for this model."""
    pooling: PoolingSpec | None = None
    """The pooling of an embedder or a reranker; None for a language model."""
    stage: str = ""
    """The stage that the job's `artifact:NAME@STAGE` named when `source` was pinned."""
    gpu_defaults: GpuDefaults | None = None
    """The values of the engine's fields that the job leaves to the GPU; `resolve_job` puts them into the job."""
    image_backend: Literal["numpy", "torch"] | None = field(default=None, repr=False)
    """What the model's image processor needs; None if it has none."""
    # These are not in the repr, from which the replicas' version is computed: replicas do not use them.
    generation_config: GenerationConfigUse = field(default="auto", repr=False)
    model_sampling: SamplingDefaults | None = field(default=None, repr=False)
    """The sampling parameters in the base model's `generation_config.json`."""
    engine_choice: EngineChoice | None = field(default=None, repr=False)
    """What `engine: auto` became; `resolve_job` puts it into the job."""
    chosen_length: int | None = field(default=None, repr=False)
    """The `max_length` of a named engine, if the version needs more than its default; `resolve_job` applies it too."""
    nodes: ReplicaNodes = field(default=UNKNOWN_NODES, repr=False)
    """A promoted version is planned for the same nodes."""
    is_resumed: bool = field(default=False, repr=False, compare=False)
    """Whether the endpoint has served before, so that it starts with whatever still works."""
    unavailable: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    """The models that the resumed endpoint started without: each one's name in requests, and the cause."""
    unmerged: UnmergedModel | None = field(default=None, repr=False)
    """While its version is in `adapters`, `source` and `model_name` are those of that adapter's base model."""
    request_defaults: RequestDefaults = field(default=NO_OVERRIDES, repr=False)
    binding_fields: tuple[str, ...] = field(default=(), repr=False, compare=False)
    """From `list_binding_fields`."""
    fixed_length: int | None = field(default=None, repr=False, compare=False)
    """From `get_fixed_length`."""

    def resolve_sampling_defaults(self) -> SamplingDefaults:
        """The defaults for requests to the base model and its adapters, merged or not. Raises ArtifactError."""
        defaults = self.model_sampling or {}
        return select_sampling_defaults(defaults, self.generation_config, model=self.model_name, section="http")

    @property
    def version(self) -> str:
        """The version that responses name: that of the artifact, or else the digest of the weights, in 12 digits."""
        return format_version(self.source, self.digest)

    @property
    def adapter_requirements(self) -> AdapterRequirements:
        max_bytes = min(self.cache.max_adapter_bytes, self.cache.max_bytes)  # a larger one would wait forever
        return AdapterRequirements(
            self.source, self.digest, self.rope_scaling, max_bytes, self.chat, self.max_lora_rank
        )

    @property
    def for_engines(self) -> ServePlan:
        """The plan for engine replicas: without gateway-only settings such as the keys."""
        reset: dict[str, Any] = {"keys": (), "admin_keys": (), "filters": (), "merged": {}, "page": True}
        reset |= {"separate_reasoning": False, "allowed_image_hosts": (), "fine_tuning": None, "gpu_defaults": None}
        reset |= {"generation_config": "auto", "model_sampling": None, "engine_choice": None, "nodes": UNKNOWN_NODES}
        reset |= {"chosen_length": None}
        reset["request_defaults"] = NO_OVERRIDES
        return replace(self, **reset, limits=HttpLimits(), monitor=EndpointMonitor(), min_replicas=1, unavailable=())

    @property
    def merged_requirements(self) -> AdapterRequirements:
        """The requirements on a merged adapter, which is not held in the adapter cache."""
        max_bytes = self.cache.max_adapter_bytes
        return replace(self.adapter_requirements, max_adapter_bytes=max_bytes, chat=None, max_lora_rank=None)


def should_hide_torch(plans: Sequence[ServePlan]) -> bool:
    """Whether a gateway of `plans` calls `hide_torch_from_transformers`. A plug-in's filter may run a model."""
    has_plugins = any(not type(one).__module__.startswith("lmray.") for plan in plans for one in plan.filters)
    return {plan.image_backend for plan in plans} - {None} == {"numpy"} and not has_plugins


def get_artifact_ref(source: str) -> str | None:
    """The `NAME@VERSION` of a pinned source; None for a model from outside the registry."""
    return source.removeprefix(ARTIFACT_PREFIX) if source.startswith(ARTIFACT_PREFIX) else None


def list_versions(plan: ServePlan) -> list[str]:
    """The `NAME@VERSION` of the artifacts among the base model of `plan`, its draft model and its merged models."""
    sources = [plan.source, *(merged.source for merged in plan.merged.values())]
    if plan.draft is not None:
        sources.append(plan.draft.source)
    return [ref for ref in map(get_artifact_ref, sources) if ref is not None]


def reads_store(plan: ServePlan) -> bool:
    """Whether the engine replicas of `plan` take a model or an adapter from the store, now or later."""
    return bool(plan.served or plan.fine_tuning is not None or list_versions(plan))


def get_stage_ref(plan: ServePlan) -> str | None:
    """The `NAME@STAGE` from which the model of `plan` was taken, if any."""
    ref = get_artifact_ref(plan.source)
    if ref is None or not plan.stage:
        return None
    return f"{ref.partition('@')[0]}@{plan.stage}"


def list_stages(plan: ServePlan) -> list[str]:
    """The `NAME@STAGE` that the base model of `plan` and its merged models follow."""
    return [stage for stage in map(get_stage_ref, (plan, *plan.merged.values())) if stage is not None]


def check_out(plan: ServePlan) -> Path:
    """The model of `plan` as a local folder. Hub weights are downloaded only on load, so never by the gateway. Raises
    ArtifactError if the digest differs on this node."""
    model = find_model(plan.source, plan.revision, storage=plan.store, weights=False)
    return _verify_digest(model.with_chat(plan.chat), plan.digest)


def check_out_engine(plan: ServePlan, config: EngineConfig) -> EngineConfig:
    """`config` with the draft model of `plan`, if any, as a local folder. Raises as `check_out`."""
    if plan.draft is None:
        return config
    return config.with_draft(_verify_digest(find_model(plan.draft.source, storage=plan.store), plan.draft.digest))


def _verify_digest(model: ResolvedModel, digest: str) -> Path:
    if model.digest != digest:
        problem = f"has other weights on this node ({model.digest[:12]})"
        hint = "put the model on storage that all nodes share"
        raise ArtifactError(f"model `{model.source}`", problem, allowed=digest[:12], hint=hint)
    return model.folder
