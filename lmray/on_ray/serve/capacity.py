"""The size of an endpoint's replicas, and whether they fit on the cluster. Runs in the driver."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from lmray.errors import CapacityError
from lmray.job.serve import ServeJob, SingleModelJob
from lmray.on_ray.capacity.reservation import reserve
from lmray.on_ray.cluster import is_local_ray, read_cluster, read_cluster_resources
from lmray.on_ray.jobs.queue import check_fits
from lmray.on_ray.placement import count_workers
from lmray.on_ray.serve.preemptor import MINIMUM_RESERVATION, can_free
from lmray.scheduling.queue import Cluster, NodeSpec, ResourceRequest, count_cores, find_wait_reason
from lmray.serve.prepare import locate_model_errors


def to_replica_needs(job: ServeJob, num_cpus: int) -> ResourceRequest:
    """Resources of `min_replicas` replicas of a job with one base model, with `num_cpus` each."""
    return replace(job.request_resources(), cpus=num_cpus)


def to_gateway_needs(job: ServeJob) -> ResourceRequest:
    """Resources of `min_replicas` gateways."""
    gateways = job.http.gateways
    count = gateways.min_replicas
    return ResourceRequest(count, count, gateways.cpus_per_replica, label_selector=gateways.label_selector)


def resolve_gpus(job: ServeJob) -> ServeJob:
    """`job` with its `gpus_per_worker: auto` resolved for the connected cluster."""
    return job.resolve_gpus(read_cluster()) if job.has_auto_gpus else job


def share_cores(job: ServeJob, nodes: Sequence[NodeSpec], running: Mapping[str, int] | None = None) -> dict[str, int]:
    """CPUs per replica of each base model: as its job says, else as it is `running`, else an equal share of a node."""
    if is_local_ray():  # it is the endpoint's own, so no job waits for its cores
        job = job.model_copy(update={"cpu_fraction": 1.0})
    requests = {key: one.request_resources() for key, one in job.split().items()}
    parts = sum(request.parts for request in requests.values())
    return {
        key: request.cpus or (running or {}).get(key) or count_cores(replace(request, parts=parts), nodes)
        for key, request in requests.items()
    }


def size_replicas(job: ServeJob, running: Mapping[str, int] | None = None) -> tuple[dict[str, int], frozenset[str]]:
    """`share_cores` on the connected cluster, and the models that start idle: they scale to zero and do not fit beside
    the others. Raises CapacityError if the gateways and all `min_replicas` can never fit together."""
    cluster = read_cluster()
    jobs = job.split()
    num_cpus = share_cores(job, cluster.nodes, running)
    needs = {key: to_replica_needs(one, num_cpus[key]) for key, one in jobs.items()}
    permanent = _place_gateways(job, cluster)
    idle = set()
    placed = list(permanent)
    for key in sorted(jobs, key=lambda key: (not jobs[key].autoscaling.min_replicas, -needs[key].gpus, -num_cpus[key])):
        with locate_model_errors(job, key):
            _check_fits_alone(jobs[key], needs[key], cluster)
            _check_fits_beside(needs[key], permanent, cluster)
        if jobs[key].autoscaling.min_replicas:
            permanent.append(needs[key])
        elif placed and find_wait_reason(needs[key], placed, cluster) is not None:
            idle.add(key)
            continue
        placed.append(needs[key])
    return num_cpus, frozenset(idle)


def await_nodes(
    job: ServeJob, ended: Callable[[], bool], waiting: dict[str, ResourceRequest] | None = None
) -> tuple[dict[str, int], frozenset[str]]:
    """Waits for capacity for the first replicas, and returns as `size_replicas`. Meanwhile `waiting` has the request
    that is not placed yet, for a `Preemptor`."""
    jobs = job.split()
    requests = {} if waiting is None else waiting

    @contextmanager
    def hold(one: SingleModelJob, request: ResourceRequest) -> Iterator[None]:
        requests[MINIMUM_RESERVATION if one.autoscaling.min_replicas else job.name] = request
        with reserve(request, check=lambda: size_replicas(job), should_stop=ended):
            requests.clear()
            yield

    for one in jobs.values():  # the share of cores depends on nodes that may have to be added first
        with hold(one, one.request_resources()):
            pass
    num_cpus, idle = size_replicas(job)
    with ExitStack() as stack:
        for key in sorted(jobs.keys() - idle, key=lambda key: -num_cpus[key]):
            stack.enter_context(hold(jobs[key], to_replica_needs(jobs[key], num_cpus[key])))
    return num_cpus, idle


def has_spare_capacity(request: ResourceRequest) -> bool:
    """Whether `request` fits into what is free now and the nodes that an autoscaler may add, or jobs give way to it."""
    cluster = read_cluster()
    added = sum(map(request.count_workers, cluster.list_possible_nodes()[len(cluster.nodes) :]))
    num_free = count_workers(request)
    return cluster.has_unknown_node_types or num_free + added >= request.workers or can_free(request)


def _place_gateways(job: ServeJob, cluster: Cluster) -> list[ResourceRequest]:
    """The request of gateways that reserve cores. Raises CapacityError if no node can run them."""
    needs = to_gateway_needs(job)
    nodes = cluster.list_possible_nodes()
    fits = sum(map(needs.count_workers, nodes)) >= needs.workers if needs.cpus else any(map(needs.selects, nodes))
    if not fits and not cluster.has_unknown_node_types:
        found = f"{needs.describe().replace('worker', 'gateway', 1)} cannot be placed"
        raise CapacityError("http.gateways", found, hint="lower `cpus_per_replica`, or correct `label_selector`")
    return [needs] if needs.cpus else []


def _check_fits_alone(job: SingleModelJob, needs: ResourceRequest, cluster: Cluster) -> None:
    if cluster.is_autoscaled:
        check_fits(needs, cluster)
    elif (capacity := sum(map(needs.count_workers, cluster.nodes))) < needs.workers:
        offered = read_cluster_resources().select(job.resources)
        problem = f"{_describe(needs, job.engine.num_nodes)} cannot be placed; the cluster fits {capacity}"
        allowed = f"{offered.cpus:g} CPUs and {offered.gpus:g} GPUs on {len(offered.nodes)} node(s)"
        raise CapacityError("autoscaling.min_replicas", problem, allowed=allowed, hint="lower it, or `resources`")


def _check_fits_beside(needs: ResourceRequest, others: Sequence[ResourceRequest], cluster: Cluster) -> None:
    if others and (reason := find_wait_reason(needs, others, cluster)) is not None:
        found = f"{_describe(needs)} cannot be placed beside the endpoint's other replicas: it lacks {reason.lacking}"
        hint = "lower `resources.cpus_per_worker` or `autoscaling.min_replicas` of its models, or add nodes"
        raise CapacityError("resources", found, hint=hint)


def _describe(needs: ResourceRequest, num_nodes: int = 1) -> str:
    return needs.describe().replace("worker", "replica" if num_nodes == 1 else "replica node", 1)
