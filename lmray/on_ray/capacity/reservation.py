"""Waits for nodes in the driver, with a placement group.

A pending group makes the autoscaler add nodes, a placed one holds them during planning, and Ray removes it when the
driver exits. It is released just before the workers start, which hold the nodes from then on.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from ray.util.placement_group import PlacementGroup, placement_group, remove_placement_group

from lmray.common.logs import get_logger
from lmray.errors import CapacityError, RemoteError
from lmray.launcher.resources import resolve_resources
from lmray.launcher.supervised import SupervisedProcess
from lmray.on_ray import private
from lmray.on_ray.capacity.claimant import WorkerClaim
from lmray.on_ray.cluster import get_job_api, read_cluster, read_cluster_resources
from lmray.on_ray.dashboard.queue_state import READ_ERRORS, QueueReader, make_fetch, to_worker_request
from lmray.on_ray.jobs.queue import WaitLog, check_fits, check_node_timeout
from lmray.on_ray.leasing.lease_board import is_replica_waiting
from lmray.on_ray.placement import count_workers, to_bundle
from lmray.scheduling.admission import list_endpoints
from lmray.scheduling.endpoints import Blockage, Capacity
from lmray.scheduling.queue import PLACED_MESSAGE, WAIT_PREFIX, Cluster, ResourceRequest, to_request, to_rollout_request
from lmray.store.metrics.polling import polling
from lmray.store.runs.storage import RunStorage

if TYPE_CHECKING:
    from lmray.job import BatchJob, EvaluateJob, Resources, TrainJob


WorkerJob = TypeVar("WorkerJob", bound="TrainJob | EvaluateJob | BatchJob")
"""A job whose `resources` describe its workers."""
POLL_S = 1
QUIET_S = 3.0
"""A shorter wait is not reported."""
ENDPOINTS_POLL_S = 10.0
logger = get_logger(__name__)


class _BlockedError(Exception):
    """The workers that were to be reserved cannot fit beside the cluster's endpoints."""


class _YieldingGroup:
    """A placement group that is not pending while resources are freed for others: Ray might give them to it. While a
    job's group waits, its `claim` takes back what others have borrowed."""

    def __init__(self, ask: Callable[[], PlacementGroup], *, is_endpoint: bool, claim: WorkerClaim | None = None):
        self._claim = claim
        self._ask = ask
        self._is_endpoint = is_endpoint
        self._group: PlacementGroup | None = None

    @property
    def is_withdrawn(self) -> bool:
        return self._group is None

    def wait(self, timeout_s: int) -> bool:
        """Whether the group is placed within that time."""
        claim = self._claim
        if not self._is_endpoint and (is_replica_waiting() or (claim is not None and claim.must_withdraw)):
            self.remove()
            time.sleep(timeout_s)
        else:
            if self._group is None:
                self._group = self._ask()
            if self._group.wait(timeout_s):
                return True

        if claim is not None:
            claim.poll()
        return False

    def remove(self) -> None:
        if self._group is not None:
            remove_placement_group(self._group)
        self._group = None


def read_capacity() -> Capacity:
    """The connected cluster and its endpoints, as the queue sees them: a job must not ask Ray for more than the queue
    has reckoned with. A cluster without a dashboard has no queue, and counts as having no endpoints."""
    cluster = read_cluster()
    api = get_job_api()
    if api is None:
        return Capacity(cluster)

    try:
        state = QueueReader(make_fetch(api.url, private.get_auth_headers()), cluster).read()
    except READ_ERRORS as error:
        logger.warning(f"the cluster did not say what its endpoints hold: {error}")
        return Capacity(cluster)
    return Capacity(cluster, list_endpoints(state))


def resolve_on_cluster(job: WorkerJob) -> WorkerJob:
    """`job` with its resources resolved for the current nodes. Raises CapacityError if its workers do not fit."""
    selected = read_cluster_resources().select(job.resources)
    job = resolve_resources(job, selected.nodes)
    request = to_request(job.resources)
    resources = job.resources
    fit = selected.count_workers(cpus=request.cpus or 1, gpus=request.gpus, memory_bytes=request.memory_bytes)
    if fit < request.workers:
        found = f"{resources.rollout_workers} in addition to {resources.workers} training worker(s), but only {fit} fit"
        raise CapacityError("resources.rollout_workers", found, hint="ask for fewer or smaller workers")

    large = to_rollout_request(resources)
    fit = selected.count_workers(cpus=large.cpus or 1, gpus=large.gpus, memory_bytes=large.memory_bytes)
    if fit < large.workers:
        found = f"{large.describe()}, each on one node, but only {fit} fit"
        raise CapacityError("resources.gpus_per_rollout_worker", found, hint="ask for fewer GPUs, or use larger nodes")
    return job


