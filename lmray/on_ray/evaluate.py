"""Runs the evaluation program as one Ray task with the job's resources."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from lmray.context import Result
from lmray.errors import RemoteError
from lmray.job import EvaluateJob
from lmray.launcher.preamble import EvaluatePreamble, lock_run
from lmray.on_ray.cluster import connected, read_cluster
from lmray.on_ray.cluster_state import to_machine
from lmray.on_ray.placement import to_options
from lmray.on_ray.reservation import has_nodes, placed, reserve_workers
from lmray.on_ray.workdir import in_folder
from lmray.programs import in_this_process
from lmray.runs.storage import run_home
from lmray.scheduling.queue import Needs, to_needs

POLL_S = 1.0
STOP_TIMEOUT_S = 10.0
"""What a task that was asked to end may take until this process ends without it."""


def evaluate(
    job: EvaluateJob, *, progress: bool = True, reserves: bool = True, ended: Callable[[], bool] = lambda: False
) -> Result:
    """Evaluates `job` on the cluster; after an interrupt the same job goes on with what it had not asked yet.

    `progress`: show it on stderr. `reserves`: it takes its CPU cores away from others; without, it needs no room.
    `ended` says whether to give up, for threads, which no signal interrupts: the result is `stopped` then."""
    storage = EvaluatePreamble(job).storage
    folder = storage.folder
    if ended():
        return Result("stopped", run=str(folder))
    with connected(job):
        try:
            job = _await_nodes(job, reserves=reserves, ended=ended)
        except RemoteError:
            if not ended():
                raise
            return Result("stopped", run=str(folder))
        own = to_needs(job.resources)
        options = to_options(own) if reserves else _place_unreserved(own)
        task: Any = ray.remote(**options, max_retries=job.resources.max_failures)(in_folder)
        with lock_run(storage, progress=progress, remote=True):
            result = _outcome(task.remote(os.getcwd(), in_this_process, job), ended)
        return result.seen_in(folder) if result else Result("stopped", run=str(folder))


def _await_nodes(job: EvaluateJob, *, reserves: bool, ended: Callable[[], bool]) -> EvaluateJob:
    """The job as placed. One that `reserves` no core waits for missing nodes only, not for busy ones."""
    if not reserves and has_nodes(to_needs(job.resources), read_cluster()):
        return placed(job)
    with reserve_workers(job, run_home(job), ended=ended) as job:
        return job


def _place_unreserved(own: Needs) -> dict[str, Any]:
    """Options of a task without a reserved core, which Ray would put on any node, even a head that offers none."""
    nodes = [(to_machine(one["Resources"], one.get("Labels")), one["NodeID"]) for one in ray.nodes() if one["Alive"]]
    _, largest = max(nodes, key=lambda node: (own.count_workers(node[0]) > 0, node[0].cpus))
    return to_options(own) | {"num_cpus": 0, "scheduling_strategy": NodeAffinitySchedulingStrategy(largest, soft=True)}


def _outcome(running: ray.ObjectRef, ended: Callable[[], bool]) -> Result | None:
    """What the task gives; nothing where it has `ended` before. An interrupt ends the task too: the cluster may outlive
    this process's wish for it."""
    try:
        while not ended():
            if ray.wait([running], timeout=POLL_S)[0]:
                return ray.get(running)
    except KeyboardInterrupt:
        _cancel(running)
        raise
    _cancel(running)
    return None


def _cancel(running: ray.ObjectRef) -> None:
    ray.cancel(running)
    if not ray.wait([running], timeout=STOP_TIMEOUT_S)[0]:
        ray.cancel(running, force=True)  # else it would write beside whoever goes on with the run
