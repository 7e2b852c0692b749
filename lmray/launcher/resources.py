"""Resolves a job's `resources` against the available machines."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from lmray.job import BatchJob, EvaluateJob, Resources, TrainJob
from lmray.scheduling.resources.capacity import NodeCapacity, check_worker_capacity, choose_cpus_per_worker
from lmray.scheduling.resources.hardware import count_usable_cores
from lmray.store.storage.store import open_store

WorkerJob = TypeVar("WorkerJob", bound=TrainJob | EvaluateJob | BatchJob)
CPU_QUOTA_FILE = Path("/sys/fs/cgroup/cpu.max")
"""The container's CPU limit: `QUOTA PERIOD`, or `max PERIOD`."""


def resolve_resources(job: WorkerJob, machines: Sequence[NodeCapacity] = ()) -> WorkerJob:
    """Returns `job` with an explicit `storage` and `cpus_per_worker`, since workers may have another environment.
    Raises CapacityError if the workers do not fit on `machines`, by default on this machine."""
    resources: Resources = job.resources
    if not machines:
        # `get_local_machine` imports torch, which an endpoint's driver must not load.
        from lmray.scheduling.resources.hardware import get_local_machine

        local = get_local_machine()
        machines = [replace(local, cpus=min(local.cpus, _read_cpu_quota(CPU_QUOTA_FILE)))]
    if resources.cpus_per_worker is None:
        workers = resources.workers.max + resources.rollout_slots
        cores = choose_cpus_per_worker(machines, workers=workers, gpus=resources.num_gpus)
        resources = resources.model_copy(update={"cpus_per_worker": cores})
    check_workers_fit(resources, machines)
    return job.model_copy(update={"storage": open_store(job.storage).location, "resources": resources})


def check_workers_fit(resources: Resources, machines: Sequence[NodeCapacity]) -> None:
    cpus = resources.cpus_per_worker
    gpus = resources.num_gpus
    memory_bytes = resources.memory_bytes
    check_worker_capacity(machines, workers=resources.workers, cpus=cpus, gpus=gpus, memory_bytes=memory_bytes)


def count_local_cores() -> float:
    return min(count_usable_cores(), _read_cpu_quota(CPU_QUOTA_FILE))


def _read_cpu_quota(path: Path) -> float:
    """The container's CPU limit in cores: at least 1, infinite if there is none."""
    try:
        quota, period = path.read_text(encoding="ascii").split()
        return max(1, int(quota) // int(period))
    except (OSError, ValueError):
        return math.inf


def make_gpu_variables(resources: Resources, *, spans_gpus: bool = False) -> dict[str, str]:
    """Returns the environment variables that limit which GPUs a local worker sees.

    A CPU worker sees no GPU: libraries would allocate memory on the first GPU, which belongs to another job. A worker
    whose engine `spans_gpus` would take every visible GPU, so it sees only its own GPUs, as on Ray.
    """
    if resources.num_gpus and not spans_gpus:
        return {}
    count = math.ceil(resources.num_gpus)
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return {"CUDA_VISIBLE_DEVICES": ",".join(visible.split(",")[:count] if visible else map(str, range(count)))}
