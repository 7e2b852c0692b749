"""The FIFO job queue: a job starts once it fits beside all unfinished jobs submitted before it.

The decision needs only the list of jobs and nodes, so no state is stored and a dead job drops out by itself.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from typing import Any, Literal

PREFIX = "lmray."
SHARED = "shared"
WAIT_PREFIX, DEQUEUED_MESSAGE, PLACED_MESSAGE = "waits for ", "its turn has come", "its resources are available"
"""Log lines of a waiting job, of one that leaves the queue, and of one that has its nodes."""
_COUNTS = ("workers", "most", "cpus", "gpus", "parts")
MAX_ADDED_NODES = 256
"""Cap on an autoscaler's nodes of one type; KubeRay's own limit may be two billion."""
Placement = Literal["auto", "shared", "reserved"]
"""Whether a job that an endpoint submits shares the machine with its replicas; see `shares_machine`."""
SHARED_VARIABLE = "LMRAY_SHARED_MACHINE"
"""Set in such a job: it waits for other jobs but not for endpoints, and its driver is its worker."""


@dataclass(frozen=True)
class ResourceRequest:
    """A job's resource request. `cpus`, `gpus` and `memory_bytes` are per worker."""

    workers: int = 0
    """Minimum number of workers."""
    most: int = 0
    """Maximum number of workers."""
    cpus: int | None = 0
    """None: an equal share of the smallest node's cores."""
    gpus: float = 0
    parts: int = 0
    """For an endpoint: the replicas that share a node's cores if `cpus` is None."""
    memory_bytes: int = 0
    accelerator_type: str | None = None
    label_selector: Mapping[str, str] = field(default_factory=dict, hash=False)

    @property
    def size(self) -> tuple[float, float]:
        """Total GPUs and cores, as a sort key."""
        return self.workers * self.gpus, self.workers * (math.inf if self.cpus is None else self.cpus)

    def to_metadata(self) -> dict[str, str]:
        counts = {name: getattr(self, name) for name in _COUNTS}
        metadata = {PREFIX + name: SHARED if value is None else str(value) for name, value in counts.items()}
        hardware = [self.memory_bytes, self.accelerator_type, dict(self.label_selector)]
        return metadata | ({PREFIX + "hardware": json.dumps(hardware)} if any(hardware) else {})

    def selects(self, node: Any) -> bool:
        """Whether a node has the accelerator type and the labels that a worker needs."""
        if self.accelerator_type not in (None, node.accelerator_type):
            return False
        return all(_matches_selector(node.labels.get(key), condition) for key, condition in self.label_selector.items())

    def count_workers(self, node: NodeSpec) -> int:
        """Number of workers that fit on a node; one core each if `cpus` is None."""
        sizes = ((node.cpus, self.cpus or 1), (node.gpus, self.gpus), (node.memory_bytes, self.memory_bytes))
        return min(int(available / needed + 1e-6) for available, needed in sizes if needed) if self.selects(node) else 0

    def describe(self, cpus: float | None = 1) -> str:
        """The minimum workers in words. `cpus`: their resolved share of cores; None if it is unknown."""
        size = _describe_size(self.cpus or cpus, self.gpus, self.accelerator_type)
        size += f" and {self.memory_bytes / 2**30:g} GiB" if self.memory_bytes else ""
        labels = ", ".join(f"{key}={condition}" for key, condition in self.label_selector.items())
        where = f" on nodes with {labels}" if labels else ""
        return f"{_format_count(self.workers, 'worker')} with {size} each{where}"


def _matches_selector(value: str | None, condition: str) -> bool:
    """Ray's label selector syntax: `a`, `!a`, `in(a,b)`, `!in(a,b)`. A node without the label meets negations."""
    body = condition.removeprefix("!")
    values = [item.strip() for item in body[3:-1].split(",")] if body.startswith("in(") else [body]
    return (value in values) == (body == condition)


