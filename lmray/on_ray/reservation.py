"""Waiting for nodes, in the driver of every kind of job.

A job asks for its workers with a placement group: a pending one makes the autoscaler add nodes, a placed one keeps them
while the job is planned for them, and Ray removes it with the driver, however that ends. It is released just before the
workers start, which hold the nodes from then on.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from ray.util.placement_group import placement_group, remove_placement_group

from lmray.errors import CapacityError, RemoteError
from lmray.launcher.resources import placed as placed_on
from lmray.launcher.supervised import Child
from lmray.metrics.polling import looking
from lmray.on_ray.cluster import cluster_resources, read_cluster
from lmray.on_ray.jobs.supervisor import check_fits, check_node_timeout
from lmray.on_ray.placement import count_workers, to_bundle
from lmray.runs.storage import Home
from lmray.scheduling.queue import PLACED, WAITS, Cluster, Needs, to_needs
from lmray.storage.retry import say_on_stderr

POLL_S = 1
QUIET_S = 3.0
"""A shorter wait is not reported."""


def placed(job: Any) -> Any:
    """`job` as the present nodes run it. Raises CapacityError where they have no room for its workers."""
    selected = cluster_resources().select(job.resources)
    job = placed_on(job, selected.nodes)
    own, resources = to_needs(job.resources), job.resources
    if (room := selected.room_for(cpus=own.cpus or 1, gpus=own.gpus, memory_bytes=own.memory_bytes)) < own.workers:
        found = f"{resources.answer_workers} beside {resources.workers} that train, and there is room for {room} in all"
        raise CapacityError("resources.answer_workers", found, hint="ask for fewer, or for smaller ones")
    return job


@contextmanager
def reserve_workers(job: Any, home: Home, *, ended: Callable[[], bool] = lambda: False) -> Iterator[Any]:
    """Holds room for the job's fewest workers, and gives the job with their share of the nodes' cores."""
    how: dict[str, Any] = {"check": lambda: placed(job), "home": home, "ended": ended}
    if job.resources.cpus_per_worker is None:  # the share depends on nodes that may have to come first
        with reserve(to_needs(job.resources), **how):
            job = placed(job)
    with reserve(to_needs(job.resources), **how):
        yield placed(job)


@contextmanager
def reserve(
    own: Needs,
    *,
    check: Callable[[], object],
    bundles: Sequence[Mapping[str, float]] = (),
    home: Home | None = None,
    ended: Callable[[], bool] = lambda: False,
) -> Iterator[None]:
    """Waits until the fewest workers, or the `bundles` of a federation's sites, are placed; holds them in the block.

    `check` raises CapacityError if the present nodes are too small; it is called where no others can come. Raises
    CapacityError too where the autoscaler's node types are too small, no node comes in time, or another process runs
    in `home` already; RemoteError once the job has `ended`.
    """
    _check_capacity(own, read_cluster(), check)
    asked = [{name: amount for name, amount in one.items() if amount} for one in bundles]
    asked = asked or [to_bundle(own)] * own.workers
    selectors: Any = [dict(own.label_selector)] * len(asked) if own.label_selector else None
    group = placement_group(asked, strategy="PACK", bundle_label_selector=selectors)
    try:
        began = had_nodes = time.monotonic()
        reported = ""
        while not group.wait(POLL_S):
            if ended():
                raise RemoteError("resources", "the job was stopped while it waited for them")
            cluster, now = read_cluster(), time.monotonic()
            if now - began < QUIET_S:
                continue
            if not reported:
                _check_capacity(own, cluster, check)  # a cluster that has just started says late that it is static
                _check_not_running(home)
            had_nodes = now if has_nodes(own, cluster) else had_nodes
            check_node_timeout(own, cluster, waited_s=now - had_nodes)
            reason = f"{WAITS}room for {len(bundles)} sites" if bundles else describe_wait(own, cluster)
            if reason != reported:
                say_on_stderr(reported := reason)
        if reported:
            say_on_stderr(PLACED)
        yield
    finally:
        remove_placement_group(group)


@contextmanager
def report_waiting(own: Needs, *, every_s: float = 5.0) -> Iterator[None]:
    """Reports when the job has lost its room after the reservation, as to a node's failure: Ray waits silently."""
    num_short = 0

    def look() -> None:
        nonlocal num_short
        with suppress(Exception):  # the cluster is gone, which the job itself reports
            was_reported = num_short >= 2
            num_short = num_short + 1 if count_workers(own) < own.workers else 0
            if num_short == 2:  # once may be the delay of Ray's view of resources
                say_on_stderr(describe_wait(own, read_cluster()))
            elif was_reported and not num_short:
                say_on_stderr(PLACED)

    with looking(look, every_s=every_s, name="lmray-waiting", wait_s=every_s):
        yield


def has_nodes(own: Needs, cluster: Cluster) -> bool:
    """Whether the present nodes fit the fewest workers, busy or not."""
    return sum(map(own.count_workers, cluster.machines)) >= own.workers


def describe_wait(own: Needs, cluster: Cluster) -> str:
    missing = "the autoscaler is asked for nodes" if cluster.grows else "nodes are missing"
    return f"{WAITS}{own.describe()}: {'other jobs use the nodes that fit' if has_nodes(own, cluster) else missing}"


def _check_capacity(own: Needs, cluster: Cluster, check: Callable[[], object]) -> None:
    if Child.own is not None and Child.own.attempt:  # the driver before may have died with nodes that come back
        return
    check_fits(own, cluster) if cluster.grows else check()


def _check_not_running(home: Home | None) -> None:
    """The same job started twice would wait for itself."""
    if home is not None:
        with home.only_writer():
            pass
