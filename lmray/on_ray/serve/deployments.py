"""An endpoint's Ray Serve applications: one for the gateway and the base model, and one per merged model, so that new
weights replace only that model's replicas. Runs in the driver."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import Any

from ray import serve as ray_serve
from ray.serve.config import AutoscalingConfig, AutoscalingPolicy, RequestRouterConfig

from lmray.job import ServeJob
from lmray.on_ray.cluster import read_cluster
from lmray.on_ray.placement import MARKER_SHARE, to_options
from lmray.on_ray.private import HEAD_NODE_RESOURCE, set_deployment_version
from lmray.on_ray.serve.replicas import ENGINE, EngineReplica, Gateway
from lmray.on_ray.serve.routing import AdapterRouter
from lmray.scheduling.autoscaling import TokenPolicy, build_autoscaling_arguments, compute_shutdown_timeout_s
from lmray.scheduling.queue import ResourceRequest, make_request
from lmray.serve.plan import ServePlan

QUEUED_PER_SLOT = 4
"""Queued requests per batch slot before backpressure rejects more."""
SPARE_SLOTS = 8
"""Extra call slots of a replica for broadcasts (one at a time from the gateway, a few from admin calls), which would
otherwise wait for a request to finish."""
HEALTH_CHECK_PERIOD_S = 2.0
"""Health check period, after which Ray Serve replaces a dead replica (its default: 10 s). Requests notice at once."""
SURGE_PERCENT = 20
"""Extra replicas during a rolling update, in percent and at least one, if the cluster has capacity."""


def get_merged_application_name(endpoint: str, name: str) -> str:
    return f"{endpoint}.{name}"


def build_endpoint_application(
    job: ServeJob, plan: ServePlan, num_cpus: int, *, num_lost: int = 0
) -> ray_serve.Application:
    """The gateway, bound to the base model's replicas. See `compute_engine_version` for `num_lost`."""
    slots = job.engine.max_batch_size * job.autoscaling.max_replicas * (1 + len(plan.merged))
    max_ongoing = slots * (2 + QUEUED_PER_SLOT) + SPARE_SLOTS
    # On a worker node it would keep that node from being scaled down, and may not see the keys files that it reloads.
    needs_head = not job.autoscaling.min_replicas or plan.keys or plan.admin_keys
    on_head = {"resources": {HEAD_NODE_RESOURCE: MARKER_SHARE}} if needs_head else {}
    gateway = ray_serve.deployment(
        ray_serve.ingress()(Gateway),
        name="gateway",
        max_ongoing_requests=max_ongoing,  # backpressure comes from the replicas, as a 429 that clients understand
        ray_actor_options={"num_cpus": 0, **on_head},  # a reserved core would cost a small machine a replica
        max_surge_percent=SURGE_PERCENT,
        **_lifecycle_options(job),
    )
    merged = {name: get_merged_application_name(job.name, name) for name in plan.merged}
    engines = build_engine_application(job, plan, num_cpus, num_lost=num_lost)
    max_concurrent = job.engine.max_batch_size  # more would take the queue slots of other clients
    return gateway.bind(plan, job.engine.max_length, engines, merged, max_concurrent)


def build_engine_application(
    job: ServeJob, plan: ServePlan, num_cpus: int, *, num_lost: int = 0
) -> ray_serve.Application:
    """The replicas of one model with the adapters of `plan`. Running replicas of the same version stay."""
    batch_size, num_gpus = job.engine.max_batch_size, job.resources.gpus_per_worker
    router: dict[str, Any] = {"request_router_class": AdapterRouter}
    router["request_router_kwargs"] = {"light": max(batch_size // 2, 1), "batch_size": batch_size}
    engines = ray_serve.deployment(
        EngineReplica,
        name=ENGINE,
        max_ongoing_requests=2 * batch_size + SPARE_SLOTS,  # a second batch may wait there for adapters to load
        max_queued_requests=batch_size * QUEUED_PER_SLOT,
        autoscaling_config=_autoscaling_config(job),
        request_router_config=RequestRouterConfig(**router),
        ray_actor_options=to_options(to_replica_needs(job, num_cpus)),
        max_surge_percent=compute_surge_percent(job, num_cpus),
        **_lifecycle_options(job),
    )
    engines = set_deployment_version(engines, compute_engine_version(job, plan, num_cpus, num_lost=num_lost))
    return engines.bind(plan.for_engines, job.engine, job.model.dtype, num_cpus, num_gpus)


def compute_engine_version(job: ServeJob, plan: ServePlan, num_cpus: int, *, num_lost: int = 0) -> str:
    """A deployment version that changes only if engine replicas must be replaced: not with gateway settings, nor with
    promotions, which replicas follow themselves. `num_lost` changes it after a failed start, because Ray Serve does not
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


def compute_surge_percent(job: ServeJob, num_cpus: int) -> int:
    """Surge of a rolling update. 0 if `max_replicas` + 1 do not fit, counting nodes that an autoscaler may add: the
    update would wait forever."""
    cluster = read_cluster()
    capacity = sum(map(to_replica_needs(job, num_cpus).count_workers, cluster.list_possible_nodes()))
    fits = cluster.has_unknown_node_types or capacity > job.autoscaling.max_replicas * count_models(job)
    return SURGE_PERCENT if fits else 0


def to_replica_needs(job: ServeJob, num_cpus: int) -> ResourceRequest:
    """Resources of `min_replicas` replicas with `num_cpus` each."""
    return replace(make_request(job), cpus=num_cpus)


def count_models(job: ServeJob) -> int:
    """Counts the models with their own replicas: the base model and the merged ones."""
    return 1 + sum(adapter.merged for adapter in job.adapters)


def _autoscaling_config(job: ServeJob) -> AutoscalingConfig:
    scaling = job.autoscaling
    settings = {"preset": scaling.preset, "max_batch_size": job.engine.max_batch_size}
    policy = AutoscalingPolicy(policy_function=TokenPolicy, policy_kwargs=settings)
    bounds = {"min_replicas": scaling.min_replicas, "max_replicas": scaling.max_replicas}
    return AutoscalingConfig(policy=policy, **build_autoscaling_arguments(scaling.preset, **bounds))
