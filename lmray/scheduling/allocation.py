"""One order for every claim on a GPU. Admission, borrowing and preemption all read the result of `allocate`.

The order is that of `Rank`: endpoints' minimum replicas, first replicas, further replicas, jobs, and borrowed work. A
claim may take what a later claim holds, if that has a lease. A running job that is not preemptible has none.

A job starts if it fits beside the replicas, the started jobs and all jobs ahead of it, so small jobs cannot starve a
large job. What the first waiting job cannot use yet is lent: first to the preemptible jobs behind it (backfill), and
then to the trials of sweeps. Borrowed work holds back no job that it has passed. That job is admitted as if the room
were free, and its driver takes the room back when it asks Ray for its workers. Any job may pass a job that waits for
a lasting replica to stop, since that may never happen.

The driver of every job runs on the head, so a job also waits while the head has no memory for another driver.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace

from lmray.scheduling.endpoints import Capacity
from lmray.scheduling.line import (
    QueuedJob,
    QueueState,
    infer_starts,
    is_coming_back,
    line_up,
    list_endpoints,
    make_capacity,
    resolve_cores,
)
from lmray.scheduling.preemption import (
    JOB_PREFIX,
    Lease,
    PendingClaim,
    Preemption,
    Rank,
    ReplicaWait,
    Usage,
    grant_claims,
)
from lmray.scheduling.queue import (
    WAIT_PREFIX,
    Cluster,
    FreeResources,
    ResourceRequest,
    WaitReason,
    describe_shortage,
    format_count,
)

HEAD_RESERVE_BYTES = 4 * 2**30
"""The head's memory for Ray itself, its object store, short commands and the supervisors of waiting jobs."""
DRIVER_BYTES = 1536 * 2**20
"""The head's memory for one running job: its supervisor, its driver and Ray Train's controller."""
MAX_NAMED_HOLDERS = 4


@dataclass
class Allocation:
    """Who may have what now."""

    waits: dict[str, WaitReason | None] = field(default_factory=dict)
    """Why each job of the line waits, by id and in the line's order; None if the job may start."""
    passes: dict[str, frozenset[str]] = field(default_factory=dict)
    """For each job that may start by backfill, the jobs that it passes."""
    trials: dict[str, int] = field(default_factory=dict)
    """How many extra trials each sweep may run."""
    preemptions: list[Preemption] = field(default_factory=list)
    """The leases that must end now."""
    granted: list[PendingClaim] = field(default_factory=list)
    """The pending claims that have room, once the preempted leases have ended."""
    withheld: list[PendingClaim] = field(default_factory=list)
    """The pending claims that must leave Ray's queue for now, or Ray might give them the room of a granted claim."""
    claim_waits: dict[PendingClaim, ReplicaWait] = field(default_factory=dict)
    """Why each pending claim waits."""
    requeued: dict[str, str] = field(default_factory=dict)
    """The preemptible jobs that have lost their room before they had workers, and must wait in the line again. Each has
    the endpoint or job that has the room, as a notice names it."""


def allocate(
    state: QueueState, usage: Usage | None = None, wanted_trials: Mapping[str, int] | None = None
) -> Allocation:
    """Decides who gets which resources.

    Args:
        state: The jobs, nodes and endpoints. A sweep's request has the size of one trial.
        usage: What is held and pending in Ray. Only preemption needs it, and a waiting job cannot read it.
        wanted_trials: How many trials each sweep could run beyond its first trial, by job id.
    """
    state = infer_starts(state)
    capacity = Capacity(state.cluster, list_endpoints(state))
    line = line_up(state)
    allocation = Allocation()

    # A new endpoint waits only for what its replicas cannot take.
    endpoint_waits: dict[str, WaitReason | None] = {}
    if any(job.is_endpoint and not job.is_shared for job in line):
        lasting = _drop_preemptible(state)
        for_endpoints = _Admission(lasting, capacity, counts_extra_replicas=False)
        for_endpoints.admit(line_up(lasting))
        endpoint_waits = {job.id: for_endpoints.waits[job.id] for job in line if _is_decided(job, for_endpoints)}

    # Jobs get what all replicas leave, and borrowed trials what the jobs leave.
    for_jobs = _Admission(state, capacity)
    misfits = {job.id for job in (*for_jobs.room.lacking, *for_jobs.room.displaced) if job.can_give_way}
    for_jobs.admit(line, endpoint_waits)
    allocation.waits = for_jobs.waits
    allocation.passes = for_jobs.passes
    allocation.trials = _share_trials(state, capacity, for_jobs.room.free, wanted_trials or {})

    # Shared jobs take turns on the machine of an endpoint, whatever its replicas hold.
    shared = [job for job in line if job.is_shared]
    if shared:
        on_machine = _Admission(state, make_capacity(state, shared[0]))
        on_machine.admit([job for job in line if job.is_shared or not job.is_endpoint])
        own_waits = {job.id: on_machine.waits[job.id] for job in shared if job.id in on_machine.waits}
        waits = allocation.waits | own_waits
        allocation.waits = {job.id: waits[job.id] for job in line if job.id in waits}

    if usage is not None:
        _grant_pending(allocation, state, usage, misfits)
    return allocation


