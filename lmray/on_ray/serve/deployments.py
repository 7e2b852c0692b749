"""An endpoint's Ray Serve applications: one for the gateways, and one per base model and per merged model, so that a
change replaces only that model's replicas. Runs in the driver."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from ray import serve as ray_serve
from ray.serve.config import AutoscalingConfig, AutoscalingPolicy, RequestRouterConfig

import lmray
from lmray.job.serve import ServeJob, SingleModelJob
from lmray.on_ray.cluster import find_head, read_cluster
from lmray.on_ray.dashboard.serve_state import (
    ENGINE,
    ENGINES_KEY,
    GATEWAY,
    MODELS_KEY,
    STAGES_KEY,
    UNAVAILABLE_KEY,
    VERSIONS_KEY,
)
from lmray.on_ray.placement import MARKER_SHARE, to_bundle, to_options
from lmray.on_ray.private import HEAD_NODE_RESOURCE, set_deployment_version
from lmray.on_ray.serve.capacity import has_spare_capacity, to_gateway_needs, to_replica_needs
from lmray.on_ray.serve.gateways import Gateway, GatewayModel
from lmray.on_ray.serve.replicas import EngineReplica
from lmray.on_ray.serve.routing import AdapterRouter
from lmray.scheduling.autoscaling import (
    START_TIMEOUT_S,
    TokenPolicy,
    build_autoscaling_arguments,
    compute_shutdown_timeout_s,
    get_preset,
)
from lmray.scheduling.gateways import GatewayPolicy, count_max_gateways
from lmray.scheduling.queue import NodeSpec, ResourceRequest
from lmray.scheduling.releases import VERSION_KEY
from lmray.serve.fleet.request_queue import QUEUED_PER_SLOT, compute_max_wait_s
from lmray.serve.fleet.rolling_update import EndpointState, ReplicaGroup
from lmray.serve.gpu_defaults import get_engine_name, resolve_job
from lmray.serve.plan import ServePlan, get_artifact_ref, get_stage_ref, reads_store
from lmray.store.runs.marker import write_endpoint_marker

if TYPE_CHECKING:
    from ray.serve.handle import DeploymentHandle


SPARE_SLOTS = 8
"""Extra call slots of a replica for broadcasts (one at a time from the gateway, a few from admin calls), which would
otherwise wait for a request to finish."""
HEALTH_CHECK_PERIOD_S = 2.0
"""Health check period, after which Ray Serve replaces a dead replica (its default: 10 s). Requests notice at once."""
SURGE_PERCENT = 20
"""Extra replicas during a rolling update, in percent and at least one, if the cluster has capacity."""
NODE_ID_LABEL = "ray.io/node-id"
ACCELERATOR_LABEL = "ray.io/accelerator-type"
MAX_NAME_LENGTH = 48
"""Characters of a model's name in the name of its application, which is part of its log files' names."""


def get_application_name(group: ReplicaGroup) -> str:
    """`ENDPOINT:MODEL:DIGEST`, where the digest changes with the base model's weights or version; two versions may
    differ in their tokenizers alone. A merged model's name and version follow. No job's name has a colon."""
    base = group.base
    identity = [base.model_name, base.digest]
    if get_artifact_ref(base.source) is not None:
        identity.append(base.source)
    name = f"{base.endpoint}:{_to_label(base.model_name)}:{_shorten(' '.join(identity))}"
    if group.name == base.model_name:
        return name
    return f"{get_merged_application_name(name, group.name)}:{_shorten(group.plan.source)}"


def get_merged_application_name(base: str, name: str) -> str:
    return f"{base}.{name}"


def build_endpoint_application(serving: EndpointState) -> ray_serve.Application:
    """A whole endpoint without merged models as one application, for a Serve config."""
    groups = serving.list_groups()
    names = [ENGINE] if len(groups) == 1 else [f"{ENGINE}-{_to_label(group.name)}" for group in groups]
    engines = {one.name: _bind_engines(one, name=name) for one, name in zip(groups, names, strict=True)}
    return _bind_gateways(serving, engines, {one.name: (None, name) for one, name in zip(groups, names, strict=True)})


def build_gateway_application(serving: EndpointState, *, runtime_env: Mapping[str, Any]) -> ray_serve.Application:
    """The gateways, in front of the applications of the models."""
    applications = {group.name: get_application_name(group) for group in serving.list_groups()}
    places = {name: (application, ENGINE) for name, application in applications.items()}
    return _bind_gateways(serving, applications, places, runtime_env)


def _bind_gateways(
    serving: EndpointState,
    engines: Mapping[str, Any],
    places: Mapping[str, Any],
    runtime_env: Mapping[str, Any] | None = None,
) -> ray_serve.Application:
    """`engines`, `places`: by model, the value for `GatewayModel.engines` and for `MODELS_KEY`."""
    job = resolve_job(serving.job, serving.plans)
    models = []
    for key, one in job.split().items():
        plan = serving.plans[key]
        own = {name: engines[name] for name in (plan.model_name, *plan.merged)}
        preset = get_preset(one.autoscaling.preset, one.autoscaling.target_ttft_s)
        model = GatewayModel(
            plan,
            own,
            max_length=plan.max_length or one.engine.max_length,
            # More concurrent completions of one request would take the queue slots of other clients.
            max_concurrent=one.engine.max_batch_size,
            max_wait_s=compute_max_wait_s(preset.first_token_s),
            start_timeout_s=compute_start_timeout_s(one),
            max_slots=one.engine.max_batch_size * one.autoscaling.max_replicas,
            refuses_when_starved=job.http.refuse_when_starved,
        )
        models.append(model)
    slots = sum(
        one.engine.max_batch_size * one.autoscaling.max_replicas * count_models(one) for one in job.split().values()
    )
    groups = serving.list_groups()
    versions = {group.name: group.plan.version for group in groups}
    stages = {group.name: get_stage_ref(group.plan) for group in groups}
    engine_names = {group.name: get_engine_name(group.job, group.plan) for group in groups}
    user_config: dict[str, Any] = {
        VERSION_KEY: lmray.__version__,
        MODELS_KEY: dict(places),
        VERSIONS_KEY: versions,
        STAGES_KEY: stages,
        ENGINES_KEY: engine_names,
    }
    if unavailable := groups[0].base.unavailable:
        user_config[UNAVAILABLE_KEY] = dict(unavailable)

    head = find_head()
    max_gateways = _count_max_gateways(job, head)
    gateway = ray_serve.deployment(
        ray_serve.ingress()(Gateway),
        name=GATEWAY,
        # Backpressure comes from the replicas, as a 429 that clients understand.
        max_ongoing_requests=slots * (2 + QUEUED_PER_SLOT) + SPARE_SLOTS,
        ray_actor_options=_with_runtime_env(_place_gateways(job, head), runtime_env),
        max_surge_percent=compute_surge_percent(to_gateway_needs(job)),
        user_config=user_config,
        **_scale_gateways(job, max_gateways),
        **_lifecycle_options(job),
    )
    settings = job.http.gateways.model_copy(update={"max_replicas": max_gateways})
    marker = write_endpoint_marker(models[0].plan.store, job.name)  # every gateway reads the stored keys
    return set_deployment_version(gateway, compute_gateway_version(serving)).bind(models, settings, marker)


def _place_gateways(job: ServeJob, head: NodeSpec | None = None) -> dict[str, Any]:
    """The actor options that place the gateways. By default a gateway reserves no core, which would cost a small
    machine a replica. `head`: that of a cluster."""
    gateways = job.http.gateways
    if gateways.selects_nodes:
        return to_options(to_gateway_needs(job)) | {"num_cpus": gateways.cpus_per_replica}
    if _needs_head(job):
        return {"num_cpus": 0, "resources": {HEAD_NODE_RESOURCE: MARKER_SHARE}}
    if head is None:
        return {"num_cpus": 0}

    off_head = {NODE_ID_LABEL: f"!{head.labels[NODE_ID_LABEL]}"}
    selectors = [off_head, {}]
    gpu_types = sorted(
        {node.accelerator_type for node in read_cluster().list_possible_nodes() if node.accelerator_type}
    )
    if gpu_types:  # a gateway would keep a GPU node from being scaled down
        selectors.insert(0, off_head | {ACCELERATOR_LABEL: f"!in({','.join(gpu_types)})"})
    fallbacks = [{"label_selector": selector} for selector in selectors[1:]]
    return {"num_cpus": 0, "label_selector": selectors[0], "fallback_strategy": fallbacks}


def _needs_head(job: ServeJob) -> bool:
    """On a worker node, a gateway would keep that node from being scaled down, and may not see its keys files."""
    scales_to_zero = any(not one.autoscaling.min_replicas for one in job.split().values())
    return bool(scales_to_zero or job.http.api_keys_file or job.http.admin_keys_file)


def _count_max_gateways(job: ServeJob, head: NodeSpec | None) -> int:
    gateways = job.http.gateways
    if gateways.max_replicas is not None:
        return gateways.max_replicas
    if head is None:
        return gateways.min_replicas

    max_replicas = sum(one.autoscaling.max_replicas * count_models(one) for one in job.split().values())
    is_on_head = not gateways.selects_nodes and (_needs_head(job) or read_cluster().has_one_node)
    return max(gateways.min_replicas, count_max_gateways(max_replicas, head.cpus if is_on_head else None))


def _scale_gateways(job: ServeJob, max_gateways: int) -> dict[str, Any]:
    """A fixed number of gateways needs no load reports."""
    gateways = job.http.gateways
    if gateways.min_replicas == max_gateways:
        return {"num_replicas": max_gateways}

    preset = job.autoscaling.preset
    arguments = build_autoscaling_arguments(preset, min_replicas=gateways.min_replicas, max_replicas=max_gateways)
    arguments["initial_replicas"] = None  # an update keeps the current number
    settings = {"target_requests": gateways.target_ongoing_requests}
    policy = AutoscalingPolicy(policy_function=GatewayPolicy, policy_kwargs=settings)
    return {"autoscaling_config": AutoscalingConfig(policy=policy, **arguments)}


def compute_gateway_version(serving: EndpointState) -> str:
    return f"{serving.revision}-{serving.num_lost[None]}"


class UnusedIngress:
    """Every application has an ingress, which behind HAProxy opens a port and cannot have a router of its own. So it is
    not the engine, but this deployment, which nobody calls and which never has a replica."""

    def __init__(self, engines: DeploymentHandle):
        pass


def build_engine_application(
    group: ReplicaGroup,
    *,
    num_lost: int = 0,
    runtime_env: Mapping[str, Any] | None = None,
    is_running: bool = False,
) -> ray_serve.Application:
    """The application of one model, with the replicas of `_bind_engines`."""
    engines = _bind_engines(group, num_lost=num_lost, runtime_env=runtime_env, is_running=is_running)
    ingress = ray_serve.deployment(
        UnusedIngress,
        name="ingress",
        autoscaling_config=AutoscalingConfig(min_replicas=0, initial_replicas=0, max_replicas=1),
        ray_actor_options={"num_cpus": 0},
    )
    return ingress.bind(engines)


def _bind_engines(
    group: ReplicaGroup,
    *,
    num_lost: int = 0,
    name: str = ENGINE,
    runtime_env: Mapping[str, Any] | None = None,
    is_running: bool = False,
) -> ray_serve.Application:
    """The replicas of one model with its adapters. Running replicas of the same version stay. `is_running`: this is
    an update, which keeps their number unless the group has `initial_replicas`."""
    job = group.job
    needs = to_replica_needs(group.job, group.num_cpus)
    batch_size = job.engine.max_batch_size
    num_gpus = job.resources.num_gpus
    router: dict[str, Any] = {"request_router_class": AdapterRouter}
    router["request_router_kwargs"] = {"light": max(batch_size // 2, 1), "batch_size": batch_size}
    engines = ray_serve.deployment(
        EngineReplica,
        name=name,
        max_ongoing_requests=2 * batch_size + SPARE_SLOTS,  # a second batch may wait there for adapters to load
        # For each gateway. While replicas run, its bound on the expected wait usually applies first.
        max_queued_requests=batch_size * QUEUED_PER_SLOT * job.autoscaling.max_replicas,
        autoscaling_config=_autoscaling_config(group, is_running=is_running),
        request_router_config=RequestRouterConfig(**router),
        ray_actor_options=_with_runtime_env(to_options(needs), runtime_env),
        max_surge_percent=compute_surge_percent(needs, job.engine.num_nodes),
        **_span_nodes(needs, job.engine.num_nodes),
        **_lifecycle_options(job),
    )
    version = compute_engine_version(job, group.plan, group.num_cpus, num_lost=num_lost)
    marker = write_endpoint_marker(group.plan.store, group.plan.endpoint) if reads_store(group.plan) else None
    arguments = (group.plan.for_engines, job.engine, job.model.dtype, group.num_cpus, num_gpus, marker)
    return set_deployment_version(engines, version).bind(*arguments)


def _span_nodes(needs: ResourceRequest, num_nodes: int) -> dict[str, Any]:
    """A placement group for each replica, which runs in the first bundle and starts followers in the others."""
    if num_nodes == 1:
        return {}
    labels = {"placement_group_bundle_label_selector": [dict(needs.label_selector)]} if needs.label_selector else {}
    return {"placement_group_bundles": [to_bundle(needs)] * num_nodes, **labels}


def compute_engine_version(job: SingleModelJob, plan: ServePlan, num_cpus: int, *, num_lost: int = 0) -> str:
    """A deployment version that changes only if engine replicas must be replaced: not with gateway settings, nor with
    promotions of adapters, which they follow. `num_lost` changes it after a failed start, because Ray Serve does not
    retry a version."""
    served = [
        (adapter.artifact, adapter.stage, adapter.merged, adapter.canary and adapter.canary.stage)
        for adapter in plan.served
    ]
    model = replace(plan.for_engines, served=(), adapters={})
    parts = (model, served, job.engine, job.engine.fingerprint(), job.model.dtype)
    return hashlib.sha256(repr((*parts, to_options(to_replica_needs(job, num_cpus)), num_lost)).encode()).hexdigest()


def _lifecycle_options(job: ServeJob) -> dict[str, Any]:
    return {
        "graceful_shutdown_timeout_s": compute_shutdown_timeout_s(job.http.limits.answer_timeout_s),
        "max_constructor_retry_count": 2,
        "health_check_period_s": HEALTH_CHECK_PERIOD_S,
    }


def compute_start_timeout_s(job: SingleModelJob) -> float:
    """The time that a replica may take from being asked for until it runs."""
    return START_TIMEOUT_S + getattr(job.engine, "start_timeout_s", 0.0)


def compute_surge_percent(needs: ResourceRequest, num_nodes: int = 1) -> int:
    """Surge of a rolling update. 0 if one more replica does not fit now: the update would wait forever."""
    return SURGE_PERCENT if not needs.cpus or has_spare_capacity(replace(needs, workers=num_nodes)) else 0


def count_models(job: ServeJob) -> int:
    """Counts the models with their own replicas, in a job with one base model: that, and the merged ones."""
    return 1 + sum(adapter.merged for adapter in job.adapters)


def _autoscaling_config(group: ReplicaGroup, *, is_running: bool) -> AutoscalingConfig:
    job = group.job
    scaling = group.job.autoscaling
    settings = {
        "preset": scaling.preset,
        "max_batch_size": job.engine.max_batch_size,
        "target_ttft_s": scaling.target_ttft_s,
        "start_timeout_s": compute_start_timeout_s(job),
    }
    policy = AutoscalingPolicy(policy_function=TokenPolicy, policy_kwargs=settings)
    bounds = {"min_replicas": scaling.min_replicas, "max_replicas": scaling.max_replicas}
    arguments = build_autoscaling_arguments(scaling.preset, **bounds)
    if group.initial_replicas and not group.starts_idle:
        arguments["initial_replicas"] = group.initial_replicas
    elif is_running:
        arguments["initial_replicas"] = None
    elif group.starts_idle:
        arguments["initial_replicas"] = 0
    return AutoscalingConfig(policy=policy, **arguments)


def _with_runtime_env(options: dict[str, Any], runtime_env: Mapping[str, Any] | None) -> dict[str, Any]:
    return options | ({"runtime_env": dict(runtime_env)} if runtime_env else {})


def _shorten(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:8]


def _to_label(model: str) -> str:
    """Ray Serve allows no `#` in names, and puts them into file names."""
    return re.sub(r"[^\w.-]", "-", model, flags=re.ASCII)[-MAX_NAME_LENGTH:]
