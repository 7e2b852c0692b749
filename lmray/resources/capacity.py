"""Whether workers fit on machines, before a cluster is asked for what it never has: cores and GPUs, without torch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, TypeVar

from lmray.errors import CapacityError
from lmray.resources.spec import Resources, Workers


class Place(Protocol):
    """A machine, or a node of a cluster, with all that it offers, used or not."""

    @property
    def cpus(self) -> float: ...

    @property
    def gpus(self) -> float: ...

    @property
    def memory_bytes(self) -> float: ...


P = TypeVar("P", bound=Place)


def shares(places: Sequence[P], *, workers: int, gpus: float) -> list[tuple[P, int]]:
    """Those of `places` that can run any of so many `workers` with so many `gpus` each, and how many are to share each:
    as many as its GPUs allow, or an even part of them. Where none can, all."""
    able = [one for one in places if one.cpus and one.gpus >= gpus]  # a head may offer no core
    even = -(-workers // max(1, len(able)))
    counts = [(one, min(workers, int(one.gpus // gpus)) if gpus else even) for one in able]
    return counts or [(one, workers) for one in places]


def workers_on(places: Sequence[P], resources: Resources) -> list[P]:
    """Those of `places` that can run a worker of `resources`; where none can, all."""
    large = [one for one in places if one.cpus >= (resources.cpus_per_worker or 1)] or places
    return [one for one, _ in shares(large, workers=resources.workers.max, gpus=resources.gpus_per_worker)]


def cores_for(places: Sequence[Place], *, workers: int, gpus: float) -> int:
    """Cores for each of the workers that share a place, the same everywhere: what the most crowded one has for them."""
    return max(1, min((int(one.cpus // count) for one, count in shares(places, workers=workers, gpus=gpus)), default=1))


def room_for(places: Sequence[Place], *, cpus: float, gpus: float, memory_bytes: float = 0) -> int:
    """How many workers of that size fit, each whole on one place."""
    return sum(_fits(place, cpus, gpus, memory_bytes) for place in places)


def check_room(
    places: Sequence[Place], *, workers: Workers, cpus: int | None, gpus: float, memory_bytes: int = 0
) -> None:
    """Raises CapacityError where not even the fewest `workers`, with so many cores and GPUs each, can ever run side by
    side."""
    cores, all_gpus = sum(one.cpus for one in places), sum(one.gpus for one in places)
    there = f"{cores:g} cores and {all_gpus:g} GPUs on {len(places)} machine(s)"
    if gpus and not all_gpus:
        hint = "set `resources.gpus_per_worker=0` to use CPUs, or RAY_ADDRESS to the cluster with the GPUs"
        raise CapacityError(
            "resources.gpus_per_worker", f"{gpus} GPU(s) a worker, but there is none", allowed=there, hint=hint
        )
    room = room_for(places, cpus=cpus or 1, gpus=gpus)
    if room < workers.min:
        least, field = ("at least ", "resources.workers.min") if workers.elastic else ("", "resources.workers")
        wanted = f"{least}{workers.min} worker(s) with {cpus or 1} core(s) and {gpus} GPU(s) each"
        smaller = "lower `resources.cpus_per_worker`" + (" or `gpus_per_worker`" if gpus else "")
        hint = f"lower `{field}` to {room}" if room else smaller
        raise CapacityError("resources", f"{wanted} do not fit; there is room for {room}", allowed=there, hint=hint)
    if memory_bytes and (room := room_for(places, cpus=cpus or 1, gpus=gpus, memory_bytes=memory_bytes)) < workers.min:
        found = f"{workers.min} worker(s) with {memory_bytes / 2**30:g} GiB each do not fit; there is room for {room}"
        allowed = f"{max(one.memory_bytes for one in places) / 2**30:.1f} GiB on the largest machine"
        raise CapacityError("resources.memory_per_worker_gib", found, allowed=allowed, hint="lower it, or add machines")


def _fits(place: Place, cpus: float, gpus: float, memory_bytes: float) -> int:
    sizes = ((place.cpus, cpus), (place.gpus, gpus), (place.memory_bytes, memory_bytes))
    return int(min((offered // wanted for offered, wanted in sizes if wanted > 0), default=0))