def count_max_drivers(cluster: Cluster) -> float:
    """The number of drivers that the head's memory holds; infinite if that memory is unknown."""
    for node in cluster.nodes:
        if node.is_head and node.memory_bytes:
            return max(0, (node.memory_bytes - HEAD_RESERVE_BYTES) // DRIVER_BYTES)
    return math.inf


def _is_decided(job: QueuedJob, for_endpoints: _Admission) -> bool:
    return job.is_endpoint and job.id in for_endpoints.waits


def _drop_preemptible(state: QueueState) -> QueueState:
    """Returns `state` without the preemptible jobs, and with the elastic jobs at their minimum size.

    A new endpoint need not wait for the resources that are left out, since its replicas can take them.
    """
    jobs = []
    for job in state.jobs:
        request = job.request or ResourceRequest()
        if request.is_elastic:
            job = replace(job, request=replace(request, max_workers=request.workers))
        if not job.can_give_way:
            jobs.append(job)
    return replace(state, jobs=tuple(jobs))


@dataclass
class _Room:
    """What the replicas and a set of started jobs leave."""

    free: FreeResources
    stuck_replicas: list[ResourceRequest] = field(default_factory=list)
    """The pending replicas that must wait for the end of a job. They collect what is free, and lend it meanwhile."""
    lacking: list[QueuedJob] = field(default_factory=list)
    """The started jobs that do not fit. Such a job waits in Ray, so it holds the line back like a waiting job."""
    displaced: list[QueuedJob] = field(default_factory=list)
    """The started jobs that do not fit beside the jobs that they have passed, and are about to give way."""

    def fits(self, job: QueuedJob, request: ResourceRequest) -> bool:
        return job.request is not None and self.list_usable(job).take(request)

    def list_usable(self, job: QueuedJob) -> FreeResources:
        """A copy of the free resources that `job` may have."""
        usable = copy(self.free)
        if not job.can_give_way:
            for request in self.stuck_replicas:
                usable.set_aside(request)
        return usable


class _Admission:
    """Simulates placing the started jobs, and then the line, on the resources that `capacity` leaves for jobs."""

    def __init__(self, state: QueueState, capacity: Capacity, *, counts_extra_replicas: bool = True):
        self.waits: dict[str, WaitReason | None] = {}
        self.passes: dict[str, frozenset[str]] = {}
        self._state = state
        self._capacity = capacity
        self._counts_extra_replicas = counts_extra_replicas
        self._ids = {job.id for job in state.jobs}
        self._holders = [job for job in state.jobs if job.has_started and self._has_nodes(job)]
        """The started jobs, and those that may start."""
        self.room = self._place(self._holders)

        self._ahead: list[QueuedJob] = []
        """The jobs so far that have no room, and hold back the jobs behind them."""
        self._skipped: list[QueuedJob] = []
        """The jobs so far that wait for a lasting replica, and hold back no job."""
        self._may_pass = True
        for job in self.room.lacking:
            self._hold_back(job)
        self._shortages: dict[tuple[ResourceRequest, bool], str | None] = {}
        """Caches what each request lacks of `room`, since a long queue has few different requests."""
        ranged = [job for job in self._holders if job.request and job.request.max_workers > job.request.workers]
        self._gpu_holders = _describe_holders(_count_held_gpus(state), {_describe_job(job) for job in ranged})

        # Endpoints never end, so one job may always run beside them.
        running = [job for job in state.jobs if job.has_started and job.has_driver]
        num_endpoints = sum(job.is_endpoint for job in running)
        self._max_drivers = max(1, count_max_drivers(state.cluster) - num_endpoints)
        self._num_drivers = len(running) - num_endpoints
        self._awaits_endpoint = any(job.has_started and is_coming_back(job, state) for job in state.jobs)

    def admit(self, line: Sequence[QueuedJob], decided: Mapping[str, WaitReason | None] | None = None) -> None:
        """Decides for each job of the `line`. `decided` has the waits of new endpoints, which have their own rule."""
        for job in line:
            request = resolve_cores(job, self._capacity)
            if not self._capacity.can_fit(request):  # the job runs on other nodes
                continue

            if decided is not None and job.id in decided:
                wait = decided[job.id]
                if wait is None:
                    _set_aside(self.room.free, request)
            else:
                wait = self._decide(job, request)

            self.waits[job.id] = wait
            if wait is None:
                self._shortages.clear()
                self._holders.append(replace(job, passed=self.passes.get(job.id, frozenset())))
                self._num_drivers += not job.is_endpoint
            else:
                self._hold_back(job)
            self._awaits_endpoint = self._awaits_endpoint or is_coming_back(job, self._state)

    def _decide(self, job: QueuedJob, request: ResourceRequest) -> WaitReason | None:
        """Returns why `job` waits, or else takes its resources."""
        shortage = self._find_shortage(job, request)
        is_next = not self._ahead
        backfills = shortage is None and not is_next and self._may_pass and job.can_give_way
        reclaims = shortage is not None and is_next and self._fits_without_passers(job, request)

        # With unknown node types a job starts even if it does not fit: only its request makes the autoscaler act.
        # But Ray would give it the place of a resumed endpoint that has yet to ask for its replicas.
        may_get_nodes = self._capacity.cluster.has_unknown_node_types and (job.is_endpoint or not self._awaits_endpoint)
        has_room = backfills or reclaims or (is_next and (shortage is None or may_get_nodes))

        # An endpoint is not held back, which would turn a full head into an outage. Backfill leaves the memory of one
        # driver to the job that it passes.
        has_head = job.is_endpoint or self._num_drivers + backfills < self._max_drivers
        if not has_head and (has_room or shortage is None):
            lacking = f"memory on the head, which holds the drivers of {self._max_drivers:g} job(s)"
            remedy = f"give it {DRIVER_BYTES / 2**30:g} GiB more for each further job"
            return WaitReason(f"{lacking}: {remedy}", len(self._ahead))
        if not has_room and shortage is None:
            return WaitReason(f"its turn, behind {_describe_job(self._ahead[0])}", len(self._ahead))
        if not has_room and shortage is not None:
            return WaitReason(shortage, len(self._ahead), self._gpu_holders if "GPU" in shortage else "")

        passed = frozenset(other.id for other in (*self._ahead, *self._skipped) if _can_be_passed(other))
        if passed and job.can_give_way:
            self.passes[job.id] = passed
            job = replace(job, passed=passed)
        if reclaims:
            self.room = self._place([*self._holders, job])
        elif not self.room.free.take(request):  # it waits in Ray for its nodes
            self._hold_back(job)
        return None

    def _hold_back(self, job: QueuedJob) -> None:
        if not job.is_endpoint and self._capacity.waits_for_lasting_replicas(resolve_cores(job, self._capacity)):
            self._skipped.append(job)
            return
        self._ahead.append(job)
        self._may_pass = self._may_pass and _can_be_passed(job)

    def _find_shortage(self, job: QueuedJob, request: ResourceRequest) -> str | None:
        """What `job` lacks, or None if it fits."""
        if job.request is None:
            return "its request to be known"
        key = request, job.can_give_way
        if key not in self._shortages:
            fits = self.room.fits(job, request)
            self._shortages[key] = None if fits else describe_shortage(request, self.room.list_usable(job))
        return self._shortages[key]

    def _fits_without_passers(self, job: QueuedJob, request: ResourceRequest) -> bool:
        staying = [other for other in self._holders if job.id not in other.passed]
        if len(staying) == len(self._holders):
            return False
        room = self._place(staying)
        return room.lacking == self.room.lacking and room.fits(job, request)

    def _has_nodes(self, job: QueuedJob) -> bool:
        """False for an endpoint, whose replicas count instead, and for a job that has lost its nodes, runs elsewhere,
        or may never get room beside the endpoints."""
        if job.is_endpoint:
            return False
        request = resolve_cores(job, self._capacity)
        return self._capacity.can_fit(request) and self._capacity.find_blockage(request) is None

    def _place(self, jobs: Sequence[QueuedJob]) -> _Room:
        """Places the replicas and `jobs`. Backfill comes after the jobs that it has passed."""
        capacity = self._capacity
        nodes = capacity.left_now if self._counts_extra_replicas else capacity.left
        room = _Room(FreeResources(nodes))
        growth = []
        for job in sorted(jobs, key=lambda job: len(job.passed & self._ids)):
            request = resolve_cores(job, capacity)
            fewest = replace(request, max_workers=request.workers)
            if job.request is not None and room.free.take(fewest):
                if request.max_workers > request.workers:
                    growth.append(replace(request, workers=0, max_workers=request.max_workers - request.workers))
            elif job.passed & self._ids:
                room.displaced.append(job)
            else:
                room.lacking.append(job)

        # A displaced job holds its resources until it has saved, and another job may be chosen in its place.
        for job in room.displaced:
            _set_aside(room.free, resolve_cores(job, capacity))

        if self._counts_extra_replicas and capacity.pending:
            obtainable = FreeResources(nodes)
            for job in jobs:
                if not job.can_give_way:
                    request = resolve_cores(job, capacity)
                    obtainable.take(replace(request, max_workers=request.workers))
            for request in capacity.pending:
                if obtainable.take(request):
                    room.free.set_aside(request)
                else:
                    room.stuck_replicas.append(request)

        for request in growth:
            room.free.take(request)
        return room


def _can_be_passed(job: QueuedJob) -> bool:
    """Whether `job` takes its resources back from the jobs that pass it. A shared job asks Ray for nothing."""
    return job.request is not None and not job.is_shared


def _set_aside(free: FreeResources, request: ResourceRequest) -> None:
    """Takes the resources of the minimum workers, or as much of them as is free."""
    for _ in range(request.workers):
        free.set_aside(replace(request, workers=1, max_workers=1))


def _share_trials(
    state: QueueState, capacity: Capacity, idle: FreeResources, wanted: Mapping[str, int]
) -> dict[str, int]:
    """Divides the `idle` resources among sweeps. A higher priority is served first, and equal priorities take turns."""
    shares = dict.fromkeys(wanted, 0)
    sweeps = [job for job in state.jobs if job.id in wanted and job.has_started and not job.is_shared]
    trials = {job.id: resolve_cores(job, capacity) for job in sweeps if job.request and job.request.workers}
    while trials:
        id = min(trials, key=lambda id: (-trials[id].priority, shares[id]))
        if shares[id] < wanted[id] and idle.take(trials[id]):
            shares[id] += 1
        else:
            del trials[id]
    return shares


def _grant_pending(allocation: Allocation, state: QueueState, usage: Usage, misfits: set[str]) -> None:
    """Adds to `allocation` what happens to the claims that are pending in Ray. `misfits` has the ids of the started,
    preemptible jobs for which the queue has no room any more."""
    jobs = {job.id: job for job in state.jobs}
    passed = {job.id: job.passed & jobs.keys() for job in state.jobs if job.passed}

    def add_passed(lease: Lease) -> Lease:
        return replace(lease, passed=tuple(sorted(passed.get(lease.job_id, ())))) if lease.rank >= Rank.JOB else lease

    def order(claim: PendingClaim) -> tuple[int, int, float, str]:
        num_passed = len(passed.get(claim.owner, ())) if claim.rank == Rank.JOB else 0
        return claim.rank, num_passed, claim.since_s, claim.owner

    # Only the queue's turn entitles a job to other jobs' resources.
    admitted = {job.id for job in state.jobs if job.has_started}
    claims = sorted((one for one in usage.pending if one.rank < Rank.JOB or one.owner in admitted), key=order)
    usage = replace(usage, pending=tuple(claims), leases=tuple(map(add_passed, usage.leases)))
    grants = grant_claims(usage, state.cluster)
    allocation.preemptions = grants.preemptions
    allocation.granted = grants.granted

    held = _count_held_gpus(state, usage.leases)
    has_workers = {lease.job_id for lease in usage.leases}
    for claim in claims:
        is_granted = claim in grants.granted
        if not is_granted and any(_competes(claim, other, state.cluster) for other in grants.granted):
            allocation.withheld.append(claim)
        if claim.rank == Rank.JOB and claim in grants.starved and claim.owner in misfits - has_workers:
            started = [JOB_PREFIX + id for id in sorted(passed.get(claim.owner, set()) & admitted)]
            grown = [endpoint.name for endpoint in state.deployed if endpoint.extra]
            takers = [*started, *grown, *(endpoint.name for endpoint in list_endpoints(state))]
            if takers:
                allocation.requeued[claim.owner] = takers[0]
        allocation.claim_waits[claim] = _explain_claim(claim, held, is_granted, is_starved=claim in grants.starved)


def _competes(claim: PendingClaim, granted: PendingClaim, cluster: Cluster) -> bool:
    """Whether Ray might give `claim` what is meant for `granted`. Replicas of one rank take what comes first."""
    is_later = claim.rank > granted.rank or (claim.rank == granted.rank == Rank.JOB and claim.owner != granted.owner)
    if not is_later or bool(claim.request.gpus) != bool(granted.request.gpus):
        return False
    return any(claim.request.count_workers(node) and granted.request.count_workers(node) for node in cluster.nodes)


def _explain_claim(
    claim: PendingClaim, held: Mapping[str, float], is_granted: bool, *, is_starved: bool
) -> ReplicaWait:
    request = claim.request
    if not request.gpus:
        reason = WAIT_PREFIX + format_count(request.workers * (request.cpus or 1), "CPU")
    else:
        reason = WAIT_PREFIX + format_count(request.workers * request.gpus, "GPU")
        others = dict(held)
        if claim.rank == Rank.JOB:
            others.pop(f"job {claim.owner}", None)
        if others:
            reason += f", held by {_describe_holders(others)}"

    if is_starved:
        reason += "; nothing can give way now, and no node can be added"
    elif is_granted:
        reason += "; room is being freed"
    return ReplicaWait(reason, is_starved)


def _count_held_gpus(state: QueueState, leases: Sequence[Lease] = ()) -> dict[str, float]:
    """The GPUs of each started job and each endpoint, by its name in a message. Only `leases` show borrowed GPUs."""
    held = defaultdict[str, float](float)
    for endpoint in list_endpoints(state):
        placed = [one for one in (*endpoint.replicas, *endpoint.extra) if one.node_id is not None]
        held[f"endpoint `{endpoint.name}`"] += sum(replica.request.gpus for replica in placed)
    for job in state.jobs:
        if job.has_started and job.request is not None and not job.is_endpoint:
            held[_describe_job(job)] += job.request.workers * job.request.gpus

    leased = defaultdict[str, float](float)
    for lease in leases:
        if lease.kind == "job":
            leased[f"job {lease.job_id}"] += lease.gpus
    for name, gpus in leased.items():  # a sweep with a number of trials holds more than its minimum
        held[name] = max(held[name], gpus)
    for lease in leases:
        if lease.kind in ("trial", "extra_workers"):
            held[f"job {lease.job_id}"] += lease.gpus
    return {name: gpus for name, gpus in held.items() if gpus}


def _describe_holders(held: Mapping[str, float], may_hold_more: Collection[str] = ()) -> str:
    """Such as "job a-1 (7 GPUs), endpoint `chat` (1 GPU)"."""
    largest = sorted(held, key=lambda name: -held[name])[:MAX_NAMED_HOLDERS]
    named = []
    for name in largest:
        count = format_count(held[name], "GPU")
        named.append(f"{name} (at least {count})" if name in may_hold_more else f"{name} ({count})")
    text = ", ".join(named)
    if len(held) > len(named):
        text += f" and {len(held) - len(named)} more"
    return text


def _describe_job(job: QueuedJob) -> str:
    return f"endpoint `{job.name or job.id}`" if job.is_endpoint else f"job {job.id}"
