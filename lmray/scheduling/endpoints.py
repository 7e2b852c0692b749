"""The resources that a cluster's endpoints leave for jobs.

Endpoints do not end, so a job cannot wait for the resources of their minimum replicas. The queue and a job's driver
both size the job's workers here, so that Ray is asked for what the queue has counted.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from lmray.scheduling.queue import (
    WAIT_PREFIX,
    Cluster,
    FreeResources,
    NodeSpec,
    ResourceRequest,
    count_cores,
    describe_size,
)

NODE_ID_LABEL = "ray.io/node-id"
"""The label that Ray gives every node."""
BLOCKED_PREFIX = f"{WAIT_PREFIX}room beside endpoints: "
"""The start of the wait reason of a job that cannot fit beside the endpoints."""
LASTING_S = 1800.0
"""A replica above the minimum that has run this long is not expected to stop soon."""


@dataclass(frozen=True)
class Replica:
    """The resources that a replica or a gateway holds on one node."""

    request: ResourceRequest
    """A request for one worker, with `cpus` set. An application that is not lmray's may hold a fraction of a core."""
    node_id: str | None = None
    """The node on which the replica runs; None while the replica waits for a node."""


@dataclass(frozen=True)
class Endpoint:
    """An endpoint, or another Ray Serve application, and what it holds for as long as it exists."""

    name: str
    replicas: tuple[Replica, ...] = ()
    """The endpoint's minimum replicas. Further replicas, and the spare of a rolling update, go away by themselves."""
    spare: ResourceRequest | None = None
    """The size of the replica that the endpoint adds for a rolling update, or when it scales up from zero."""
    extra: tuple[Replica, ...] = ()
    """The running and pending replicas that the endpoint has now, beyond its minimum."""
    lasting: tuple[Replica, ...] = ()
    """Those of `extra` that have run for LASTING_S."""

    @classmethod
    def from_request(cls, name: str, request: ResourceRequest, nodes: Sequence[NodeSpec]) -> Endpoint:
        """The endpoint that a job with `request` is about to deploy on `nodes`."""
        one = replace(request, workers=1, max_workers=1, cpus=count_cores(request, nodes))
        return cls(name, (Replica(one),) * request.workers, spare=one)

    def describe(self) -> str:
        """A phrase such as "`chat` holds 8 CPUs and 1 GPU"."""
        requests = [replica.request for replica in self.replicas]
        cpus = sum(request.cpus or 0 for request in requests)
        gpus = sum(request.gpus for request in requests)
        memory_bytes = sum(request.memory_bytes for request in requests)

        text = f"`{self.name}` holds {describe_size(cpus, gpus, None)}"
        if memory_bytes:
            text += f" and {memory_bytes / 2**30:g} GiB"
        return text


@dataclass(frozen=True)
class Blockage:
    """The wait reason of a job that fits the cluster, but not beside these endpoints."""

    request: ResourceRequest
    endpoints: tuple[Endpoint, ...]

    def __str__(self) -> str:
        holders = ", ".join(endpoint.describe() for endpoint in self.endpoints)
        hint = "stop an endpoint, add a node, or lower `resources`"
        return f"{BLOCKED_PREFIX}it needs {self.request.describe()}, and {holders}; {hint}"


