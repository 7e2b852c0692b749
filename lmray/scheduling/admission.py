"""What a waiting job and a sweep read from `lmray.scheduling.allocation.allocate`.

Every job decides for itself, from the cluster's lists. All jobs find the same line, and a job waits only for started
jobs and for the jobs ahead of it, so no two jobs wait for each other. A dead job drops out by itself.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from lmray.scheduling.allocation import DRIVER_BYTES as DRIVER_BYTES
from lmray.scheduling.allocation import allocate
from lmray.scheduling.allocation import count_max_drivers as count_max_drivers
from lmray.scheduling.endpoints import BLOCKED_PREFIX, Blockage
from lmray.scheduling.line import QueuedJob as QueuedJob
from lmray.scheduling.line import QueueState as QueueState
from lmray.scheduling.line import infer_starts, is_deployed, make_capacity, resolve_cores, resolve_gpus
from lmray.scheduling.line import list_endpoints as list_endpoints
from lmray.scheduling.queue import WAIT_PREFIX, WaitReason

NO_NODES_PREFIX = f"{WAIT_PREFIX}nodes for "
"""The start of the wait reason of a job whose nodes the cluster has lost."""


@dataclass(frozen=True)
class Turn:
    """The decision that a job may start."""

    passed: frozenset[str] = frozenset()
    """The ids of the jobs that it passes by backfill."""


def find_turn(job: QueuedJob, state: QueueState) -> Turn | WaitReason | Blockage:
    """Returns the turn of the waiting `job`, or why it must go on waiting.

    `job` replaces its own entry in `state`, because a job knows its request before the other jobs do.
    """
    request = job.request
    if request is None or not request.workers or is_deployed(job, state):
        return Turn()

    job = resolve_gpus(job, state)
    state = infer_starts(state.with_job(job))
    allocation = allocate(state)
    if job.id not in allocation.waits:
        capacity = make_capacity(state, job)
        return capacity.find_blockage(resolve_cores(job, capacity)) or WaitReason("nodes", 0)
    reason = allocation.waits[job.id]
    if reason is not None:
        return reason

    # Jobs ahead may fit too, and will start at their next poll. This job need not wait for them, unless it would be in
    # their way by being placed first, as an elastic job or an endpoint can be.
    passed = allocation.passes.get(job.id, frozenset())
    starting = [id for id, wait in allocation.waits.items() if wait is None]
    ahead = starting[: starting.index(job.id)]
    if ahead:
        after = allocate(state.with_job(replace(job, has_started=True, passed=passed)))
        if any(id not in after.waits or after.waits[id] is not None for id in ahead):
            return WaitReason("its turn", len(ahead))
    return Turn(passed)


def share_idle_room(state: QueueState, wanted: Mapping[str, int]) -> dict[str, int]:
    """Returns how many extra trials each sweep may run now, by job id. `wanted` is `wanted_trials` of `allocate`."""
    return allocate(state, wanted_trials=wanted).trials


def is_skipped(wait_reason: str) -> bool:
    """Whether the queue passes over a job with this `wait_reason`, since it waits for nodes or an endpoint's end."""
    return wait_reason.startswith((BLOCKED_PREFIX, NO_NODES_PREFIX))
