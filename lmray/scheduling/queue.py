"""The job queue's model of a cluster: resource requests, nodes, and the simulated placement of requests on nodes.

`lmray.scheduling.allocation` uses this model to decide whose turn it is.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Protocol

PREFIX = "lmray."
"""The start of lmray's keys in the metadata of a Ray submission."""
SHARED = "shared"
"""How a submission's metadata, which holds only strings, spells `cpus=None`: the workers share out a node's cores. This
has nothing to do with the `Placement` of that name."""
_METADATA_KEYS = {"workers": "workers", "max_workers": "most", "cpus": "cpus", "gpus": "gpus", "parts": "parts"}
"""The fields of a request that have a metadata key of their own, with that key. The others share the key `hardware`.
Job records store the keys, so a key stays when its field is renamed."""
PRIORITY_KEY = PREFIX + "priority"
HAD_TURN_KEY = PREFIX + "had_turn"
"""Marks a submission that resumes a job which had left the queue when it was lost."""
OPTIONAL_GPU_KEY = PREFIX + "optional_gpu"
"""Marks a request with `is_gpu_optional`."""
PREEMPTIBLE_KEY = PREFIX + "preemptible"
"""Marks a request with `is_preemptible`."""
ELASTIC_KEY = PREFIX + "elastic"
"""Marks a request with `is_elastic`."""

WAIT_PREFIX = "waits for "
"""The start of a waiting job's log line."""
DEQUEUED_MESSAGE = "its turn has come"
"""The log line of a job that leaves the queue."""
PLACED_MESSAGE = "its resources are available"
"""The log line of a job whose workers Ray has placed."""

_EPSILON = 1e-6
"""Makes up for rounding with fractional GPUs: 0.3 / 0.1 is 2.9999999999999996."""
MAX_ADDED_NODES = 256
"""Cap on an autoscaler's nodes of one type; KubeRay's own limit may be two billion."""
Placement = Literal["auto", "shared", "reserved"]
"""Whether a job that an endpoint submits shares the machine with its replicas; see `shares_machine`."""
SHARED_VARIABLE = "LMRAY_SHARED_MACHINE"
"""The environment variable that is set in a job that shares the machine. Such a job waits for other jobs but not for
endpoints, and runs in its driver, without Ray workers."""


class LabeledNode(Protocol):
    """A node as a request selects it, whatever its size."""

    @property
    def accelerator_types(self) -> Collection[str]: ...

    @property
    def labels(self) -> Mapping[str, str]: ...


