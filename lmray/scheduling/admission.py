"""Decides whose turn it is in the job queue.

Endpoints keep their minimum replicas, and started jobs keep their resources. The waiting jobs stand in line by
priority, then by age. A job may start if it fits beside all jobs ahead of it, so small jobs cannot starve a large job.
A job that cannot fit until an endpoint ends or a node joins is not in the line. A job that was lost after its turn had
come stands ahead of every priority when it is resumed: no priority stops a running job, and neither does a head's
restart.

A replica above an endpoint's minimum stands ahead of the whole line, so it gets what a preempted job has freed. The
preempted job waits at the front of its priority. A sweep may borrow idle resources for further trials. Such borrowed
trials hold no job back, since sweeps share only what the line leaves idle.

The driver of every job runs on the head, so a job also waits while the head has no memory for another driver.

Every job decides for itself, from the cluster's lists. All jobs find the same line, and a job waits only for started
jobs and for the jobs ahead of it, so no two jobs wait for each other. A dead job drops out by itself.

The queue may also hold FIFO jobs, which come from releases without priorities. A FIFO job does not say whether it has
started, and waits for every older job. So its decision is repeated here, and no priority moves a job past a FIFO job.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace

from lmray.scheduling.endpoints import BLOCKED_PREFIX, Blockage, Capacity, Endpoint
from lmray.scheduling.queue import (
    WAIT_PREFIX,
    Cluster,
    FreeResources,
    ResourceRequest,
    WaitReason,
    count_cores,
    describe_shortage,
    find_wait_reason,
)

NO_NODES_PREFIX = f"{WAIT_PREFIX}nodes for "
"""The start of the wait reason of a job whose nodes the cluster has lost."""
HEAD_RESERVE_BYTES = 4 * 2**30
"""The head's memory for Ray itself, its object store, short commands and the supervisors of waiting jobs."""
DRIVER_BYTES = 1536 * 2**20
"""The head's memory for one running job: its supervisor, its driver and Ray Train's controller."""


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
    """Whether the job has given its resources to an endpoint."""

    @property
    def is_endpoint(self) -> bool:
        return self.request is not None and self.request.parts > 0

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


def find_wait(job: QueuedJob, state: QueueState) -> WaitReason | Blockage | None:
    """Returns why the waiting `job` must go on waiting, or None if it may start.

    `job` replaces its own entry in `state`, because a job knows its request before the other jobs do.
    """
    request = job.request
    if request is None or not request.workers or _is_deployed(job, state):
        return None

    job = _resolve_gpus(job, state)
    state = _infer_starts(state.with_job(job))
    if job.is_endpoint:
        state = _drop_preemptible(state)
    waits, _ = _simulate(state, job)
    if job.id not in waits:
        capacity = _make_capacity(state, job)
        return capacity.find_blockage(_resolve_cores(job, capacity)) or WaitReason("nodes", 0)
    if waits[job.id] is not None:
        return waits[job.id]

    # The jobs ahead fit too, and will start at their next poll. This job need not wait for them, unless it would be in
    # their way by being placed first, as an elastic job or an endpoint can be.
    line = list(waits)
    ahead = line[: line.index(job.id)]
    if ahead:
        waits_after, _ = _simulate(state.with_job(replace(job, has_started=True)), job)
        if any(id not in waits_after or waits_after[id] is not None for id in ahead):
            return WaitReason("its turn", len(ahead))
    return None


def share_idle_room(state: QueueState, wanted: Mapping[str, int]) -> dict[str, int]:
    """Divides the cluster's idle resources among sweeps.

    A higher priority is served first, and sweeps of equal priority take turns.

    Args:
        state: The queue, in which a sweep's request has the size of one trial.
        wanted: How many trials each sweep could run beyond its first trial, by job id.

    Returns:
        How many extra trials each sweep may run now, by job id.
    """
    state = _infer_starts(state)
    shares = dict.fromkeys(wanted, 0)
    sweeps = [job for job in state.jobs if job.id in wanted and job.has_started and not job.is_shared]
    if not sweeps:
        return shares

    _, idle = _simulate(state, sweeps[0])
    capacity = _make_capacity(state, sweeps[0])
    trials = {job.id: _resolve_cores(job, capacity) for job in sweeps if job.request and job.request.workers}
    while trials:
        id = min(trials, key=lambda id: (-trials[id].priority, shares[id]))
        if shares[id] < wanted[id] and idle.take(trials[id]):
            shares[id] += 1
        else:
            del trials[id]
    return shares


def is_skipped(wait_reason: str) -> bool:
    """Whether the queue passes over a job with this `wait_reason`, since it waits for nodes or an endpoint's end."""
    return wait_reason.startswith((BLOCKED_PREFIX, NO_NODES_PREFIX))


