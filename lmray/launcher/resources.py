"""What a job's workers take of the machines that there are, and what one machine offers."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from lmray.job import Resources
from lmray.resources.capacity import Place, check_room, cores_for
from lmray.resources.hardware import this_machine
from lmray.storage.store import open_store

QUOTA = Path("/sys/fs/cgroup/cpu.max")
"""Where Linux says how much of its cores a container may use: `QUOTA PERIOD`, or `max PERIOD`."""


def placed(job: Any, places: Sequence[Place] = ()) -> Any:
    """`job` with its store's own name and its workers' share of the cores of `places`, by default of this machine:
    workers need not see this process's environment. Raises CapacityError where there is no room for the workers."""
    resources: Resources = job.resources
    places = places or [_here()]
    if resources.cpus_per_worker is None:
        workers = resources.workers.max + resources.answer_workers
        cores = cores_for(places, workers=workers, gpus=resources.gpus_per_worker)
        resources = resources.model_copy(update={"cpus_per_worker": cores})
    cpus, gpus = resources.cpus_per_worker, resources.gpus_per_worker
    check_room(places, workers=resources.workers, cpus=cpus, gpus=gpus, memory_bytes=resources.memory_bytes)
    return job.model_copy(update={"storage": open_store(job.storage).place, "resources": resources})


def cores_here() -> float:
    """Cores of this machine that this process may use."""
    return min(len(os.sched_getaffinity(0)), _quota(QUOTA))


def _here() -> Place:
    machine = this_machine()
    return replace(machine, cpus=min(machine.cpus, _quota(QUOTA)))


def _quota(path: Path) -> float:
    """Cores that a container's share of time amounts to, at least one; without a limit infinite."""
    try:
        quota, period = path.read_text(encoding="ascii").split()
        return max(1, int(quota) // int(period))
    except (OSError, ValueError):
        return math.inf


def without_gpus(resources: Resources) -> dict[str, str]:
    """Variables that hide the machine's GPUs from a worker that asked for none: libraries that look for one take memory
    on the first, which is another job's."""
    return {} if resources.gpus_per_worker else {"CUDA_VISIBLE_DEVICES": ""}
