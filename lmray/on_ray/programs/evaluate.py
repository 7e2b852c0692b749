"""Runs the evaluation program as one Ray task with the job's resources."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import ray
from ray.util.placement_group import placement_group, remove_placement_group
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy, PlacementGroupSchedulingStrategy

from lmray.context import Result
from lmray.errors import RemoteError
from lmray.job import EvaluateJob
from lmray.launcher.preamble import EvaluatePreamble, lock_run
from lmray.launcher.preemption import find_inbox
from lmray.on_ray.capacity.reservation import has_nodes, reserve_workers, resolve_on_cluster
from lmray.on_ray.cluster import connect_ray, read_cluster
from lmray.on_ray.leasing.held_gpus import post_task_gpus
from lmray.on_ray.leasing.job_leases import count_scoring_progress, offer_workers
from lmray.on_ray.placement import list_live_nodes, to_bundle, to_options
from lmray.on_ray.workers.driver_log import relay_to_driver, relay_worker_logs, skip_repeated_messages
from lmray.on_ray.workers.workdir import call_in_workdir
from lmray.programs import run_on_one_rank
from lmray.scheduling.queue import ResourceRequest, to_request
from lmray.store.runs.marker import StoreMarker, mark_store
from lmray.store.runs.storage import open_run_storage

POLL_S = 1.0
STOP_TIMEOUT_S = 10.0
"""Time for a canceled task to exit before it is killed."""


@skip_repeated_messages()
def evaluate(
    job: EvaluateJob, *, progress: bool = True, reserves: bool = True, should_stop: Callable[[], bool] = lambda: False
) -> Result:
    """Evaluates `job` on the cluster. An interrupted job resumes with the examples that are left. `reserves`: False
    runs it without a reserved core. `should_stop`: for threads, which get no signals; gives a `stopped` result."""
    storage = EvaluatePreamble(job).storage
    stopped = Result("stopped", run=str(storage.folder))
    if should_stop():
        return stopped
    with connect_ray(job):
        try:
            job = _await_nodes(job, reserves=reserves, should_stop=should_stop)
        except RemoteError:
            if not should_stop():
                raise
            return stopped
        request = to_request(job.resources)
        options = to_options(request) if reserves else _place_unreserved(request)
        with (
            lock_run(storage, progress=progress, remote=True),
            relay_worker_logs(),
            mark_store(storage) as marker,
            nullcontext(options) if find_inbox() is None else _place_preemptible(job, storage.folder) as options,
        ):
            task: Any = ray.remote(**options, max_retries=job.resources.max_failures)(call_in_workdir)
            result = _await_result(task.remote(os.getcwd(), _evaluate_here, job, marker), should_stop)
        return result.with_run_folder(storage.folder) if result else stopped


def _evaluate_here(job: EvaluateJob, marker: StoreMarker) -> Result:
    """Runs the evaluation in this process, which is a Ray task."""
    relay_to_driver("evaluation")
    marker.check(open_run_storage(job))
    marker.adopt_actor()
    with post_task_gpus():
        return run_on_one_rank(job)


def _await_nodes(job: EvaluateJob, *, reserves: bool, should_stop: Callable[[], bool]) -> EvaluateJob:
    """The job with resolved resources. Without `reserves` it waits for missing nodes only, not for busy ones."""
    if not reserves and has_nodes(to_request(job.resources), read_cluster()):
        return resolve_on_cluster(job)
    with reserve_workers(job, open_run_storage(job), should_stop=should_stop) as job:
        return job


def _place_unreserved(request: ResourceRequest) -> dict[str, Any]:
    """Options of a task without a reserved core, which Ray would put on any node, even a head without cores."""
    nodes = [(machine, node["NodeID"]) for node, machine in list_live_nodes()]
    _, largest = max(nodes, key=lambda node: (request.count_workers(node[0]) > 0, node[0].cpus))
    strategy = NodeAffinitySchedulingStrategy(largest, soft=True)
    return to_options(request) | {"num_cpus": 0, "scheduling_strategy": strategy}


@contextmanager
def _place_preemptible(job: EvaluateJob, folder: Path) -> Iterator[dict[str, Any]]:
    """Yields the options of a task in a placement group, whose node the driver can know and offer to endpoints."""
    request = to_request(job.resources)
    selectors: Any = [dict(request.label_selector)] if request.label_selector else None
    group = placement_group([to_bundle(request)], bundle_label_selector=selectors)
    try:
        with offer_workers(job.priority, partial(count_scoring_progress, folder)):
            options = to_options(replace(request, label_selector={}))
            yield options | {"scheduling_strategy": PlacementGroupSchedulingStrategy(group)}
    finally:
        remove_placement_group(group)


def _await_result(task: ray.ObjectRef, should_stop: Callable[[], bool]) -> Result | None:
    """The task's result, or None if stopped. Ctrl-C cancels the task too: the cluster may outlive this process."""
    try:
        while not should_stop():
            if ray.wait([task], timeout=POLL_S)[0]:
                return ray.get(task)
    except KeyboardInterrupt:
        _cancel(task)
        raise
    _cancel(task)
    return None


def _cancel(task: ray.ObjectRef) -> None:
    ray.cancel(task)
    if not ray.wait([task], timeout=STOP_TIMEOUT_S)[0]:
        ray.cancel(task, force=True)  # else it would write alongside the resumed run