@dataclass(frozen=True)
class ResourceRequest:
    """A job's resource request. `cpus`, `gpus` and `memory_bytes` are per worker."""

    workers: int = 0
    """Minimum number of workers."""
    max_workers: int = 0
    """Maximum number of workers."""
    cpus: int | None = 0
    """Cores per worker. None stands for an equal share of a node's cores; see `count_cores`. 0 asks for none."""
    gpus: float = 0
    parts: int = 0
    """The number of an endpoint's replicas, among which a node's cores are divided if `cpus` is None. It is 0 for every
    other job, so it also marks an endpoint. Job records store it under this name."""
    memory_bytes: int = 0
    accelerator_type: str | None = None
    label_selector: Mapping[str, str] = field(default_factory=dict, hash=False)
    priority: int = 0
    """Among waiting jobs, the job with the higher priority starts first."""
    is_gpu_optional: bool = False
    """Whether the workers go without their `gpus` on a cluster that has none, as with `gpus_per_worker: auto`."""
    is_preemptible: bool = False
    """Whether the job saves and waits again when an endpoint, or a job that it has passed, needs its resources."""
    is_elastic: bool = False
    """Whether the job gives the workers above its minimum back to an endpoint. A sweep with a fixed number of trials
    also has a maximum above its minimum, and gives nothing back."""

    @property
    def size(self) -> tuple[float, float]:
        """Total GPUs and cores, as a sort key."""
        cpus = math.inf if self.cpus is None else self.cpus  # a share may be a whole node
        return self.workers * self.gpus, self.workers * cpus

    def to_metadata(self) -> dict[str, str]:
        """The request as the metadata of a Ray submission, where the other jobs in the queue read it."""
        metadata = {}
        for name, key in _METADATA_KEYS.items():
            value = getattr(self, name)
            metadata[PREFIX + key] = SHARED if value is None else str(value)
        metadata[PRIORITY_KEY] = str(self.priority)
        if self.is_gpu_optional:
            metadata[OPTIONAL_GPU_KEY] = "true"
        if self.is_preemptible:
            metadata[PREEMPTIBLE_KEY] = "true"
        if self.is_elastic:
            metadata[ELASTIC_KEY] = "true"

        hardware = [self.memory_bytes, self.accelerator_type, dict(self.label_selector)]
        if any(hardware):
            metadata[PREFIX + "hardware"] = json.dumps(hardware)
        return metadata

    def resolve_gpus(self, cluster: Cluster) -> ResourceRequest:
        """Returns this request with its optional GPU kept if `cluster` has such a GPU, and dropped otherwise.

        A busy GPU counts, and so does a GPU that the autoscaler can add: a job waits for the GPU rather than run a
        hundred times slower.
        """
        if not self.is_gpu_optional:
            return self

        nodes = [node for node in cluster.list_possible_nodes() if node.cpus and self.selects(node)]
        # Without a matching node, nothing is known yet, so keep the GPU. A GPU that never comes causes an error, while
        # a slow run on CPUs would go unnoticed.
        takes_gpu = not nodes or any(node.gpus >= self.gpus for node in nodes)
        return replace(self, gpus=self.gpus if takes_gpu else 0, is_gpu_optional=False)

    def selects(self, node: LabeledNode) -> bool:
        """Whether `node` has the accelerator type and the labels that a worker needs."""
        if self.accelerator_type is not None and self.accelerator_type not in node.accelerator_types:
            return False
        return all(_matches_selector(node.labels.get(key), condition) for key, condition in self.label_selector.items())

    def count_workers(self, node: NodeSpec) -> int:
        """Number of workers that fit on a node; one core each if `cpus` is None."""
        if not self.selects(node):
            return 0

        limits = [node.cpus / (self.cpus or 1)]
        if self.gpus:
            limits.append(node.gpus / self.gpus)
        if self.memory_bytes:
            limits.append(node.memory_bytes / self.memory_bytes)
        return int(min(limits) + _EPSILON)

    def describe(self, cpus: float | None = 1) -> str:
        """The minimum request in words, such as `2 workers with 4 CPUs and 1 GPU each`. `cpus` is a worker's share of
        cores if the request names none; None if that is unknown."""
        size = describe_size(self.cpus or cpus, self.gpus, self.accelerator_type)
        if self.memory_bytes:
            size += f" and {self.memory_bytes / 2**30:g} GiB"

        text = f"{format_count(self.workers, 'worker')} with {size} each"
        if self.label_selector:
            labels = ", ".join(f"{key}={condition}" for key, condition in self.label_selector.items())
            text += f" on nodes with {labels}"
        return text


def _matches_selector(value: str | None, condition: str) -> bool:
    """Whether a label's `value` meets a condition in Ray's selector syntax: `a`, `!a`, `in(a,b)` or `!in(a,b)`. A node
    without the label, whose value is None, meets only the negations."""
    is_negated = condition.startswith("!")
    body = condition.removeprefix("!")
    if body.startswith("in("):
        listed = [item.strip() for item in body[len("in(") : -1].split(",")]
    else:
        listed = [body]
    return value not in listed if is_negated else value in listed


def parse_request(metadata: Mapping[str, str] | None) -> ResourceRequest | None:
    """The request that `to_metadata` wrote into `metadata`; None if it is missing or malformed."""
    metadata = metadata or {}
    counts: dict[str, Any] = {}
    for name, key in _METADATA_KEYS.items():
        text = metadata.get(PREFIX + key, "")
        if text.isdecimal():
            counts[name] = int(text)
        elif name == "cpus" and text == SHARED:
            counts[name] = None
        elif name == "gpus" and text.removeprefix("0.").isdecimal():  # Ray reserves fractions only below one GPU
            counts[name] = float(text)
        else:
            return None

    try:
        memory, accelerator, selector = json.loads(metadata.get(PREFIX + "hardware", "[0, null, {}]"))
        labels = {key: str(condition) for key, condition in dict(selector).items()}
        return ResourceRequest(
            **counts,
            memory_bytes=int(memory),
            accelerator_type=accelerator,
            label_selector=labels,
            priority=int(metadata.get(PRIORITY_KEY, "0")),
            is_gpu_optional=OPTIONAL_GPU_KEY in metadata,
            is_preemptible=PREEMPTIBLE_KEY in metadata,
            is_elastic=ELASTIC_KEY in metadata,
        )
    except (TypeError, ValueError):
        return None


