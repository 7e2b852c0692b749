"""Which leases end for the claims that are pending in Ray: replicas, and the workers of admitted jobs.

Jobs say what may be taken from them, as leases, and so is each replica above a minimum. Work without a lease is never
preempted. As in Kueue, borrowed resources go first and then the lowest priority, and a victim is spared again if the
claim fits without its resources. As in Slurm (`PreemptExemptTime`, `GraceTime`), a job is exempt for a while after its
start, and gets time to save. `lmray.scheduling.allocation.allocate` puts the claims in order, and calls `grant_claims`.
"""

from __future__ import annotations

import math
import sys
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Literal, get_args

from lmray.scheduling.endpoints import Replica
from lmray.scheduling.queue import Cluster, FreeResources, NodeSpec, ResourceRequest


class Rank(IntEnum):
    """The order of all claims on a GPU. Drivers exchange the numbers."""

    MINIMUM = 0
    """A replica within its model's `min_replicas`."""
    FIRST = 1
    """The only replica of a model that scales to zero."""
    FURTHER = 2
    """Any other replica, also the spare of a rolling update."""
    JOB = 3
    BORROWED = 4
    """A sweep's extra trial, an elastic job's extra worker, or a job that has started by backfill."""


LeaseKind = Literal["trial", "extra_workers", "job", "further_replica", "first_replica"]
"""The kinds of leases, in the order in which they are preempted.

An elastic job restarts all its workers to give one worker back, so a trial is cheaper.
"""

JOB_PREFIX = "job:"
"""Precedes a job's id where an endpoint's name usually stands, in a notice and in `preempted_by`."""
MIN_RUN_PER_START = 2.0
"""After its start, a job runs at least this many times as long as a start and a save take. So it makes progress."""
MAX_START_S = 1800.0
"""A job that is still starting after this time is no longer exempt."""
MIN_SAVE_DEADLINE_S = 120.0
SAVE_DEADLINE_PER_START = 2.0
"""The time to finish a step, as a multiple of the job's start time. A model that loads slowly also steps slowly."""
SAVE_DEADLINE_PER_COMMIT = 2.5
"""A commit that is in flight comes before the last one, and the store may be slower than it was."""
QUICK_SAVE_S = 30.0
"""Victims that save faster than this count as equally quick, and so do victims within each doubling of it."""
PATIENCE_S = 180.0
"""A claim is starved if no exemption that is in its way ends within this time."""
NODE_WAIT_S = 180.0
"""How long a claim waits for a node that the autoscaler may add. The cloud may have no such node to give."""


@dataclass(frozen=True)
class Lease:
    """Resources that a job holds and can give back: a borrowed trial, one worker above an elastic job's minimum, or the
    rest of a preemptible job. The preemption of a `job` lease ends all leases of that job.

    A replica's lease has its endpoint's name as `job_id`, and its actor's name as `id`.
    """

    id: str
    job_id: str
    kind: LeaseKind
    workers: tuple[Replica, ...]
    """Each worker's resources and node."""
    priority: int = 0
    started_s: float = 0.0
    """When the job got these resources."""
    start_cost_s: float | None = None
    """The time from `started_s` to the first step; None until then."""
    preempted_by: str = ""
    """The endpoint or job for which these resources are being given back."""
    save_cost_s: float = 0.0
    """The time that the workers are expected to need for committing a checkpoint; 0 if they save nothing large."""
    passed: tuple[str, ...] = ()
    """The unfinished jobs that the lease's job has passed by backfill. `allocate` fills this in from the queue."""
    application: str = ""
    """The Ray Serve application of a replica."""

    @property
    def rank(self) -> Rank:
        if self.kind == "first_replica":
            return Rank.FIRST
        if self.kind == "further_replica":
            return Rank.FURTHER
        return Rank.JOB if self.kind == "job" and not self.passed else Rank.BORROWED

    @property
    def gpus(self) -> float:
        return sum(worker.request.gpus for worker in self.workers)

    @property
    def cpus(self) -> float:
        return sum(worker.request.cpus or 0 for worker in self.workers)