def parse_request(metadata: Mapping[str, str] | None) -> ResourceRequest | None:
    """Inverse of `to_metadata`; None if the metadata is missing or malformed."""
    texts = {name: (metadata or {}).get(PREFIX + name, "") for name in _COUNTS}
    share = texts["gpus"].removeprefix("0.")  # a fractional GPU
    rest = [text for name, text in texts.items() if name != "gpus" and (name, text) != ("cpus", SHARED)]
    if not all(text.isdecimal() for text in (share, *rest)):
        return None
    counts: Any = {
        key: None if text == SHARED else float(text) if "." in text else int(text) for key, text in texts.items()
    }
    try:
        memory, accelerator, selector = json.loads((metadata or {}).get(PREFIX + "hardware", "[0, null, {}]"))
        labels = {key: str(condition) for key, condition in dict(selector).items()}
        return ResourceRequest(**counts, memory_bytes=int(memory), accelerator_type=accelerator, label_selector=labels)
    except (TypeError, ValueError):
        return None


def to_request(resources: Any) -> ResourceRequest:
    counts = (resources.workers.min + resources.rollout_workers, resources.workers.max + resources.rollout_workers)
    hardware = {name: getattr(resources, name) for name in ("memory_bytes", "accelerator_type", "label_selector")}
    return ResourceRequest(*counts, resources.cpus_per_worker, resources.gpus_per_worker, **hardware)


@dataclass(frozen=True)
class NodeSpec:
    """A node's total resources, used or not."""

    cpus: float
    gpus: float = 0.0
    memory_bytes: float = 0.0
    accelerator_type: str | None = None
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)

    def is_of_type(self, node_type: NodeSpec) -> bool:
        """Whether this node may be of the autoscaler's `node_type`, which declares less than a running node reports."""
        same_size = (self.cpus, self.gpus) == (node_type.cpus, node_type.gpus)
        same_accelerator = node_type.accelerator_type in (None, self.accelerator_type)
        return same_size and same_accelerator and node_type.labels.items() <= self.labels.items()


@dataclass(frozen=True)
class Cluster:
    """The current nodes, and those that an autoscaler may add."""

    nodes: tuple[NodeSpec, ...]
    node_types: tuple[tuple[NodeSpec, int], ...] = ()
    """The autoscaler's node types with their maximum counts."""
    is_autoscaled: bool = False
    """Whether an autoscaler may add nodes, of known types or not."""

    def list_possible_nodes(self) -> tuple[NodeSpec, ...]:
        nodes = list(self.nodes)
        for node_type, max_count in self.node_types:
            nodes += [node_type] * (min(max_count, MAX_ADDED_NODES) - sum(n.is_of_type(node_type) for n in self.nodes))
        return tuple(nodes)

    @property
    def has_unknown_node_types(self) -> bool:
        return self.is_autoscaled and not self.node_types


@dataclass(frozen=True)
class WaitReason:
    """A job's reason to wait: the resource that it lacks, and the number of waiting jobs ahead of it."""

    lacking: str
    num_ahead: int

    def __str__(self) -> str:
        position = f"{self.num_ahead} ahead in the queue" if self.num_ahead else "next in line"
        return f"{WAIT_PREFIX}{self.lacking}; {position}"


def find_wait_reason(
    request: ResourceRequest, ahead: Sequence[ResourceRequest | None], cluster: Cluster
) -> WaitReason | None:
    """None if the job may start. `ahead`: the requests of earlier unfinished jobs, oldest first; None if unpublished.
    With unknown node types the first job that does not fit starts anyway: only its request makes the autoscaler act."""
    free = _FreeResources(cluster.list_possible_nodes())
    waiting = 0
    for other in ahead:
        waiting += other is None or not free.take(other)
    if not waiting and (free.take(request) or cluster.has_unknown_node_types):
        return None
    return WaitReason(_describe_shortage(request, free), waiting)


def shares_machine(placement: Placement, request: ResourceRequest, cluster: Cluster) -> bool:
    """Whether a job runs beside the replicas without a reservation. By default it does where they may hold all that it
    could reserve, for good: on a single machine, unless that has GPUs to share out."""
    nodes = cluster.list_possible_nodes()
    if placement != "auto" or len(nodes) != 1:
        return placement == "shared"
    return request.most == 1 and request.count_workers(nodes[0]) > 0 and (not request.gpus or nodes[0].gpus <= 1)


