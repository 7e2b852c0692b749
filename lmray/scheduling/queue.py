"""Whose turn it is on a cluster: jobs begin in the order in which they were submitted, as many side by side as fit.

A job begins once it fits beside all that were submitted before it and have not ended. So nothing has to be kept on who
has begun: whoever knows the jobs and the machines comes to the same answer, and a job that died is gone from it.
Standard library only.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from typing import Any

PREFIX, SHARED = "lmray.", "shared"
WAITS, TURN, PLACED = "waits for ", "its turn has come", "its resources are available"
"""What a job says while it waits, once it leaves the queue, and once it has its nodes."""
_COUNTS = ("workers", "most", "cpus", "gpus", "parts")
MOST_ADDED = 256
"""So many machines of one kind an autoscaler is believed to add; KubeRay's own limit may be two billion."""


@dataclass(frozen=True)
class Needs:
    """What a job takes while it runs."""

    workers: int = 0
    """Without so many it does not begin."""
    most: int = 0
    """So many it takes where there is room."""
    cpus: int | None = 0
    """Cores of a worker. None: its part of the smallest machine's."""
    gpus: float = 0
    """Of a worker."""
    parts: int = 0
    """Of an endpoint: the replicas that share a machine's cores where `cpus` is None."""
    memory_bytes: int = 0
    """Of a worker."""
    accelerator_type: str | None = None
    label_selector: Mapping[str, str] = field(default_factory=dict, hash=False)

    def told(self) -> dict[str, str]:
        """As metadata of a submission."""
        counts = {name: getattr(self, name) for name in _COUNTS}
        told = {PREFIX + name: SHARED if value is None else str(value) for name, value in counts.items()}
        hardware = [self.memory_bytes, self.accelerator_type, dict(self.label_selector)]
        return told | ({PREFIX + "hardware": json.dumps(hardware)} if any(hardware) else {})

    def selects(self, node: Any) -> bool:
        """Whether a node has the accelerator type and the labels that a worker needs."""
        if self.accelerator_type not in (None, node.accelerator_type):
            return False
        return all(_meets(node.labels.get(key), condition) for key, condition in self.label_selector.items())

    def count_workers(self, node: Machine) -> int:
        """How many workers fit on a node; each with one core where `cpus` is None."""
        sizes = ((node.cpus, self.cpus or 1), (node.gpus, self.gpus), (node.memory_bytes, self.memory_bytes))
        return min(int(there / needed + 1e-6) for there, needed in sizes if needed) if self.selects(node) else 0

    def describe(self, cpus: float | None = None) -> str:
        """The fewest workers, in words. `cpus`: the share that the machines give each."""
        size = _size(self.cpus or cpus or 1, self.gpus, self.accelerator_type)
        size += f" and {self.memory_bytes / 2**30:g} GiB" if self.memory_bytes else ""
        labels = ", ".join(f"{key}={condition}" for key, condition in self.label_selector.items())
        return f"{_count(self.workers, 'worker')} with {size} each" + (f" on nodes with {labels}" if labels else "")


def _meets(value: str | None, condition: str) -> bool:
    """Ray's label selector syntax: `a`, `!a`, `in(a,b)`, `!in(a,b)`. A node without the label meets negations."""
    body = condition.removeprefix("!")
    values = [one.strip() for one in body[3:-1].split(",")] if body.startswith("in(") else [body]
    return (value in values) == (body == condition)


def read_needs(metadata: Mapping[str, str] | None) -> Needs | None:
    """What `Needs.told` gave; None where a submission says nothing of it, or nothing that can be read."""
    told = {name: (metadata or {}).get(PREFIX + name, "") for name in _COUNTS}
    share = told["gpus"].removeprefix("0.")  # of a GPU that several have
    rest = [text for name, text in told.items() if name != "gpus" and (name, text) != ("cpus", SHARED)]
    if not all(text.isdecimal() for text in (share, *rest)):
        return None
    read: Any = {
        key: None if text == SHARED else float(text) if "." in text else int(text) for key, text in told.items()
    }
    try:
        memory, accelerator, selector = json.loads((metadata or {}).get(PREFIX + "hardware", "[0, null, {}]"))
        labels = {key: str(condition) for key, condition in dict(selector).items()}
        return Needs(**read, memory_bytes=int(memory), accelerator_type=accelerator, label_selector=labels)
    except (TypeError, ValueError):
        return None


