"""Waits for nodes in the driver, with a placement group.

A pending group makes the autoscaler add nodes, a placed one holds them during planning, and Ray removes it when the
driver exits. It is released just before the workers start, which hold the nodes from then on.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from ray.util.placement_group import placement_group, remove_placement_group

from lmray.errors import CapacityError, RemoteError
from lmray.launcher.resources import resolve_resources
from lmray.launcher.supervised import SupervisedProcess
from lmray.metrics.polling import polling
from lmray.on_ray.cluster import read_cluster, read_cluster_resources
from lmray.on_ray.jobs.queue import WaitLog, check_fits, check_node_timeout
from lmray.on_ray.placement import count_workers, to_bundle
from lmray.runs.storage import RunStorage
from lmray.scheduling.queue import PLACED_MESSAGE, WAIT_PREFIX, Cluster, ResourceRequest, to_request

POLL_S = 1
QUIET_S = 3.0
"""A shorter wait is not reported."""


def resolve_on_cluster(job: Any) -> Any:
    """`job` with its resources resolved for the current nodes. Raises CapacityError if its workers do not fit."""
    selected = read_cluster_resources().select(job.resources)
    job = resolve_resources(job, selected.nodes)
    request = to_request(job.resources)
    resources = job.resources
    fit = selected.count_workers(cpus=request.cpus or 1, gpus=request.gpus, memory_bytes=request.memory_bytes)
    if fit < request.workers:
        found = f"{resources.rollout_workers} in addition to {resources.workers} training worker(s), but only {fit} fit"
        raise CapacityError("resources.rollout_workers", found, hint="ask for fewer or smaller workers")
    return job


@contextmanager
def reserve_workers(job: Any, storage: RunStorage, *, should_stop: Callable[[], bool] = lambda: False) -> Iterator[Any]:
    """Reserves the job's minimum number of workers, and yields the job with its resources resolved."""
    hold = partial(reserve, check=lambda: resolve_on_cluster(job), storage=storage, should_stop=should_stop)
    if job.resources.cpus_per_worker is None:  # the default depends on nodes that may have to be added first
        with hold(to_request(job.resources)):
            job = resolve_on_cluster(job)
    with hold(to_request(job.resources)):
        yield resolve_on_cluster(job)


@contextmanager
def reserve(
    request: ResourceRequest,
    *,
    check: Callable[[], object],
    bundles: Sequence[Mapping[str, float]] = (),
    storage: RunStorage | None = None,
    should_stop: Callable[[], bool] = lambda: False,
) -> Iterator[None]:
    """Waits until the minimum workers, or a federation's `bundles`, are placed, and holds them within the block.

    `check` raises if the current nodes are too small; it is called if no others can be added. Also raises CapacityError
    if the autoscaler's node types are too small, no node arrives in time, or the run in `storage` is already active;
    RemoteError on `should_stop`."""
    _check_capacity(request, read_cluster(), check)
    requested = [{name: amount for name, amount in bundle.items() if amount} for bundle in bundles]
    requested = requested or [to_bundle(request)] * request.workers
    selectors: Any = [dict(request.label_selector)] * len(requested) if request.label_selector else None
    group = placement_group(requested, strategy="PACK", bundle_label_selector=selectors)
    try:
        started = had_nodes = time.monotonic()
        wait = WaitLog(PLACED_MESSAGE)
        while not group.wait(POLL_S):
            if should_stop():
                raise RemoteError("resources", "the job was stopped while it waited for them")
            cluster = read_cluster()
            now = time.monotonic()
            if now - started < QUIET_S:
                continue
            if not wait.reason:
                _check_capacity(request, cluster, check)  # a new cluster reports late that it is static
                if storage is not None:
                    with storage.write_lock():  # the same job started twice would wait for itself
                        pass
            had_nodes = now if has_nodes(request, cluster) else had_nodes
            check_node_timeout(request, cluster, waited_s=now - had_nodes)
            reason = f"{WAIT_PREFIX}capacity for {len(bundles)} sites" if bundles else describe_wait(request, cluster)
            wait.set(reason)
        wait.set("")
        yield
    finally:
        remove_placement_group(group)


@contextmanager
def report_waiting(request: ResourceRequest, *, every_s: float = 5.0) -> Iterator[None]:
    """Logs when the job loses its capacity after the reservation, as when a node fails: Ray waits silently."""
    num_short = 0
    wait = WaitLog(PLACED_MESSAGE)

    def poll() -> None:
        nonlocal num_short
        with suppress(Exception):  # the cluster is gone, which the job itself reports
            num_short = num_short + 1 if count_workers(request) < request.workers else 0
            if num_short == 2:  # once may be lag in Ray's view of resources
                wait.set(describe_wait(request, read_cluster()))
            elif not num_short:
                wait.set("")

    with polling(poll, interval_s=every_s, name="lmray-waiting", wait_s=every_s):
        yield


def has_nodes(request: ResourceRequest, cluster: Cluster) -> bool:
    """Whether the current nodes, busy or not, fit the minimum workers."""
    return sum(map(request.count_workers, cluster.nodes)) >= request.workers


def describe_wait(request: ResourceRequest, cluster: Cluster) -> str:
    missing = "the autoscaler is asked for nodes" if cluster.is_autoscaled else "nodes are missing"
    cause = "other jobs use the nodes that fit" if has_nodes(request, cluster) else missing
    return f"{WAIT_PREFIX}{request.describe()}: {cause}"


def _check_capacity(request: ResourceRequest, cluster: Cluster, check: Callable[[], object]) -> None:
    if SupervisedProcess.is_restarted():  # the previous driver may have died with nodes that will return
        return
    check_fits(request, cluster) if cluster.is_autoscaled else check()