@dataclass(frozen=True)
class PendingReplica:
    """A replica that waits for resources. Its request has one worker for each node that the replica spans."""

    endpoint: str
    request: ResourceRequest
    since_s: float
    rank: Rank = Rank.FIRST
    application: str = ""
    """Its Ray Serve application; empty while a new endpoint reserves the nodes of its first replicas."""
    name: str = ""
    """Its actor's name."""

    @property
    def owner(self) -> str:
        return self.endpoint


@dataclass(frozen=True)
class PendingWorkers:
    """Workers of one size that an admitted job has asked Ray for."""

    job_id: str
    request: ResourceRequest
    since_s: float

    @property
    def owner(self) -> str:
        return self.job_id

    @property
    def rank(self) -> Rank:
        return Rank.JOB


PendingClaim = PendingReplica | PendingWorkers


@dataclass(frozen=True)
class Usage:
    """What is pending, held and free in Ray at `now_s`."""

    pending: Sequence[PendingClaim]
    leases: Sequence[Lease]
    free: Mapping[str, NodeSpec]
    """The unused resources of each live node, by its id."""
    now_s: float
    kept: Sequence[Lease] = ()
    """The minimum workers of the elastic jobs that are not preemptible. Ray frees them too while such a job shrinks."""


@dataclass(frozen=True)
class Preemption:
    """The decision that a lease ends for a replica of `endpoint`, or for the job with that id."""

    lease: Lease
    endpoint: str
    rank: Rank = Rank.FIRST
    """That of the claim."""


@dataclass(frozen=True)
class ReplicaWait:
    """Why a pending claim has no resources yet."""

    reason: str
    """Such as "waits for 1 GPU, held by job a-1 (7 GPUs), endpoint `chat` (1 GPU)"."""
    is_starved: bool
    """Whether nothing can give way to the claim within PATIENCE_S, and no node may come."""


@dataclass
class Grants:
    """The result of `grant_claims`; the fields of `Allocation` explain it."""

    preemptions: list[Preemption] = field(default_factory=list)
    granted: list[PendingClaim] = field(default_factory=list)
    starved: list[PendingClaim] = field(default_factory=list)


def grant_claims(usage: Usage, cluster: Cluster) -> Grants:
    """Finds room for the pending claims, in their order. Nothing ends for a claim that would still not fit. Leases that
    are ending already count as free, so they are not replaced by further victims. `cluster` says which nodes an
    autoscaler may add."""
    grants = _grant_whole_groups(usage, cluster)
    if grants.starved:
        soon = _grant_whole_groups(replace(usage, now_s=usage.now_s + PATIENCE_S), cluster)
        grants.starved = [claim for claim in grants.starved if claim in soon.starved]
    return grants


def may_take(claim: PendingClaim, lease: Lease) -> bool:
    """Whether `lease` gives way to `claim`. A job takes only borrowed trials, and the jobs that have passed it."""
    if claim.rank == Rank.JOB:
        return lease.kind == "trial" or (lease.kind == "job" and claim.owner in lease.passed)
    return claim.rank < lease.rank


def is_exempt(lease: Lease, *, now_s: float) -> bool:
    """Whether the lease is within its minimum running time. A borrowed trial has no such time, since its sweep makes
    progress with the first trial. Neither has a replica."""
    if lease.kind not in ("job", "extra_workers"):
        return False
    held_s = now_s - lease.started_s
    if lease.start_cost_s is None:
        return held_s < MAX_START_S
    return held_s < lease.start_cost_s + MIN_RUN_PER_START * (lease.start_cost_s + lease.save_cost_s)


def compute_save_deadline_s(lease: Lease) -> float:
    """The time that preempted work has to finish its step and to save, before it is ended without a checkpoint."""
    step_s = max(MIN_SAVE_DEADLINE_S, SAVE_DEADLINE_PER_START * (lease.start_cost_s or 0.0))
    return step_s + SAVE_DEADLINE_PER_COMMIT * lease.save_cost_s


def _grant_whole_groups(usage: Usage, cluster: Cluster) -> Grants:
    """Ray places a job's workers of all sizes together or not at all. So room for only some of them is of no use."""
    grants = _grant_beside_elastic_jobs(usage, cluster)
    groups = defaultdict[tuple[str, float], list[PendingClaim]](list)
    for claim in usage.pending:
        if claim.rank == Rank.JOB:  # the steps of a pipeline ask at different times
            groups[claim.owner, claim.since_s].append(claim)

    for group in groups.values():
        if 0 < sum(claim in grants.granted for claim in group) < len(group):
            others = [claim for claim in usage.pending if claim not in group]
            without_group = _grant_whole_groups(replace(usage, pending=others), cluster)
            if any(claim in grants.starved for claim in group):
                without_group.starved += group
            return without_group
    return grants


