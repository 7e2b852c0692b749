"""The jobs of the queue, and the order in which the waiting jobs get their turn.

New endpoints lead the line. The jobs follow by priority, then by age. A job that cannot fit until an endpoint ends or a
node joins is not in the line. A job that was lost after its turn had come stands ahead of every priority when it is
resumed: no priority stops a running job, and neither does a head's restart.

Every job decides for itself, by the rules of its own release. So no rule here may move a job behind a job of an earlier
release that waits for it. A FIFO job comes from a release without priorities. It does not say whether it has started,
and waits for every older job. So its decision is repeated here, and no priority moves a job past a FIFO job.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from lmray.scheduling.endpoints import Capacity, Endpoint
from lmray.scheduling.queue import Cluster, ResourceRequest, count_cores, find_wait_reason


@dataclass(frozen=True)
class QueuedJob:
    """An unfinished submission."""

    id: str
    request: ResourceRequest | None
    """The job's resource request; None until the job has published it."""
    name: str = ""
    has_started: bool = False
    is_fifo: bool = False
    """Whether the job comes from a release without priorities, and so decides by `find_wait_reason`."""
    is_shared: bool = False
    """Whether the job runs beside the endpoints without reserving anything; see `SHARED_VARIABLE`."""
    had_turn: bool = False
    """Whether the job resumes a lost job that had already left the queue."""
    was_preempted: bool = False
    """Whether the job has given its resources to an endpoint after its turn had come."""
    can_reclaim: bool = True
    """Whether the job's release knows backfill. A job of an earlier release would wait for the jobs that pass it."""
    passed: frozenset[str] = frozenset()
    """The ids of the jobs that this started job has passed by backfill, and gives way to."""

    @property
    def is_endpoint(self) -> bool:
        return self.request is not None and self.request.parts > 0

    @property
    def knows_backfill(self) -> bool:
        return self.can_reclaim and not self.is_fifo and self.request is not None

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
    """Returns `state` with each optional GPU resolved, and with the jobs that must have started marked as started. A
    FIFO job, or the job of a deployed endpoint, may have started without saying so."""
    jobs = []
    for index, job in enumerate(state.jobs):
        job = resolve_gpus(job, state)
        if not job.has_started:
            has_left_queue = job.is_fifo and _passes_fifo_rule(job, state.jobs[:index], state)
            if has_left_queue or is_deployed(job, state):
                job = replace(job, has_started=True)
        jobs.append(job)
    return replace(state, jobs=tuple(jobs))


def _passes_fifo_rule(job: QueuedJob, older: Sequence[QueuedJob], state: QueueState) -> bool:
    """Whether `job`, from a release without priorities, decides to start while the `older` jobs are unfinished."""
    if job.is_shared:
        older = [other for other in older if not other.is_endpoint]
    requests = [other.request for other in older]
    return job.request is not None and find_wait_reason(job.request, requests, state.get_cluster(job)) is None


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

    # Replicas, and the jobs of older releases, take their share of whole nodes, whatever else runs there.
    if job.is_endpoint or job.is_fifo:
        return replace(request, cpus=count_cores(request, capacity.nodes))
    return replace(request, cpus=capacity.choose_cores(request))


def line_up(state: QueueState) -> list[QueuedJob]:
    """Returns the waiting jobs that will get their turn, in the order of their turns."""
    reserved = Capacity(state.cluster, list_endpoints(state))
    permanent: list[QueuedJob] = []  # the jobs so far that do not end by themselves
    endpoints: list[QueuedJob] = []
    line: list[QueuedJob] = []
    movable: list[QueuedJob] = []  # the jobs behind the last job whose place is fixed

    for job in state.jobs:
        if job.has_started:
            if job.is_endpoint:
                permanent.append(job)
            continue
        if job.request is not None and not job.request.workers:  # it needs nothing, so nobody waits for it
            continue

        capacity = Capacity(state.get_cluster(job)) if job.is_shared else reserved
        waits_for_good = job.is_fifo and not _passes_fifo_rule(job, permanent, state)
        if waits_for_good or not capacity.can_fit(resolve_cores(job, capacity)):
            permanent.append(job)
        elif job.is_endpoint and job.knows_backfill:  # that of an earlier release waits for the jobs before it
            endpoints.append(job)
        elif job.is_fifo or job.request is None:  # it waits for all older jobs, or its priority is not known yet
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
        # A preemption must never move a job back. Earlier releases would still see the job in its old place, and would
        # wait for it while it waits for them.
        if job.had_turn:
            return 0, not job.is_endpoint
        priority = job.request.priority if job.request else 0
        return 1, -priority, not job.was_preempted

    return sorted(jobs, key=rank)