def to_request(resources: Any) -> ResourceRequest:
    """Returns the request for a job's `resources` section.

    A rollout worker counts as the number of training workers that would take the same resources. The section is a
    `lmray.scheduling.resources.spec.Resources`, which this module does not import: a waiting job loads no pydantic.
    """
    return ResourceRequest(
        workers=resources.workers.min + resources.rollout_slots,
        max_workers=resources.workers.max + resources.rollout_slots,
        cpus=resources.cpus_per_worker,
        gpus=resources.num_gpus,
        memory_bytes=resources.memory_bytes,
        accelerator_type=resources.accelerator_type,
        label_selector=resources.label_selector,
        is_gpu_optional=resources.is_gpu_optional and resources.num_gpus > 0,
    )


def to_rollout_request(resources: Any) -> ResourceRequest:
    """The request of the rollout workers alone, at their own size."""
    request = to_request(resources)
    size = resources.gpus_per_rollout_worker or 1
    return replace(
        request,
        workers=resources.rollout_workers,
        max_workers=resources.rollout_workers,
        cpus=request.cpus and request.cpus * size,
        gpus=request.gpus * size,
        memory_bytes=request.memory_bytes * size,
    )


@dataclass(frozen=True)
class NodeSpec:
    """A node's total resources, used or not."""

    cpus: float
    gpus: float = 0.0
    memory_bytes: float = 0.0
    accelerator_type: str | None = None
    """The most specific of the node's `accelerator_types`. Messages name the node's GPUs by this type."""
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)
    accelerator_types: frozenset[str] = frozenset()
    """All types by which a job can ask for its GPUs. Ray adds the `A100` that it detects to a declared `A100-80G`."""
    is_head: bool = False

    def __post_init__(self) -> None:
        if self.accelerator_type is not None:
            object.__setattr__(self, "accelerator_types", self.accelerator_types | {self.accelerator_type})

    def is_of_type(self, node_type: NodeSpec) -> bool:
        """Whether this node may be of the autoscaler's `node_type`, which declares less than a running node reports."""
        same_size = (self.cpus, self.gpus) == (node_type.cpus, node_type.gpus)
        same_accelerator = node_type.accelerator_types <= self.accelerator_types
        has_its_labels = node_type.labels.items() <= self.labels.items()
        return same_size and same_accelerator and has_its_labels


@dataclass(frozen=True)
class Cluster:
    """The current nodes, and the nodes that an autoscaler may add."""

    nodes: tuple[NodeSpec, ...]
    node_types: tuple[tuple[NodeSpec, int], ...] = ()
    """The autoscaler's node types with their maximum counts."""
    is_autoscaled: bool = False
    """Whether an autoscaler may add nodes, of known types or not."""
    max_nodes: int | None = None
    """How many nodes there can be, with the head, if the autoscaler has a fixed list of machines."""

    def list_possible_nodes(self) -> tuple[NodeSpec, ...]:
        """The nodes that the cluster would have if the autoscaler added all that it may."""
        nodes = list(self.nodes)
        for node_type, max_count in self.node_types:
            num_running = sum(node.is_of_type(node_type) for node in self.nodes)
            num_addable = min(max_count, MAX_ADDED_NODES) - num_running
            nodes += [node_type] * num_addable
        return tuple(nodes)

    @property
    def has_one_node(self) -> bool:
        """Whether the cluster is a single machine without an autoscaler."""
        return len(self.nodes) == 1 and not self.is_autoscaled

    @property
    def has_unknown_node_types(self) -> bool:
        """Whether an autoscaler may add nodes whose sizes are not known, so that any request might fit."""
        is_complete = self.max_nodes is not None and len(self.nodes) >= self.max_nodes
        return self.is_autoscaled and not self.node_types and not is_complete