def needs(job: Any) -> Needs:
    """Of a job of any kind: a sweep takes its trials, an endpoint its fewest replicas, a pipeline its largest step."""
    if job.kind == "pipeline":
        steps = [needs(step.job) for step in job.steps.values() if step.job is not None]
        return max(steps, key=_size_of, default=Needs())
    if job.kind == "sweep":
        one = needs(job.job)
        return replace(one, most=one.most * job.max_concurrent_trials)
    if job.kind == "federate":  # its sites together, in parts as large as the largest
        largest = max(job.sites, key=lambda site: (site.gpus, site.cpus))
        count = max(1, math.ceil(sum(site.cpus for site in job.sites) / largest.cpus))
        return Needs(count, count, max(1, int(largest.cpus)), largest.gpus)
    resources = getattr(job, "resources", None)
    if resources is None:
        return Needs()
    one = to_needs(resources)
    if job.kind != "serve":
        return one
    models = 1 + sum(adapter.merged for adapter in job.adapters)
    fewest = max(1, job.autoscaling.min_replicas) * models
    return replace(one, workers=fewest, most=fewest, parts=job.autoscaling.max_replicas * models)


def to_needs(resources: Any) -> Needs:
    """Of a job's `resources`."""
    workers, apart = resources.workers, resources.answer_workers
    return Needs(
        workers.min + apart,
        workers.max + apart,
        resources.cpus_per_worker,
        resources.gpus_per_worker,
        memory_bytes=resources.memory_bytes,
        accelerator_type=resources.accelerator_type,
        label_selector=resources.label_selector,
    )


def _size_of(one: Needs) -> tuple[float, float]:
    """GPUs and cores in all, to compare by."""
    return one.workers * one.gpus, one.workers * (math.inf if one.cpus is None else one.cpus)


@dataclass(frozen=True)
class Machine:
    """What a node offers in all, used or not."""

    cpus: float
    gpus: float = 0.0
    memory_bytes: float = 0.0
    accelerator_type: str | None = None
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)

    def is_of(self, kind: Machine) -> bool:
        """Whether an autoscaler may have started it as a `kind`, which declares less than a running node reports."""
        same_size = (self.cpus, self.gpus) == (kind.cpus, kind.gpus)
        same_accelerator = kind.accelerator_type in (None, self.accelerator_type)
        return same_size and same_accelerator and kind.labels.items() <= self.labels.items()


@dataclass(frozen=True)
class Cluster:
    """The machines that there are."""

    machines: tuple[Machine, ...]
    added: tuple[tuple[Machine, int], ...] = ()
    """What an autoscaler may have in all, by kind."""
    grows: bool = False
    """Whether an autoscaler may add machines, known ones or others."""

    def all(self) -> tuple[Machine, ...]:
        """With those that may still come."""
        missing = [
            (kind, min(most, MOST_ADDED) - sum(one.is_of(kind) for one in self.machines)) for kind, most in self.added
        ]
        return (*self.machines, *(kind for kind, count in missing for _ in range(count)))

    def now(self) -> Cluster:
        """Without those."""
        return Cluster(self.machines)

    @property
    def is_open(self) -> bool:
        """Whether machines may come of which nothing is known."""
        return self.grows and not self.added


@dataclass(frozen=True)
class Waits:
    """Why a job does not begin yet."""

    needed: str
    """What it waits for, in words."""
    before: int
    """Jobs that wait, too, and come first."""

    def __str__(self) -> str:
        return f"{WAITS}{self.needed}; {f'{self.before} before it' if self.before else 'next in line'}"


def is_waiting(line: str) -> bool:
    """Whether `line` of a log is of a job that waits."""
    return line.startswith(WAITS)