@contextmanager
def reserve_workers(
    job: WorkerJob, storage: RunStorage, *, should_stop: Callable[[], bool] = lambda: False, has_fitted: bool = False
) -> Iterator[WorkerJob]:
    """Reserves the job's minimum number of workers, and yields the job with its resources resolved. See `reserve` for
    `has_fitted`."""

    def hold(resources: Resources, *, can_shrink: bool = False) -> AbstractContextManager[None]:
        return reserve(
            to_request(resources),
            check=lambda: resolve_on_cluster(job),
            large=to_rollout_request(resources) if resources.gpus_per_rollout_worker else None,
            storage=storage,
            should_stop=should_stop,
            can_shrink=can_shrink,
            has_fitted=has_fitted,
        )

    if job.resources.cpus_per_worker is not None:
        with hold(job.resources):
            yield resolve_on_cluster(job)
        return

    with ExitStack() as stack:
        while True:
            with hold(job.resources):  # the default depends on nodes that may have to be added first
                resolved = _choose_cores(job)
            with suppress(_BlockedError):  # an endpoint has come or grown since, so the cores are shared out again
                stack.enter_context(hold(resolved.resources, can_shrink=True))
                break
        yield resolve_on_cluster(resolved)


def _choose_cores(job: WorkerJob) -> WorkerJob:
    """`job`, which has no `cpus_per_worker`, with its workers' share of the cores that the endpoints leave."""
    max_cores = resolve_on_cluster(job).resources.cpus_per_worker
    assert max_cores is not None
    cores = read_capacity().share_cores(to_request(job.resources), max_cores)
    if cores < max_cores:
        logger.info(f"note: beside the cluster's endpoints, each worker gets {cores} core(s) instead of {max_cores}")
    resources = job.resources.model_copy(update={"cpus_per_worker": cores})
    return job.model_copy(update={"resources": resources})


@contextmanager
def reserve(
    request: ResourceRequest,
    *,
    check: Callable[[], object],
    bundles: Sequence[Mapping[str, float]] = (),
    large: ResourceRequest | None = None,
    storage: RunStorage | None = None,
    should_stop: Callable[[], bool] = lambda: False,
    can_shrink: bool = False,
    has_fitted: bool = False,
) -> Iterator[None]:
    """Waits until the minimum workers, or a federation's `bundles`, are placed, and holds them within the block.

    `check` raises if the current nodes are too small; it is called if no others can be added. Also raises CapacityError
    if the autoscaler's node types are too small, no node arrives in time, or the run in `storage` is already active;
    RemoteError on `should_stop`. `can_shrink`: raise _BlockedError instead of waiting for an endpoint to end.
    `large` are rollout workers, each of which takes on one node what several workers of `request` would.
    `has_fitted`: the workers have run before, so missing nodes are awaited without a limit, as Ray Train does."""
    if not has_fitted:
        _check_capacity(request, read_cluster(), check)
        if large is not None:
            _check_capacity(large, read_cluster(), check)
    requested = [{name: amount for name, amount in bundle.items() if amount} for bundle in bundles]
    requested = requested or list_bundles(request, large)
    selectors: Any = [dict(request.label_selector)] * len(requested) if request.label_selector else None
    ask = partial(placement_group, requested, strategy="PACK", bundle_label_selector=selectors)
    claim = WorkerClaim(_group_by_size(requested, request))
    is_endpoint = request.parts > 0
    group = _YieldingGroup(ask, is_endpoint=is_endpoint, claim=None if is_endpoint else claim)
    try:
        started = had_nodes = time.monotonic()
        wait = WaitLog(PLACED_MESSAGE)
        blockage = None
        endpoints_due = started
        while not group.wait(POLL_S):
            if should_stop():
                raise RemoteError("resources", "the job was stopped while it waited for them")
            cluster = read_cluster()
            now = time.monotonic()
            if now - started < QUIET_S:
                continue
            if not wait.reason:
                if not has_fitted:
                    _check_capacity(request, cluster, check)  # a new cluster reports late that it is static
                if storage is not None:
                    with storage.write_lock():  # the same job started twice would wait for itself
                        pass
            had_nodes = now if has_fitted or has_nodes(request, cluster) else had_nodes
            check_node_timeout(request, cluster, waited_s=now - had_nodes)
            if group.is_withdrawn:
                wait.set(f"{WAIT_PREFIX}a replica or an earlier job to take the resources that are freed for it")
                continue
            if bundles:
                wait.set(f"{WAIT_PREFIX}capacity for {len(bundles)} sites")
                continue

            if now >= endpoints_due:
                blockage = _find_blockage(request)
                endpoints_due = time.monotonic() + ENDPOINTS_POLL_S
            if blockage is not None and can_shrink:
                wait.set("")
                raise _BlockedError
            wait.set(str(blockage or _describe_claim(claim, request, cluster)))
        claim.end()
        wait.set("")
        yield
    finally:
        claim.end()
        group.remove()