@dataclass(frozen=True)
class WaitReason:
    """A job's reason to wait: the resource that it lacks, and the number of waiting jobs ahead of it."""

    lacking: str
    num_ahead: int
    holders: str = field(default="", compare=False)
    """Who has the cluster's GPUs, if the job needs any."""

    def __str__(self) -> str:
        position = f"{self.num_ahead} ahead in the queue" if self.num_ahead else "next in line"
        holders = f", held by {self.holders}" if self.holders else ""
        return f"{WAIT_PREFIX}{self.lacking}{holders}; {position}"


def find_wait_reason(
    request: ResourceRequest, ahead: Sequence[ResourceRequest | None], cluster: Cluster
) -> WaitReason | None:
    """Returns why `request` must wait in a first-in, first-out queue, or None if it may start.

    An endpoint uses this rule to find which of its models' replicas fit together.

    Args:
        request: The request of the waiting job.
        ahead: The requests of the earlier jobs, oldest first, with None for a request that is not published yet.
        cluster: The nodes on which the jobs run.
    """
    # Replay the queue on an empty cluster: an earlier job that fits counts as running, and any other job as waiting. A
    # job that fits but stands behind a waiting job is counted as running too. That can only make the reported position
    # too low, since a single waiting job is enough to hold `request` back.
    free = FreeResources(cluster.list_possible_nodes())
    num_waiting = 0
    for earlier in ahead:
        if earlier is None or not free.take(earlier):
            num_waiting += 1

    # No job overtakes a waiting job, even if it fits: small jobs would starve a large job.
    if num_waiting == 0:
        if free.take(request):
            return None
        if cluster.has_unknown_node_types:  # it starts anyway, since only its request makes the autoscaler act
            return None
    return WaitReason(describe_shortage(request, free), num_waiting)


def shares_machine(placement: Placement, request: ResourceRequest, cluster: Cluster) -> bool:
    """Whether a job that an endpoint submits runs beside the endpoint's replicas, without reserving resources."""
    nodes = cluster.list_possible_nodes()
    if placement != "auto":
        return placement == "shared"
    if len(nodes) != 1:
        return False

    # On a single machine, the replicas may hold all that the job could reserve, and the job would wait forever. If the
    # machine has several GPUs, a GPU job still reserves its resources. So does a job with several workers, which need
    # Ray.
    (node,) = nodes
    request = request.resolve_gpus(cluster)
    is_one_fitting_worker = request.max_workers == 1 and request.count_workers(node) > 0
    return is_one_fitting_worker and (not request.gpus or node.gpus <= 1)


def explain_misfit(request: ResourceRequest, cluster: Cluster) -> str | None:
    """The reason why `request` can never fit; None if it can."""
    request = request.resolve_gpus(cluster)
    nodes = cluster.list_possible_nodes()
    if cluster.has_unknown_node_types or FreeResources(nodes).take(request):
        return None
    return f"{request.describe(count_cores(request, nodes))} can never run on this cluster"


def describe_capacity(cluster: Cluster) -> str:
    """The number of possible nodes and their three largest sizes, for an error message."""
    nodes = cluster.list_possible_nodes()
    sizes = [(node.gpus, node.cpus, node.accelerator_type or "") for node in nodes if node.cpus]
    if not sizes:
        return "no node with a core"

    shown = []
    for size in sorted(set(sizes), reverse=True)[:3]:
        gpus, cpus, accelerator_type = size
        shown.append(f"{sizes.count(size)} with {describe_size(cpus, gpus, accelerator_type)}")

    text = f"{len(nodes)} node(s), the largest: {', '.join(shown)}"
    if cluster.node_types:
        text += ", including those that the autoscaler may add"
    return text