class Capacity:
    """The resources of `cluster` that the `endpoints` leave for jobs, including nodes that an autoscaler may add."""

    def __init__(self, cluster: Cluster, endpoints: Sequence[Endpoint] = ()):
        self.cluster = cluster
        self.nodes = cluster.list_possible_nodes()
        """The nodes with their total resources."""
        self._holders = tuple(endpoint for endpoint in endpoints if endpoint.replicas)
        self._fitting: dict[ResourceRequest, bool] = {}
        self._fitting_beside_lasting: dict[ResourceRequest, bool] = {}
        self._shares: dict[ResourceRequest, int] = {}
        """These three cache answers, since a long queue has few different requests."""

        replicas = [replica for endpoint in endpoints for replica in endpoint.replicas]
        self.left = _subtract(self.nodes, replicas)
        """Each node's resources that the minimum replicas leave free."""

        extra = [replica for endpoint in endpoints for replica in endpoint.extra]
        self.left_now = _subtract(self.left, [replica for replica in extra if replica.node_id is not None])
        """Each node's resources that all running replicas leave free."""
        self.pending = tuple(replica.request for replica in extra if replica.node_id is None)
        """The requests of the replicas above the minimum that wait for resources."""
        self._left_beside_lasting = _subtract(self.left, [one for endpoint in endpoints for one in endpoint.lasting])

        spares = [Replica(endpoint.spare) for endpoint in endpoints if endpoint.spare is not None]
        self._left_beside_spares = _subtract(self.left, spares)

    def can_fit(self, request: ResourceRequest) -> bool:
        """Whether the minimum workers fit once all other jobs have ended; with one core each if `cpus` is None."""
        return self.cluster.has_unknown_node_types or self._fits_known_nodes(request)

    def _fits_known_nodes(self, request: ResourceRequest) -> bool:
        # Use the same placement as the queue's simulation. A job that fit here but not there would block the queue
        # forever.
        if request not in self._fitting:
            fewest = replace(request, cpus=request.cpus or 1, max_workers=request.workers)
            self._fitting[request] = FreeResources(self.left).take(fewest)
        return self._fitting[request]

    def waits_for_lasting_replicas(self, request: ResourceRequest) -> bool:
        """Whether the minimum workers fit only once a replica stops that may well run all day."""
        if self.cluster.has_unknown_node_types or self._left_beside_lasting == self.left:
            return False
        if request not in self._fitting_beside_lasting:
            fewest = replace(request, cpus=request.cpus or 1, max_workers=request.workers)
            self._fitting_beside_lasting[request] = FreeResources(self._left_beside_lasting).take(fewest)
        return not self._fitting_beside_lasting[request]

    def find_blockage(self, request: ResourceRequest) -> Blockage | None:
        """Returns a `Blockage` if only the endpoints keep `request` from fitting, and otherwise None. Nodes of unknown
        types do not count, since they may never come."""
        if self._fits_known_nodes(request) or _count_workers(request, self.nodes) < request.workers:
            return None
        return Blockage(request, self._holders)

    def choose_cores(self, request: ResourceRequest) -> int:
        """Returns the cores per worker for a job that does not set them; 1 if the job cannot fit at all."""
        if not self.can_fit(request):
            return 1
        if request not in self._shares:
            self._shares[request] = self.share_cores(request, count_cores(request, self.nodes))
        return self._shares[request]

    def share_cores(self, request: ResourceRequest, max_cores: int) -> int:
        """Returns the cores per worker that fit beside the endpoints, for a job that does not set them. `max_cores` is
        what each worker would get on a cluster without endpoints."""
        if self._left_beside_spares == self.nodes:
            return max_cores

        num_fitting = _count_workers(replace(request, cpus=1), self.left)
        if num_fitting < request.workers:  # fewer cores would not help
            return max_cores

        # A gateway takes a core, so the last GPU of its node would lack a full share of cores. All shares therefore
        # shrink a little.
        if request.gpus:
            shares = [count_cores(request, [node]) for node in self.left if request.count_workers(node)]
            max_cores = min([max_cores, *(share for share in shares if 2 * share >= max_cores)])

        # Prefer more workers to more cores per worker.
        num_workers = min(num_fitting, max(request.workers, request.max_workers))
        cores = _find_most_cores(request, num_workers, self.left, max_cores)

        # Without room for a spare replica, an endpoint's requests wait during an update. A job that did not ask for the
        # cores leaves that room, unless it would lose more than half of them.
        cores_beside_spares = _find_most_cores(request, num_workers, self._left_beside_spares, max_cores)
        return cores_beside_spares if 2 * cores_beside_spares >= cores else cores


def _subtract(nodes: Sequence[NodeSpec], replicas: Iterable[Replica]) -> tuple[NodeSpec, ...]:
    """Returns `nodes` without the resources that `replicas` hold. A replica that fits on no node holds nothing."""
    free = FreeResources(nodes)

    # Ray Serve spreads replicas where the simulation would pack them, so a running replica counts on its actual node.
    unplaced = []
    for replica in replicas:
        pinned = replace(replica.request, label_selector={NODE_ID_LABEL: replica.node_id or ""})
        if replica.node_id is None or not free.take(pinned):
            unplaced.append(replica.request)

    for request in sorted(unplaced, key=lambda request: request.size, reverse=True):
        free.take(request)
    return tuple(free.left)


def _count_workers(request: ResourceRequest, nodes: Sequence[NodeSpec]) -> int:
    return sum(request.count_workers(node) for node in nodes)


def _find_most_cores(request: ResourceRequest, num_workers: int, nodes: Sequence[NodeSpec], max_cores: int) -> int:
    """Returns the most cores per worker, up to `max_cores`, with which `num_workers` fit on `nodes`; else 0."""

    def is_too_many(cores: int) -> bool:
        return _count_workers(replace(request, cpus=cores), nodes) < num_workers

    return bisect_left(range(1, max_cores + 1), True, key=is_too_many)
