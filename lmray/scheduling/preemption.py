"""Which work gives way to a replica that waits for resources.

Jobs say what may be taken from them, as leases. Work without a lease is never preempted. As in Kueue, borrowed
resources go first and then the lowest priority, and a victim is spared again if the replica fits without its resources.
As in Slurm (`PreemptExemptTime`, `GraceTime`), a job is exempt for a while after its start, and gets time to save.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, get_args

from lmray.scheduling.endpoints import Replica
from lmray.scheduling.queue import Cluster, FreeResources, NodeSpec, ResourceRequest

LeaseKind = Literal["trial", "extra_workers", "job"]
"""The kinds of leases, in the order in which they are preempted.

An elastic job restarts all its workers to give one worker back, so a trial is cheaper.
"""

MIN_RUN_PER_START = 2.0
"""After its start, a job runs at least this many times as long as the start took. So it always makes progress."""
MAX_START_S = 1800.0
"""A job that is still starting after this time is no longer exempt."""
MIN_SAVE_DEADLINE_S = 120.0
SAVE_DEADLINE_PER_START = 2.0
"""The time to save, as a multiple of the job's start time. A model that loads slowly also steps and saves slowly."""
NODE_WAIT_S = 180.0
"""How long a replica waits for a node that the autoscaler may add. The cloud may have no such node to give."""


@dataclass(frozen=True)
class Lease:
    """Resources that a job holds and can give back: a borrowed trial, one worker above an elastic job's minimum, or the
    rest of a preemptible job. The preemption of a `job` lease ends all leases of that job."""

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
    """The endpoint for which the job has been told to give these resources back."""
    save_cost_s: float = 0.0
    """The time that the workers are expected to need for committing a checkpoint; 0 if they save nothing large."""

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


@dataclass(frozen=True)
class Preemption:
    """The decision that a lease ends for a replica of `endpoint`."""

    lease: Lease
    endpoint: str


@dataclass(frozen=True)
class ReplicaWait:
    """Why a replica has no resources yet."""

    reason: str
    """Such as "waits for 1 GPU, held by job a-1 (7 GPUs) and endpoint `chat` (1 GPU)"."""
    is_starved: bool
    """Whether nothing can give way to the replica, now or after an exemption, and no node may come."""


def choose_preemptions(
    pending: Sequence[PendingReplica],
    leases: Sequence[Lease],
    free: Mapping[str, NodeSpec],
    cluster: Cluster,
    *,
    now_s: float,
) -> list[Preemption]:
    """The leases that must end now, so that the waiting replicas fit. Nothing ends for a replica that would still not
    fit. Leases that are ending already count as free, so they are not replaced by further victims.

    Args:
        pending: The waiting replicas of all endpoints. The replica that has waited longest is served first.
        leases: The leases of all jobs.
        free: The unused resources of each live node, by its id.
        cluster: Says which nodes an autoscaler may add.
    """
    room = _Room(free, leases)

    # Place the largest replicas first. In the order of age, a small replica could take a part of what is being freed
    # for a large replica.
    soon_free = FreeResources([room.count_free(node_id, (), ()) for node_id in free])
    workers = [_to_worker(replica.request) for replica in pending for _ in range(replica.request.workers)]
    if all(soon_free.take(worker) for worker in sorted(workers, key=lambda worker: worker.size, reverse=True)):
        return []

    candidates = [lease for lease in leases if not lease.preempted_by and not is_exempt(lease, now_s=now_s)]
    candidates.sort(key=lambda lease: _compute_cost([lease]))
    new_nodes = FreeResources(cluster.list_possible_nodes()[len(cluster.nodes) :])

    placed: list[Replica] = []
    endpoints: dict[Lease, str] = {}  # the endpoint for which each victim ends
    for replica in sorted(pending, key=lambda replica: (replica.since_s, replica.endpoint)):
        placement = _place(replica.request, room, placed, list(endpoints), candidates=())
        if placement is None:
            may_get_node = cluster.has_unknown_node_types or new_nodes.take(replica.request)
            if may_get_node and now_s - replica.since_s < NODE_WAIT_S:
                continue
            placement = _place(replica.request, room, placed, list(endpoints), candidates)
        if placement is not None:
            placed, victims = placement
            for victim in victims:
                endpoints.setdefault(victim, replica.endpoint)

    # A large job that is preempted for the last replica may leave room for the earlier replicas too.
    def fit_all(victims: Sequence[Lease]) -> bool:
        left = FreeResources([room.count_free(node_id, victims, ()) for node_id in free])
        return all(left.take(worker.request) for worker in placed)

    return [Preemption(victim, endpoints[victim]) for victim in _spare(list(endpoints), fit_all)]


def is_exempt(lease: Lease, *, now_s: float) -> bool:
    """Whether the lease is within its minimum running time. A borrowed trial has no such time, since its sweep makes
    progress with the first trial."""
    if lease.kind == "trial":
        return False
    held_s = now_s - lease.started_s
    if lease.start_cost_s is None:
        return held_s < MAX_START_S
    return held_s < (1 + MIN_RUN_PER_START) * lease.start_cost_s


def compute_save_deadline_s(lease: Lease) -> float:
    """The time that preempted work has to finish its step and to save, before it is ended without a checkpoint."""
    return max(MIN_SAVE_DEADLINE_S, SAVE_DEADLINE_PER_START * (lease.start_cost_s or 0.0))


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
    """Puts each worker of a replica on the node where that costs least. Returns `placed` and `victims` with what the
    replica adds, or None if one of its workers fits nowhere."""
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
    """A sort key: the most protected victim's kind and priority, then the size of all victims, then their age."""
    if not victims:
        return ()
    kind, priority = max((get_args(LeaseKind).index(lease.kind), lease.priority) for lease in victims)
    gpus = sum(lease.gpus for lease in victims)
    cpus = sum(lease.cpus for lease in victims)
    return kind, priority, gpus, cpus, -min(lease.started_s for lease in victims)