def turn(own: Needs, before: Sequence[Needs | None], cluster: Cluster) -> Waits | None:
    """None where it is the turn of a job that needs `own`. `before`: the needs of those that were submitted earlier and
    have not ended, the earliest first; None of one that has yet to say what it needs.

    Where nothing is known of the machines that may come, the first job that finds no room begins all the same: only a
    job that asks for machines makes them come."""
    free, waiting = _Free(cluster.all()), 0
    for one in before:
        if one is None or not free.take(one):
            waiting += 1
    if not waiting and (free.take(own) or cluster.is_open):
        return None
    return Waits(_needed(own, free), waiting)


def refusal(own: Needs, cluster: Cluster) -> str | None:
    """Why a job that needs `own` can never run there, with the numbers; None where it can."""
    there = cluster.all()
    if cluster.is_open or _Free(there).take(own):
        return None
    return f"{own.describe(count_cores(own, there))} can never run there"


def offered(cluster: Cluster) -> str:
    """What the largest machines have, in words."""
    there = cluster.all()
    if not any(one.cpus for one in there):
        return "no machine with a core"
    sizes = [(one.gpus, one.cpus, one.accelerator_type or "") for one in there if one.cpus]
    largest = sorted(set(sizes), reverse=True)[:3]
    shown = [f"{sizes.count(one)} with {_size(one[1], one[0], one[2])}" for one in largest]
    words = f"{len(there)} machine(s), the largest: {', '.join(shown)}"
    return f"{words}; those that the autoscaler may add are among them" if cluster.added else words


class _Free:
    """What is left of machines while jobs take their part."""

    def __init__(self, machines: Sequence[Machine]):
        self.machines = machines
        self._left = list(machines)

    def take(self, one: Needs) -> bool:
        """Whether its fewest workers find room, which is then taken, and that of more where there is some."""
        cpus, left, placed = count_cores(one, self.machines), list(self._left), 0
        selected = [at for at, machine in enumerate(left) if one.selects(machine)]

        def fits(machine: Machine) -> bool:
            return machine.gpus >= one.gpus and machine.cpus >= cpus and machine.memory_bytes >= one.memory_bytes

        while placed < max(one.workers, one.most) and (able := [at for at in selected if fits(left[at])]):
            # GPUs are left to who needs them, and large machines to large workers.
            at = min(able, key=lambda at: (left[at].gpus, left[at].cpus))
            was = left[at]
            left[at] = Machine(
                was.cpus - cpus,
                was.gpus - one.gpus,
                was.memory_bytes - one.memory_bytes,
                was.accelerator_type,
                was.labels,
            )
            placed += 1
        if placed >= one.workers:
            self._left = left
        return placed >= one.workers


def count_cores(one: Needs, machines: Sequence[Machine]) -> int:
    """Of a worker; where its job names no number, as `lmray.resources.capacity.cores_for` shares them out."""
    if one.cpus is not None:
        return one.cpus
    able = [machine for machine in machines if one.count_workers(machine)]
    if one.parts:  # replicas, beside which an update starts one more: each takes its GPUs' part of the cores
        shares = [m.cpus // (m.gpus // one.gpus if one.gpus else one.parts) for m in able]
    else:
        even = -(-one.most // max(1, len(able)))
        shares = [m.cpus // (min(one.most, int(m.gpus // one.gpus)) if one.gpus else even) for m in able]
    return max(1, int(min(shares, default=1)))


def _needed(own: Needs, free: _Free) -> str:
    """What there is too little of: GPUs, memory or cores."""
    cpus, fewest = count_cores(own, free.machines), replace(own, cpus=0, most=own.workers)
    if own.gpus and not copy(free).take(replace(fewest, memory_bytes=0)):
        return _count(own.workers * own.gpus, f"{own.accelerator_type or ''} GPU".lstrip())
    if own.memory_bytes and not free.take(fewest):
        return f"{own.workers * own.memory_bytes / 2**30:g} GiB of memory"
    return _count(own.workers * cpus, "CPU")


def _size(cpus: float, gpus: float, accelerator_type: str | None) -> str:
    return _count(cpus, "CPU") + (
        f" and {_count(gpus, f'{accelerator_type} GPU' if accelerator_type else 'GPU')}" if gpus else ""
    )


def _count(number: float, word: str) -> str:
    return f"{number:g} {word}" + "s" * (number != 1)
