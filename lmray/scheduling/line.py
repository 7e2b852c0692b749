"""The jobs of the queue, and the order in which the waiting jobs get their turn.

New endpoints lead the line. The jobs follow by priority, then by age. A job that cannot fit until an endpoint ends or a
node joins is not in the line. A job that was lost after its turn had come stands ahead of every priority when it is
resumed: no priority stops a running job, and neither does a head's restart.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from lmray.scheduling.endpoints import Capacity, Endpoint
from lmray.scheduling.queue import Cluster, ResourceRequest, count_cores


@dataclass(frozen=True)
class QueuedJob:
    """An unfinished submission."""

    id: str
    request: ResourceRequest | None
    """The job's resource request; None until the job has published it."""
    name: str = ""
    has_started: bool = False
    is_shared: bool = False
    """Whether the job runs beside the endpoints without reserving anything; see `SHARED_VARIABLE`."""
    had_turn: bool = False
    """Whether the job resumes a lost job that had already left the queue."""
    was_preempted: bool = False
    """Whether the job has given its resources to an endpoint after its turn had come."""
    passed: frozenset[str] = frozenset()
    """The ids of the jobs that this started job has passed by backfill, and gives way to."""

    @property
    def is_endpoint(self) -> bool:
        return self.request is not None and self.request.parts > 0

    @property
    def can_give_way(self) -> bool:
        """Whether the job is preemptible. A shared job has no queue to go back to."""
        return self.request is not None and self.request.is_preemptible and not self.is_shared

    @property
    def has_driver(self) -> bool:
        """Whether the job runs a driver on the head.

        Short commands and other programs' jobs ask for no workers, and do not count.
        """
        return self.request is None or self.request.workers > 0


@dataclass(frozen=True)
class QueueState:
    """All that a job needs to know for its decision."""

    jobs: tuple[QueuedJob, ...]
    """The unfinished jobs, oldest first."""
    cluster: Cluster
    deployed: tuple[Endpoint, ...] = ()
    """The endpoints that Ray Serve has, with or without a job."""

    def get_cluster(self, job: QueuedJob) -> Cluster:
        """Returns the nodes on which `job` can run.

        Shared jobs take turns on one machine, which is taken to be the largest node.
        """
        if not job.is_shared:
            return self.cluster
        by_size = sorted(self.cluster.nodes, key=lambda node: (node.gpus, node.cpus))
        return Cluster(tuple(by_size[-1:]))

    def with_job(self, job: QueuedJob) -> QueueState:
        """Returns a copy in which `job` replaces the job with the same id, or else is added as the newest job."""
        jobs = {other.id: other for other in self.jobs}
        jobs[job.id] = job
        return replace(self, jobs=tuple(jobs.values()))


def list_endpoints(state: QueueState) -> tuple[Endpoint, ...]:
    """Returns the deployed endpoints, and the endpoints whose job has left the queue and is about to deploy them."""
    nodes = state.cluster.list_possible_nodes()
    endpoints = {endpoint.name: endpoint for endpoint in state.deployed}
    for job in infer_starts(state).jobs:
        if job.request is not None and job.is_endpoint and job.has_started:
            name = job.name or job.id
            if name not in endpoints:
                endpoints[name] = Endpoint.from_request(name, job.request, nodes)
    return tuple(endpoints.values())


def resolve_gpus(job: QueuedJob, state: QueueState) -> QueuedJob:
    if job.request is None or not job.request.is_gpu_optional:
        return job
    return replace(job, request=job.request.resolve_gpus(state.get_cluster(job)))


def is_deployed(job: QueuedJob, state: QueueState) -> bool:
    """Whether `job` runs an endpoint that is already deployed, and so has its resources."""
    return job.is_endpoint and any(endpoint.name == job.name for endpoint in state.deployed)


def is_coming_back(job: QueuedJob, state: QueueState) -> bool:
    """Whether `job` resumes an endpoint that had its turn, and has not deployed it yet."""
    return job.had_turn and job.is_endpoint and not is_deployed(job, state)


def infer_starts(state: QueueState) -> QueueState:
    """Returns `state` with each optional GPU resolved, and with the job of each deployed endpoint marked as started,
    which it may have done without saying so."""
    jobs = []
    for job in state.jobs:
        job = resolve_gpus(job, state)
        if is_deployed(job, state):
            job = replace(job, has_started=True)
        jobs.append(job)
    return replace(state, jobs=tuple(jobs))


def make_capacity(state: QueueState, job: QueuedJob) -> Capacity:
    """Returns the resources that `job` could have if there were no other jobs, except for endpoints."""
    if job.is_shared:
        return Capacity(state.get_cluster(job))
    return Capacity(state.cluster, list_endpoints(state))


def resolve_cores(job: QueuedJob, capacity: Capacity) -> ResourceRequest:
    """Returns the request of `job` with the cores per worker that its driver will ask Ray for. A job that names no
    cores and cannot fit at all counts with one core per worker."""
    request = job.request or ResourceRequest()
    if request.cpus is not None:
        return request

    # Replicas take their share of whole nodes, whatever else runs there.
    if job.is_endpoint:
        return replace(request, cpus=count_cores(request, capacity.nodes))
    return replace(request, cpus=capacity.choose_cores(request))


def line_up(state: QueueState) -> list[QueuedJob]:
    """Returns the waiting jobs that will get their turn, in the order of their turns."""
    reserved = Capacity(state.cluster, list_endpoints(state))
    endpoints: list[QueuedJob] = []
    line: list[QueuedJob] = []
    movable: list[QueuedJob] = []  # the jobs behind the last job whose place is fixed

    for job in state.jobs:
        if job.has_started:
            continue
        if job.request is not None and not job.request.workers:  # it needs nothing, so nobody waits for it
            continue

        capacity = Capacity(state.get_cluster(job)) if job.is_shared else reserved
        if not capacity.can_fit(resolve_cores(job, capacity)):
            continue

        if job.is_endpoint:
            endpoints.append(job)
        elif job.request is None:  # its priority is not known yet, so no job may move past it
            line += [*_sort_by_priority(movable), job]
            movable = []
        else:
            movable.append(job)
    return _sort_by_priority(endpoints) + line + _sort_by_priority(movable)


def _sort_by_priority(jobs: Sequence[QueuedJob]) -> list[QueuedJob]:
    """Sorts waiting jobs into the order in which they may start.

    Resumed jobs that have had their turn come first, led by endpoints. The other jobs follow by descending priority,
    with the preempted jobs at the front of each priority. Jobs of equal rank keep their order.
    """

    def rank(job: QueuedJob) -> tuple[int, ...]:
        # A job that has had its turn keeps that rank after a preemption, which must never move a job back.
        if job.had_turn:
            return 0, not job.is_endpoint
        priority = job.request.priority if job.request else 0
        return 1, -priority, not job.was_preempted

    return sorted(jobs, key=rank)
