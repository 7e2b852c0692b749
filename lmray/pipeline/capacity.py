"""Which steps fit on one machine side by side: cores and GPUs, without a cluster, which makes them wait by itself."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from lmray.job import FederateJob, Job, Resources, SweepJob


@dataclass(frozen=True)
class Share:
    """What a step takes, or a machine has."""

    cpus: float
    gpus: float


def share_of(job: Job | None, machine: Share) -> Share:
    """What `job` takes of `machine`: all its cores where it names no number, and never more than there is."""
    if job is None:
        return Share(1, 0)
    if isinstance(job, FederateJob):
        cpus, gpus = (sum(getattr(site, name) for site in job.sites) for name in ("cpus", "gpus"))
        return Share(min(cpus, machine.cpus), min(math.ceil(gpus), machine.gpus))
    resources: Resources = getattr(job.job if isinstance(job, SweepJob) else job, "resources", None) or Resources()
    workers = resources.workers.max * (job.max_concurrent_trials if isinstance(job, SweepJob) else 1)
    cpus = machine.cpus if resources.cpus_per_worker is None else workers * resources.cpus_per_worker
    return Share(min(cpus, machine.cpus), min(math.ceil(workers * resources.gpus_per_worker), machine.gpus))


def fits(job: Job | None, running: Sequence[Any], machine: Share) -> bool:
    """Whether `machine` has room for `job` beside those that run."""
    taken = [share_of(one, machine) for one in (job, *running)]
    return sum(one.cpus for one in taken) <= machine.cpus and sum(one.gpus for one in taken) <= machine.gpus