def _grant_beside_elastic_jobs(usage: Usage, cluster: Cluster) -> Grants:
    """An elastic job frees all its workers for a moment when it shrinks. So one that is not preemptible is left alone
    if the waiting replicas would also take its minimum workers."""
    leases = list(usage.leases)
    kept = [replace(lease, priority=sys.maxsize) for lease in usage.kept]
    while True:
        grants = _grant(replace(usage, leases=[*leases, *kept]), cluster)
        endangered = {one.lease.job_id for one in grants.preemptions if one.lease in kept}
        if not endangered:
            return grants

        kept = [lease for lease in kept if lease.job_id not in endangered]
        withheld = [lease for lease in leases if lease.job_id in endangered and lease.kind == "extra_workers"]
        leases = [lease for lease in leases if lease not in withheld or lease.preempted_by]


def _grant(usage: Usage, cluster: Cluster) -> Grants:
    room = _Room(usage.free, usage.leases)

    # Place the largest workers first. In the claims' order, a small replica could take a part of what is being freed
    # for a large replica.
    soon_free = FreeResources([room.count_free(node_id, (), ()) for node_id in usage.free])
    workers = [_to_worker(claim.request) for claim in usage.pending for _ in range(claim.request.workers)]
    if all(soon_free.take(worker) for worker in sorted(workers, key=lambda worker: worker.size, reverse=True)):
        return Grants(granted=list(usage.pending))

    leases = [lease for lease in usage.leases if not lease.preempted_by]
    leases.sort(key=lambda lease: _compute_cost([lease]))
    new_nodes = FreeResources(cluster.list_possible_nodes()[len(cluster.nodes) :])

    grants = Grants()
    placed: list[Replica] = []
    claimants: dict[Lease, PendingClaim] = {}  # the claim for which each victim ends
    for claim in usage.pending:
        placement = _place(claim.request, room, placed, list(claimants), candidates=())
        may_get_node = placement is None and (cluster.has_unknown_node_types or new_nodes.take(claim.request))
        if may_get_node and usage.now_s - claim.since_s < NODE_WAIT_S:
            continue

        candidates = [lease for lease in leases if may_take(claim, lease)]
        if placement is None:
            ready = [lease for lease in candidates if not is_exempt(lease, now_s=usage.now_s)]
            placement = _place(claim.request, room, placed, list(claimants), ready)
            # The queue admits no job into the room of a minimum, so a job is preempted for it at most once.
            if claim.rank == Rank.MINIMUM and _takes_replica(placement):
                of_jobs = [lease for lease in candidates if lease.rank >= Rank.JOB]
                placement = _place(claim.request, room, placed, list(claimants), of_jobs) or placement
        if placement is None and claim.rank == Rank.MINIMUM:
            placement = _place(claim.request, room, placed, list(claimants), candidates)

        if placement is None:
            if not may_get_node:
                grants.starved.append(claim)
            continue
        grants.granted.append(claim)
        placed, victims = placement
        for victim in victims:
            claimants.setdefault(victim, claim)

    # A large job that is preempted for the last replica may leave room for the earlier replicas too.
    def fit_all(victims: Sequence[Lease]) -> bool:
        left = FreeResources([room.count_free(node_id, victims, ()) for node_id in usage.free])
        return all(left.take(worker.request) for worker in placed)

    for victim in _spare(list(claimants), fit_all):
        grants.preemptions.append(Preemption(victim, claimants[victim].owner, claimants[victim].rank))
    return grants


def _takes_replica(placement: tuple[list[Replica], list[Lease]] | None) -> bool:
    return placement is not None and any(victim.rank < Rank.JOB for victim in placement[1])