class FreeResources:
    """The nodes' remaining resources as jobs are placed. This is a simulation: nothing is reserved on Ray."""

    def __init__(self, nodes: Sequence[NodeSpec]):
        self.nodes = nodes
        """The nodes with their total resources."""
        self.left = list(nodes)
        """Each node's resources that have not been taken."""

    def take(self, request: ResourceRequest) -> bool:
        """Places as many workers as fit, up to the maximum. Returns False, and takes nothing, if the minimum does not
        fit."""
        cpus = count_cores(request, self.nodes)
        free = list(self.left)
        selected = [index for index, node in enumerate(free) if request.selects(node)]

        def fits(node: NodeSpec) -> bool:
            has_gpus = node.gpus + _EPSILON >= request.gpus
            has_cpus = node.cpus + _EPSILON >= cpus
            return has_gpus and has_cpus and node.memory_bytes >= request.memory_bytes

        num_placed = 0
        # `max_workers` is 0 in a request that names no maximum.
        while num_placed < max(request.workers, request.max_workers):
            candidates = [index for index in selected if fits(free[index])]
            if not candidates:
                break
            # Best fit: keeps GPUs for jobs that need them, and large nodes for large workers.
            best = min(candidates, key=lambda index: (free[index].gpus, free[index].cpus))
            node = free[best]
            free[best] = replace(
                node,
                cpus=node.cpus - cpus,
                gpus=node.gpus - request.gpus,
                memory_bytes=node.memory_bytes - request.memory_bytes,
            )
            num_placed += 1

        if num_placed < request.workers:
            return False
        self.left = free
        return True

    def set_aside(self, request: ResourceRequest) -> None:
        """Takes the resources of one worker, or as much of them as is free.

        If the worker does not fit yet, this takes from the node with the most free resources, so that small jobs cannot
        keep that node full. It takes nothing if no node is large enough.
        """
        if self.take(request):
            return
        candidates = [index for index, node in enumerate(self.nodes) if request.count_workers(node)]
        if not candidates:
            return

        best = max(candidates, key=lambda index: (min(self.left[index].gpus, request.gpus), self.left[index].cpus))
        node = self.left[best]
        self.left = list(self.left)
        self.left[best] = replace(
            node,
            cpus=max(0, node.cpus - (request.cpus or 0)),
            gpus=max(0, node.gpus - request.gpus),
            memory_bytes=max(0, node.memory_bytes - request.memory_bytes),
        )


def count_cores(request: ResourceRequest, machines: Sequence[NodeSpec]) -> int:
    """Returns the cores per worker: `request.cpus`, or else a worker's smallest share of a usable node, at least 1.

    A GPU worker's share is in proportion to its GPUs, and CPU workers split a node evenly. The same rule is in
    `lmray.scheduling.resources.capacity`.
    """
    if request.cpus is not None:
        return request.cpus

    # All workers have one size, so the node with the smallest share decides.
    usable = [machine for machine in machines if request.count_workers(machine)]
    shares = [_count_share(request, machine, len(usable)) for machine in usable]
    return max(1, int(min(shares, default=1)))


def _count_share(request: ResourceRequest, node: NodeSpec, num_nodes: int) -> float:
    """A worker's share of the cores of `node`, which is one of `num_nodes` usable nodes."""
    # Each free GPU keeps its cores, for another job or for the extra replica of a rolling update.
    if request.gpus:
        return node.cpus * request.gpus / node.gpus + _EPSILON

    is_endpoint = bool(request.parts)
    if is_endpoint:
        return node.cpus / request.parts
    return node.cpus / math.ceil(request.max_workers / num_nodes)


def describe_shortage(request: ResourceRequest, free: FreeResources) -> str:
    """What the job waits for, such as `2 GPUs`: GPUs if they alone do not fit, else memory, else cores."""
    cpus = count_cores(request, free.nodes)
    without_cpus = replace(request, cpus=0, max_workers=request.workers)
    gpus_only = replace(without_cpus, memory_bytes=0)

    # `take` uses up what fits, so each test is made on a copy. A shallow copy will do: `take` replaces its list.
    if request.gpus and not copy(free).take(gpus_only):
        return format_count(request.workers * request.gpus, f"{request.accelerator_type or ''} GPU".lstrip())
    if request.memory_bytes and not copy(free).take(without_cpus):
        return f"{request.workers * request.memory_bytes / 2**30:g} GiB of memory"
    return format_count(request.workers * cpus, "CPU")


def describe_size(cpus: float | None, gpus: float, accelerator_type: str | None) -> str:
    """A worker's or a node's size in words, such as `8 CPUs and 2 A100 GPUs`."""
    text = "an even share of the CPUs" if cpus is None else format_count(cpus, "CPU")
    if gpus:
        gpu = f"{accelerator_type} GPU" if accelerator_type else "GPU"
        text += f" and {format_count(gpus, gpu)}"
    return text


def format_count(number: float, word: str) -> str:
    plural = "" if number == 1 else "s"
    return f"{number:g} {word}{plural}"