def _group_by_size(bundles: Sequence[Mapping[str, float]], request: ResourceRequest) -> list[ResourceRequest]:
    """The `bundles` as one request for each size, largest first. Each selects the nodes that `request` selects."""
    groups = []
    for size, count in Counter(map(to_worker_request, bundles)).items():
        selected = replace(size, accelerator_type=request.accelerator_type, label_selector=request.label_selector)
        groups.append(replace(selected, workers=count, max_workers=count))
    return sorted(groups, key=lambda group: (group.gpus, group.cpus or 0), reverse=True)


def _describe_claim(claim: WorkerClaim, request: ResourceRequest, cluster: Cluster) -> str:
    return claim.reason if claim.reason and has_nodes(request, cluster) else describe_wait(request, cluster)


def list_bundles(request: ResourceRequest, large: ResourceRequest | None) -> list[dict[str, float]]:
    if large is None:
        return [to_bundle(request)] * request.workers
    num_others = request.workers - large.workers * round(large.gpus / request.gpus)
    return [to_bundle(large)] * large.workers + [to_bundle(request)] * num_others


@contextmanager
def report_waiting(request: ResourceRequest, *, every_s: float = 5.0) -> Iterator[None]:
    """Logs when the job loses its capacity after the reservation, as when a node fails: Ray waits silently. Borrowed
    work then gives way to the job again."""
    claim = WorkerClaim(_group_by_size([to_bundle(request)] * request.workers, request))
    num_short = 0
    wait = WaitLog(PLACED_MESSAGE)

    def poll() -> None:
        nonlocal num_short
        with suppress(Exception):  # the cluster is gone, which the job itself reports
            num_short = num_short + 1 if count_workers(request) < request.workers else 0
            if num_short >= 2:  # once may be lag in Ray's view of resources
                claim.poll()
            if num_short == 2:
                wait.set(str(_find_blockage(request) or _describe_claim(claim, request, read_cluster())))
            elif not num_short:
                claim.end()
                wait.set("")

    try:
        with polling(poll, interval_s=every_s, name="lmray-waiting", wait_s=every_s):
            yield
    finally:
        claim.end()


def has_nodes(request: ResourceRequest, cluster: Cluster) -> bool:
    """Whether the current nodes, busy or not, fit the minimum workers."""
    return sum(map(request.count_workers, cluster.nodes)) >= request.workers


def describe_wait(request: ResourceRequest, cluster: Cluster) -> str:
    missing = "the autoscaler is asked for nodes" if cluster.is_autoscaled else "nodes are missing"
    cause = "other jobs use the nodes that fit" if has_nodes(request, cluster) else missing
    return f"{WAIT_PREFIX}{request.describe()}: {cause}"


def _find_blockage(request: ResourceRequest) -> Blockage | None:
    if request.parts:  # an endpoint that starts would find itself in its way
        return None
    return read_capacity().find_blockage(request)


def _check_capacity(request: ResourceRequest, cluster: Cluster, check: Callable[[], object]) -> None:
    if SupervisedProcess.is_restarted():  # the previous driver may have died with nodes that will return
        return
    check_fits(request, cluster) if cluster.is_autoscaled else check()
