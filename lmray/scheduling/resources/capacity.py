"""Checks without torch whether workers fit on nodes, before a cluster is asked for what it can never offer."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, TypeVar

from lmray.errors import CapacityError
from lmray.scheduling.resources.spec import Resources, Workers


class NodeCapacity(Protocol):
    """Total resources of a machine or cluster node, whether in use or not."""

    @property
    def cpus(self) -> float: ...

    @property
    def gpus(self) -> float: ...

    @property
    def memory_bytes(self) -> float: ...


P = TypeVar("P", bound=NodeCapacity)


def distribute_workers(nodes: Sequence[P], *, workers: int, gpus: float) -> list[tuple[P, int]]:
    """Returns the nodes that can run a worker with `gpus` GPUs, each with the number of workers it may get.

    A node gets as many GPU workers as its GPUs allow, while CPU workers are split evenly. If no node can run a worker,
    all nodes are returned.
    """
    eligible = [node for node in nodes if node.cpus and node.gpus >= gpus]  # a head node may offer no CPUs
    even = -(-workers // max(1, len(eligible)))
    counts = [(node, min(workers, int(node.gpus // gpus)) if gpus else even) for node in eligible]
    return counts or [(node, workers) for node in nodes]


def find_eligible_nodes(nodes: Sequence[P], resources: Resources) -> list[P]:
    """The nodes that can run a worker of `resources`; all nodes if none can."""
    large = [node for node in nodes if node.cpus >= (resources.cpus_per_worker or 1)] or nodes
    placements = distribute_workers(large, workers=resources.workers.max, gpus=resources.num_gpus)
    return [node for node, _ in placements]


def choose_cpus_per_worker(nodes: Sequence[NodeCapacity], *, workers: int, gpus: float) -> int:
    """Returns the CPU cores per worker, which are the same on all nodes: what the most crowded node can give. A GPU
    worker gets cores in proportion to its GPUs, which leaves cores for the jobs on the other GPUs."""
    shares = []
    for node, count in distribute_workers(nodes, workers=workers, gpus=gpus):
        fraction = gpus / node.gpus if 0 < gpus <= node.gpus else 1 / count
        shares.append(int(round(node.cpus * fraction, 6)))  # 49 * (1 / 49) is just below 1
    return max(1, min(shares, default=1))


def count_fitting_workers(nodes: Sequence[NodeCapacity], *, cpus: float, gpus: float, memory_bytes: float = 0) -> int:
    """Number of workers of this size that fit; a worker cannot span nodes."""
    return sum(_count_fitting(node, cpus, gpus, memory_bytes) for node in nodes)


def check_worker_capacity(
    nodes: Sequence[NodeCapacity], *, workers: Workers, cpus: int | None, gpus: float, memory_bytes: int = 0
) -> None:
    """Raises CapacityError if even the minimum number of `workers` can never run at the same time."""
    cores = sum(node.cpus for node in nodes)
    all_gpus = sum(node.gpus for node in nodes)
    available = f"{cores:g} cores and {all_gpus:g} GPUs on {len(nodes)} machine(s)"
    if gpus and not all_gpus:
        hint = "set `resources.gpus_per_worker=0` to use CPUs; `lmray check` and `lmray submit` take a GPU cluster's"
        hint += " `--address http://HOST:8265`"
        found = f"{gpus} GPU(s) per worker, but no GPU is available"
        raise CapacityError("resources.gpus_per_worker", found, allowed=available, hint=hint)
    capacity = count_fitting_workers(nodes, cpus=cpus or 1, gpus=gpus)
    if capacity < workers.min:
        least, field = ("at least ", "resources.workers.min") if workers.elastic else ("", "resources.workers")
        wanted = f"{least}{workers.min} worker(s) with {cpus or 1} core(s) and {gpus} GPU(s) each"
        smaller = "lower `resources.cpus_per_worker`" + (" or `gpus_per_worker`" if gpus else "")
        hint = f"lower `{field}` to {capacity}" if capacity else smaller
        found = f"{wanted} do not fit; there is capacity for {capacity}"
        raise CapacityError("resources", found, allowed=available, hint=hint)
    capacity = count_fitting_workers(nodes, cpus=cpus or 1, gpus=gpus, memory_bytes=memory_bytes)
    if capacity < workers.min:
        wanted = f"{workers.min} worker(s) with {memory_bytes / 2**30:g} GiB each"
        found = f"{wanted} do not fit; there is capacity for {capacity}"
        allowed = f"{max(node.memory_bytes for node in nodes) / 2**30:.1f} GiB on the largest machine"
        raise CapacityError("resources.memory_per_worker_gib", found, allowed=allowed, hint="lower it, or add machines")


def _count_fitting(node: NodeCapacity, cpus: float, gpus: float, memory_bytes: float) -> int:
    sizes = ((node.cpus, cpus), (node.gpus, gpus), (node.memory_bytes, memory_bytes))
    return int(min((offered // wanted for offered, wanted in sizes if wanted > 0), default=0))
