"""A driver counts the GPUs that its job holds, for the job's record and so for `lmray jobs list`. Imports no torch.

The counts are what Ray has placed, and not what the job has requested.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import ray
from ray.util.placement_group import get_current_placement_group, placement_group_table

from lmray.launcher.state import GpusCounted
from lmray.launcher.tracker import get_reporter, has_reporter
from lmray.on_ray import private
from lmray.on_ray.dashboard.markers import find_driver_markers
from lmray.on_ray.dashboard.queue_state import list_deployments, read_replica_request
from lmray.on_ray.placement import get_own_groups, list_group_workers
from lmray.on_ray.workers.driver_log import NAMESPACE
from lmray.store.metrics.polling import polling

POLL_S = 5.0
_TASKS = "held-gpus/{}/"
"""The prefix of the keys in which the tasks of one Ray job post their GPUs."""
CountGpus = Callable[[], float]
_other_drivers: list[CountGpus] = []
_borrowers: list[CountGpus] = []


@contextmanager
def report_held_gpus(endpoint: str | None = None) -> Iterator[None]:
    """Keeps the GPUs in the job's record up to date within the block. `endpoint` is the job's name if it serves."""
    if not has_reporter():  # a trial's driver has no record; its sweep counts
        yield
        return
    report = get_reporter()
    unknown = GpusCounted(None)
    reported = unknown
    has_ended = False

    def poll() -> None:
        nonlocal reported
        counted = unknown
        with suppress(Exception):  # the head is unavailable, and no count is better than an old count
            if has_ended:  # in this thread, since the call blocks if the head is gone
                private.delete_values(NAMESPACE, _get_tasks_prefix())
            elif ray.cluster_resources().get("GPU"):
                counted = count_held_gpus(endpoint)
        if counted != reported:
            reported = counted
            report(counted)

    with polling(poll, interval_s=POLL_S, name="lmray-held-gpus", wait_s=POLL_S):
        try:
            yield
        finally:
            has_ended = True


def count_held_gpus(endpoint: str | None = None) -> GpusCounted:
    """The GPUs of this driver's job. `endpoint` is the job's name if the job serves."""
    if endpoint is None:
        held = sum(_count_group(group) for group in get_own_groups().values())
        held += sum(resources.get("GPU", 0) for resources, _ in private.list_own_actors())
        held += _count_task_gpus()
        held += sum(count() for count in list(_other_drivers))
    else:
        held = _count_endpoint_gpus(endpoint)

    borrowed = sum(count() for count in list(_borrowers))
    if find_driver_markers().has_passed():
        borrowed = held
    # A lease outlasts its workers by a moment. Four digits are Ray's precision for fractions of a GPU.
    return GpusCounted(round(held, 4), round(min(borrowed, held), 4))


@contextmanager
def count_as_held(count: CountGpus) -> Iterator[None]:
    """Within the block, the job also holds the GPUs that `count` returns, which belong to other Ray drivers."""
    _other_drivers.append(count)
    try:
        yield
    finally:
        _other_drivers.remove(count)


@contextmanager
def count_as_borrowed(count: CountGpus) -> Iterator[None]:
    """Within the block, `count` returns how many of the job's GPUs are borrowed."""
    _borrowers.append(count)
    try:
        yield
    finally:
        _borrowers.remove(count)


@contextmanager
def post_task_gpus() -> Iterator[None]:
    """Call this in a Ray task. It tells the driver of the task's GPUs, since Ray lists only actors and groups."""
    if not ray.is_initialized() or get_current_placement_group() is not None:
        yield
        return
    context = ray.get_runtime_context()
    key = f"{_get_tasks_prefix()}{context.get_task_id()}"  # a retry has the same id, and replaces a dead task's post
    private.write_value(NAMESPACE, key, json.dumps(context.get_assigned_resources().get("GPU", 0)).encode())
    try:
        yield
    finally:
        private.delete_values(NAMESPACE, key)


def _get_tasks_prefix() -> str:
    return _TASKS.format(ray.get_runtime_context().get_job_id())


def _count_task_gpus() -> float:
    keys = private.list_keys(NAMESPACE, _get_tasks_prefix())
    return sum(json.loads(private.read_value(NAMESPACE, key) or b"0") for key in keys)


def _count_group(group: Mapping[str, Any]) -> float:
    return sum(worker.request.gpus for worker in list_group_workers(group))


def _count_endpoint_gpus(endpoint: str) -> float:
    """Ray takes the replicas of all endpoints for those of the driver that started Ray Serve, so Ray Serve is asked."""
    # Ray Serve names its groups. A group without a name is the reservation of an endpoint that starts.
    held = sum(_count_group(group) for group in get_own_groups().values() if not group["name"])

    groups = {group["name"]: group for group in placement_group_table().values() if group["state"] == "CREATED"}
    for name, deployment in list_deployments(private.read_serve_details()):
        if name != endpoint:
            continue
        for replica in deployment["replicas"]:
            group = groups.get(replica.get("actor_name") or None)
            if group is not None:  # the replica spans nodes
                held += _count_group(group)
            elif replica.get("node_id"):
                held += read_replica_request(deployment).gpus
    return held
