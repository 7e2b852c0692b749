"""How many trials a sweep with `max_concurrent_trials: auto` runs at once: in its plan, and on a busy cluster."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import replace

from lmray.job import SweepJob
from lmray.scheduling.admission import QueuedJob, QueueState, share_idle_room
from lmray.scheduling.endpoints import Replica
from lmray.scheduling.queue import FreeResources, NodeSpec, ResourceRequest, count_cores, to_request

CPU_TRIALS_PER_NODE = 2
"""How many trials share a node's cores if the job sets no core count. More would take more memory, and be no faster."""


def estimate_concurrency(job: SweepJob, nodes: Sequence[NodeSpec], worker_bytes: int) -> int:
    """Estimates how many trials run at once on an idle cluster.

    A number in `max_concurrent_trials` is trusted, up to the number of trials. The nodes matter only with `auto`.

    Args:
        nodes: The nodes that match the job's accelerator type and labels.
        worker_bytes: The memory that one worker needs. It counts only for workers without GPUs.
    """
    limit = min(job.concurrency_limit, job.num_trials)
    if job.max_concurrent_trials != "auto":
        return limit

    request = replace(to_request(job.job.resources), accelerator_type=None, label_selector={})
    if not request.gpus:
        request = replace(request, memory_bytes=max(request.memory_bytes, worker_bytes))
        if request.cpus is None and request.max_workers == 1:
            limit = min(limit, CPU_TRIALS_PER_NODE * len(nodes))
            request = replace(request, cpus=1)
    return count_fitting_trials(replace(request, cpus=count_cores(request, nodes)), nodes, limit=limit)


def count_fitting_trials(
    trial: ResourceRequest, nodes: Sequence[NodeSpec], *, limit: int, waiting: Sequence[Sequence[ResourceRequest]] = ()
) -> int:
    """Counts the trials that fit on `nodes`, from 1 to `limit`. Resources go to the first trial, then to each group of
    `waiting` workers that still fits, and only then to further trials."""
    free = FreeResources(nodes)
    free.take(trial)
    for group in waiting:
        tried = copy(free)
        if all(tried.take(worker) for worker in group):
            free = tried

    count = 1
    while count < limit and free.take(trial):
        count += 1
    return count


def is_blocked(group: Sequence[ResourceRequest], free: Mapping[str, NodeSpec], borrowed: Sequence[Replica]) -> bool:
    """Whether a `group` of waiting workers fits on the `free` nodes only once `borrowed` workers have left."""

    def fits(nodes: Mapping[str, NodeSpec]) -> bool:
        left = FreeResources(list(nodes.values()))
        return all(left.take(worker) for worker in group)

    return not fits(free) and fits(release_workers(free, borrowed))


def release_workers(free: Mapping[str, NodeSpec], workers: Sequence[Replica]) -> dict[str, NodeSpec]:
    """The free resources of each node, by node id, after adding to `free` what `workers` hold."""
    nodes = dict(free)
    for worker in workers:
        if worker.node_id is not None and worker.node_id in nodes:
            node = nodes[worker.node_id]
            nodes[worker.node_id] = replace(
                node,
                cpus=node.cpus + (worker.request.cpus or 0),
                gpus=node.gpus + worker.request.gpus,
                memory_bytes=node.memory_bytes + worker.request.memory_bytes,
            )
    return nodes


def share_with_queue(
    state: QueueState, job_id: str, trial: ResourceRequest, *, num_wanted: int, others: Mapping[str, int]
) -> tuple[int, int]:
    """Works out how many trials the queue allows the sweep `job_id` to run at once.

    Args:
        trial: The resources of one trial.
        num_wanted: How many trials the sweep could run at once.
        others: How many extra copies of its queued request each other sweep wants, by job id.

    Returns:
        The number of trials allowed, and how many extra copies of its queued request this sweep wants.
    """
    own = next((job for job in state.jobs if job.id == job_id), None)
    if own is None or own.request is None or not own.request.workers:  # `lmray run` has not passed through the queue
        jobs = [job for job in state.jobs if job is not own]
        state = replace(state, jobs=(*jobs, QueuedJob(job_id, trial, has_started=True)))
        per_request = 1
    else:
        request = own.request.resolve_gpus(state.cluster)
        per_request = _count_trials_within(request, trial, state.cluster.list_possible_nodes())

    wanted = math.ceil(num_wanted / per_request) - 1
    share = share_idle_room(state, {**others, job_id: wanted})[job_id]
    return (1 + share) * per_request, wanted


def _count_trials_within(request: ResourceRequest, trial: ResourceRequest, nodes: Sequence[NodeSpec]) -> int:
    """Counts the trials that fit in one `request`, the unit in which the queue shares out resources. A pipeline
    requests the resources of its largest step, and a request without cores or GPUs stands for a whole node."""
    per_worker = request.gpus / trial.gpus if trial.gpus else count_cores(request, nodes) / count_cores(trial, nodes)
    return max(1, int(per_worker * request.workers / trial.workers))