def list_endpoints(state: QueueState) -> tuple[Endpoint, ...]:
    """Returns the deployed endpoints, and the endpoints whose job has left the queue and is about to deploy them."""
    nodes = state.cluster.list_possible_nodes()
    endpoints = {endpoint.name: endpoint for endpoint in state.deployed}
    for job in _infer_starts(state).jobs:
        if job.request is not None and job.is_endpoint and job.has_started:
            name = job.name or job.id
            if name not in endpoints:
                endpoints[name] = Endpoint.from_request(name, job.request, nodes)
    return tuple(endpoints.values())


def count_max_drivers(cluster: Cluster) -> float:
    """The number of drivers that the head's memory holds; infinite if that memory is unknown."""
    for node in cluster.nodes:
        if node.is_head and node.memory_bytes:
            return max(0, (node.memory_bytes - HEAD_RESERVE_BYTES) // DRIVER_BYTES)
    return math.inf


def _resolve_gpus(job: QueuedJob, state: QueueState) -> QueuedJob:
    if job.request is None or not job.request.is_gpu_optional:
        return job
    return replace(job, request=job.request.resolve_gpus(state.get_cluster(job)))


def _is_deployed(job: QueuedJob, state: QueueState) -> bool:
    """Whether `job` runs an endpoint that is already deployed, and so has its resources."""
    return job.is_endpoint and any(endpoint.name == job.name for endpoint in state.deployed)


def _is_coming_back(job: QueuedJob, state: QueueState) -> bool:
    """Whether `job` resumes an endpoint that had its turn, and has not deployed it yet."""
    return job.had_turn and job.is_endpoint and not _is_deployed(job, state)


def _drop_preemptible(state: QueueState) -> QueueState:
    """Returns `state` without the preemptible jobs, and with the elastic jobs at their minimum size.

    A new endpoint need not wait for the resources that are left out, since its replicas can take them.
    """
    jobs = []
    for job in state.jobs:
        request = job.request or ResourceRequest()
        if request.is_elastic:
            job = replace(job, request=replace(request, max_workers=request.workers))
        if not request.is_preemptible:
            jobs.append(job)
    return replace(state, jobs=tuple(jobs))


def _infer_starts(state: QueueState) -> QueueState:
    """Returns `state` with each optional GPU resolved, and with the jobs that must have started marked as started. A
    FIFO job, or the job of a deployed endpoint, may have started without saying so."""
    jobs = []
    for index, job in enumerate(state.jobs):
        job = _resolve_gpus(job, state)
        if not job.has_started:
            has_left_queue = job.is_fifo and _passes_fifo_rule(job, state.jobs[:index], state)
            if has_left_queue or _is_deployed(job, state):
                job = replace(job, has_started=True)
        jobs.append(job)
    return replace(state, jobs=tuple(jobs))


def _passes_fifo_rule(job: QueuedJob, older: Sequence[QueuedJob], state: QueueState) -> bool:
    """Whether `job`, from a release without priorities, decides to start while the `older` jobs are unfinished."""
    if job.is_shared:
        older = [other for other in older if not other.is_endpoint]
    requests = [other.request for other in older]
    return job.request is not None and find_wait_reason(job.request, requests, state.get_cluster(job)) is None


def _make_capacity(state: QueueState, job: QueuedJob) -> Capacity:
    """Returns the resources that `job` could have if there were no other jobs, except for endpoints."""
    if job.is_shared:
        return Capacity(state.get_cluster(job))
    return Capacity(state.cluster, list_endpoints(state))


def _resolve_cores(job: QueuedJob, capacity: Capacity) -> ResourceRequest:
    """Returns the request of `job` with the cores per worker that its driver will ask Ray for. A job that names no
    cores and cannot fit at all counts with one core per worker."""
    request = job.request or ResourceRequest()
    if request.cpus is not None:
        return request

    # Replicas, and the jobs of older releases, take their share of whole nodes, whatever else runs there.
    if job.is_endpoint or job.is_fifo:
        return replace(request, cpus=count_cores(request, capacity.nodes))
    return replace(request, cpus=capacity.choose_cores(request))


def _line_up(state: QueueState) -> list[QueuedJob]:
    """Returns the waiting jobs that will get their turn, in the order of their turns."""
    reserved = Capacity(state.cluster, list_endpoints(state))
    permanent: list[QueuedJob] = []  # the jobs so far that do not end by themselves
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
        if waits_for_good or not capacity.can_fit(_resolve_cores(job, capacity)):
            permanent.append(job)
        elif job.is_fifo or job.request is None:  # it waits for all older jobs, or its priority is not known yet
            line += [*_sort_by_priority(movable), job]
            movable = []
        else:
            movable.append(job)
    return line + _sort_by_priority(movable)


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


def _simulate(state: QueueState, viewer: QueuedJob) -> tuple[dict[str, WaitReason | None], FreeResources]:
    """Simulates placing the started jobs, and then the waiting jobs, on the resources that the job `viewer` can use.

    Returns:
        A pair. The first item has each waiting job's reason to wait, by id, in the order of the line up to `viewer`.
        The second item has the resources that stay idle once the jobs that may start have started.
    """
    capacity = _make_capacity(state, viewer)
    free, num_lacking = _place_started(state, capacity, counts_extra_replicas=not viewer.is_endpoint)
    idle = copy(free)
    line = [job for job in _line_up(state) if not (job.is_endpoint and viewer.is_shared)]

    waits: dict[str, WaitReason | None] = {}
    # Caches what each request lacks of `free`, since a long queue has few different requests.
    misfits: dict[ResourceRequest, str] = {}
    awaits_endpoint = any(job.has_started and _is_coming_back(job, state) for job in state.jobs)
    for job in line:
        request = _resolve_cores(job, capacity)
        if not capacity.can_fit(request):  # the job runs on other nodes than `viewer`
            continue

        fits = job.request is not None and request not in misfits and free.take(request)
        if fits:
            misfits.clear()
        lacking = misfits.get(request) or describe_shortage(request, free)

        # With unknown node types a job starts even if it does not fit: only its request makes the autoscaler act.
        # But Ray would give it the place of a resumed endpoint that has yet to ask for its replicas.
        may_ask_for_nodes = capacity.cluster.has_unknown_node_types and (job.is_endpoint or not awaits_endpoint)
        may_start = num_lacking == 0 and (fits or may_ask_for_nodes)
        waits[job.id] = None if may_start else WaitReason(lacking, num_lacking)
        awaits_endpoint = awaits_endpoint or _is_coming_back(job, state)
        if not fits:
            misfits[request] = lacking
            num_lacking += 1
        if job.id == viewer.id:
            break

    fitting = [job for job in line if job.id in waits and waits[job.id] is None]
    head_waits = _find_head_waits(state, fitting)
    for job in fitting:
        if job.id not in head_waits:
            idle.take(_resolve_cores(job, capacity))
    return waits | head_waits, idle


def _place_started(state: QueueState, capacity: Capacity, *, counts_extra_replicas: bool) -> tuple[FreeResources, int]:
    """Simulates placing the replicas and the started jobs on `capacity`.

    Returns:
        The resources that remain, and the number of started jobs that do not fit. Such a job waits in Ray, so it holds
        the other jobs back like a waiting job.
    """
    free = FreeResources(capacity.left_now if counts_extra_replicas else capacity.left)
    num_lacking = 0
    growth = []
    for job in state.jobs:
        if not job.has_started or job.is_endpoint:
            continue
        request = _resolve_cores(job, capacity)
        if not capacity.can_fit(request):  # it has lost its nodes, or runs elsewhere
            continue
        if capacity.find_blockage(request) is not None:  # the job may never get room, even with an autoscaler
            continue

        if job.request is None or not free.take(replace(request, max_workers=request.workers)):
            num_lacking += 1
        elif request.max_workers > request.workers:
            growth.append(replace(request, workers=0, max_workers=request.max_workers - request.workers))

    if counts_extra_replicas:
        for request in capacity.pending:
            free.set_aside(request)
    for request in growth:
        free.take(request)
    return free, num_lacking


def _find_head_waits(state: QueueState, fitting: Sequence[QueuedJob]) -> dict[str, WaitReason]:
    """Returns a wait reason, by id, for each job whose driver does not fit into the head's memory. `fitting` has the
    jobs whose workers fit, in the order of the line."""
    running = [job for job in state.jobs if job.has_started and job.has_driver]
    # Endpoints never end, so one job may always run beside them. An endpoint itself is not held back: that would
    # turn a full head into an outage.
    num_endpoints = sum(job.is_endpoint for job in running)
    max_jobs = max(1, count_max_drivers(state.cluster) - num_endpoints)
    num_jobs = len(running) - num_endpoints

    waits: dict[str, WaitReason] = {}
    for job in fitting:
        if job.is_endpoint:
            continue
        if num_jobs < max_jobs:
            num_jobs += 1
        else:
            lacking = f"memory on the head, which holds the drivers of {max_jobs:g} job(s)"
            remedy = f"give it {DRIVER_BYTES / 2**30:g} GiB more for each further job"
            waits[job.id] = WaitReason(f"{lacking}: {remedy}", len(waits))
    return waits