class _Room:
    """What would be free on each node if certain leases ended."""

    def __init__(self, free: Mapping[str, NodeSpec], leases: Sequence[Lease]):
        self.free = free
        self._ending = [lease for lease in leases if lease.preempted_by]
        self._held = defaultdict[str | None, list[tuple[Lease, ResourceRequest]]](list)
        for lease in leases:
            for worker in lease.workers:
                self._held[worker.node_id].append((lease, worker.request))

    def count_free(self, node_id: str, victims: Sequence[Lease], placed: Sequence[Replica]) -> NodeSpec:
        """The node's free resources once the `victims` have left and the `placed` replicas have come."""
        ended = [*self._ending, *victims]
        ended_leases = {(lease.job_id, lease.id) for lease in ended}
        ended_jobs = {lease.job_id for lease in ended if lease.kind == "job"}

        node = self.free[node_id]
        for lease, request in self._held[node_id]:
            if lease.job_id in ended_jobs or (lease.job_id, lease.id) in ended_leases:
                node = _add_workers(node, request, 1)
        for replica in placed:
            if replica.node_id == node_id:
                node = _add_workers(node, replica.request, -1)
        return node


def _add_workers(node: NodeSpec, request: ResourceRequest, count: int) -> NodeSpec:
    return replace(
        node,
        cpus=node.cpus + count * (request.cpus or 0),
        gpus=node.gpus + count * request.gpus,
        memory_bytes=node.memory_bytes + count * request.memory_bytes,
    )


def _to_worker(request: ResourceRequest) -> ResourceRequest:
    return replace(request, workers=1, max_workers=1, cpus=1 if request.cpus is None else request.cpus)


def _place(
    request: ResourceRequest, room: _Room, placed: list[Replica], victims: list[Lease], candidates: Sequence[Lease]
) -> tuple[list[Replica], list[Lease]] | None:
    """Puts each worker of a claim on the node where that costs least. Returns `placed` and `victims` with what the
    claim adds, or None if one of its workers fits nowhere."""
    worker = _to_worker(request)
    by_node = defaultdict[str | None, list[Lease]](list)
    for lease in candidates:
        for node_id in {held.node_id for held in lease.workers}:
            by_node[node_id].append(lease)

    for _ in range(request.workers):
        options = []
        for node_id, node in room.free.items():
            needed = _find_victims(Replica(worker, node_id), room, placed, victims, by_node[node_id])
            if needed is not None:
                # At equal cost the fuller node wins, which keeps room for a larger replica.
                options.append((_compute_cost(needed), node.gpus, node_id, needed))
        if not options:
            return None

        _, _, node_id, needed = min(options)
        placed = [*placed, Replica(worker, node_id)]
        victims = [*victims, *needed]
    return placed, victims


def _find_victims(
    worker: Replica, room: _Room, placed: Sequence[Replica], victims: Sequence[Lease], candidates: Sequence[Lease]
) -> list[Lease] | None:
    """The `candidates` that must end, besides the earlier `victims`, for `worker` to fit on its node. None if all
    candidates together are too few."""

    def fits(chosen: Sequence[Lease]) -> bool:
        node = room.count_free(worker.node_id or "", [*victims, *chosen], placed)
        return FreeResources([node]).take(worker.request)

    for count in range(len(candidates) + 1):
        if fits(candidates[:count]):
            return _spare(candidates[:count], fits)
    return None


def _spare(victims: Sequence[Lease], is_enough: Callable[[Sequence[Lease]], bool]) -> list[Lease]:
    """Returns only the `victims` that must end for `is_enough` to hold. The most costly lease is spared first."""
    needed = list(victims)
    for victim in sorted(victims, key=lambda lease: _compute_cost([lease]), reverse=True):
        others = [lease for lease in needed if lease is not victim]
        if is_enough(others):
            needed = others
    return needed


def _compute_cost(victims: Sequence[Lease]) -> tuple[float, ...]:
    """A sort key: the most protected victim's rank, kind and priority, then the time until all victims have left, then
    their size, then their age."""
    if not victims:
        return ()
    protection = max((-lease.rank, get_args(LeaseKind).index(lease.kind), lease.priority) for lease in victims)
    save_s = max(QUICK_SAVE_S, *(lease.save_cost_s for lease in victims))
    slowness = math.ceil(math.log2(save_s / QUICK_SAVE_S))
    gpus = sum(lease.gpus for lease in victims)
    cpus = sum(lease.cpus for lease in victims)
    return *protection, slowness, gpus, cpus, -min(lease.started_s for lease in victims)
