"""Admission of concurrent steps on one machine, by CPUs and GPUs. On a cluster, Ray queues the steps instead."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from lmray.job import FederateJob, Job, Resources, SweepJob


@dataclass(frozen=True)
class ComputeResources:
    """The CPUs and GPUs that a step needs or a machine has."""

    cpus: float
    gpus: float


def required_resources(job: Job | None, machine: ComputeResources) -> ComputeResources:
    """The resources that `job` needs, capped at `machine`. If it names no cores, it takes its GPUs' share of them,
    or without GPUs all."""
    if job is None:
        return ComputeResources(1, 0)
    if isinstance(job, FederateJob):
        cpus, gpus = (sum(getattr(site, name) for site in job.sites) for name in ("cpus", "gpus"))
        return ComputeResources(min(cpus, machine.cpus), min(math.ceil(gpus), machine.gpus))
    resources: Resources = getattr(job.job if isinstance(job, SweepJob) else job, "resources", None) or Resources()
    workers = resources.workers.max * (job.concurrency_limit if isinstance(job, SweepJob) else 1)
    gpus = min(math.ceil(workers * resources.num_gpus), machine.gpus)
    cpus = machine.cpus
    if resources.cpus_per_worker is not None:
        cpus = min(cpus, workers * resources.cpus_per_worker)
    elif gpus:
        cpus = cpus * gpus // machine.gpus
    return ComputeResources(cpus, gpus)


def has_capacity(job: Job | None, running: Sequence[Job | None], machine: ComputeResources) -> bool:
    """True if `machine` has capacity for `job` in addition to the `running` jobs."""
    demands = [required_resources(other, machine) for other in (job, *running)]
    return sum(need.cpus for need in demands) <= machine.cpus and sum(need.gpus for need in demands) <= machine.gpus