def explain_misfit(request: ResourceRequest, cluster: Cluster) -> str | None:
    """The reason why `request` can never fit; None if it can."""
    nodes = cluster.list_possible_nodes()
    if cluster.has_unknown_node_types or _FreeResources(nodes).take(request):
        return None
    return f"{request.describe(count_cores(request, nodes))} can never run on this cluster"


def describe_capacity(cluster: Cluster) -> str:
    nodes = cluster.list_possible_nodes()
    if not any(node.cpus for node in nodes):
        return "no node with a core"
    sizes = [(node.gpus, node.cpus, node.accelerator_type or "") for node in nodes if node.cpus]
    largest = sorted(set(sizes), reverse=True)[:3]
    shown = [f"{sizes.count(node)} with {_describe_size(node[1], node[0], node[2])}" for node in largest]
    text = f"{len(nodes)} node(s), the largest: {', '.join(shown)}"
    return f"{text}, including those that the autoscaler may add" if cluster.node_types else text


class _FreeResources:
    """The nodes' remaining resources as jobs are placed."""

    def __init__(self, machines: Sequence[NodeSpec]):
        self.machines = machines
        self._left = list(machines)

    def take(self, request: ResourceRequest) -> bool:
        """Places as many workers as fit, up to the maximum, provided that the minimum fits."""
        cpus = count_cores(request, self.machines)
        left = list(self._left)
        count = 0
        selected = [index for index, machine in enumerate(left) if request.selects(machine)]

        def fits(node: NodeSpec) -> bool:
            return node.gpus >= request.gpus and node.cpus >= cpus and node.memory_bytes >= request.memory_bytes

        while count < max(request.workers, request.most) and (able := [i for i in selected if fits(left[i])]):
            # Best fit: keeps GPUs for jobs that need them, and large nodes for large workers.
            index = min(able, key=lambda index: (left[index].gpus, left[index].cpus))
            node = left[index]
            memory_bytes = node.memory_bytes - request.memory_bytes
            left[index] = replace(node, cpus=node.cpus - cpus, gpus=node.gpus - request.gpus, memory_bytes=memory_bytes)
            count += 1
        if count >= request.workers:
            self._left = left
        return count >= request.workers


def count_cores(request: ResourceRequest, machines: Sequence[NodeSpec]) -> int:
    """Cores per worker; by default shared out as `lmray.resources.capacity` does."""
    if request.cpus is not None:
        return request.cpus
    able = [machine for machine in machines if request.count_workers(machine)]
    if request.parts:  # replicas, plus one during a rolling update: cores in proportion to GPUs
        shares = [m.cpus // (m.gpus // request.gpus if request.gpus else request.parts) for m in able]
    else:
        even = -(-request.most // max(1, len(able)))
        shares = [m.cpus // (min(request.most, int(m.gpus // request.gpus)) if request.gpus else even) for m in able]
    return max(1, int(min(shares, default=1)))


def _describe_shortage(request: ResourceRequest, free: _FreeResources) -> str:
    cpus = count_cores(request, free.machines)
    fewest = replace(request, cpus=0, most=request.workers)
    if request.gpus and not copy(free).take(replace(fewest, memory_bytes=0)):
        return _format_count(request.workers * request.gpus, f"{request.accelerator_type or ''} GPU".lstrip())
    if request.memory_bytes and not free.take(fewest):
        return f"{request.workers * request.memory_bytes / 2**30:g} GiB of memory"
    return _format_count(request.workers * cpus, "CPU")


def _describe_size(cpus: float | None, gpus: float, accelerator_type: str | None) -> str:
    gpu = f"{accelerator_type} GPU" if accelerator_type else "GPU"
    cores = "an even share of the CPUs" if cpus is None else _format_count(cpus, "CPU")
    return cores + (f" and {_format_count(gpus, gpu)}" if gpus else "")


def _format_count(number: float, word: str) -> str:
    return f"{number:g} {word}" + "s" * (number != 1)
