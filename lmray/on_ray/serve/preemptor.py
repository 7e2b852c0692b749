"""An endpoint's side of preemption: its driver sees which replicas wait, and leaves notices for the jobs in their way.

Every endpoint's driver makes the same choice for the replicas of all endpoints, and acts on its own part of it.
"""

from __future__ import annotations

import math
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

from lmray.common.logs import get_logger
from lmray.launcher.preemption import Notice
from lmray.on_ray import lease_board, private
from lmray.on_ray.cluster import read_cluster
from lmray.on_ray.lease_board import EndpointPost, JobPost
from lmray.on_ray.leases import keep_posting
from lmray.on_ray.placement import read_free_nodes
from lmray.on_ray.queue_state import list_deployments, read_replica_request, to_worker_request
from lmray.scheduling.preemption import (
    Lease,
    PendingReplica,
    Preemption,
    ReplicaWait,
    choose_preemptions,
    compute_save_deadline_s,
)
from lmray.scheduling.queue import ResourceRequest

POLL_S = 1.0
LINGER_S = 8.0
"""How long a lease that has ended still counts as about to be free. Ray takes a moment to free its resources, and
another to show that the replica has them; without this, a second job would go for the same replica."""
SPARE_WAIT_S = 120.0
"""How long a rolling update would rather wait for a job's minimum running time than do without a spare replica."""
VICTIMS = {"trial": "a borrowed trial of", "extra_workers": "an extra worker of", "job": "all of"}
logger = get_logger(__name__)
_running = set["Preemptor"]()
"""The preemptors of this process."""

ListWaiting = Callable[[], Mapping[str, ResourceRequest]]
"""Returns the requests of an endpoint's waiting replicas, each under a name that stays while the replica waits."""


class Preemptor:
    """Frees resources for the replicas of one endpoint. While `keeps_room` returns True, jobs stay away from what has
    been freed even if no replica waits."""

    def __init__(
        self,
        endpoint: str,
        list_waiting: ListWaiting,
        *,
        keeps_room: Callable[[], bool] = lambda: False,
        clock: Callable[[], float] = time.time,
        on_waits: Callable[[Mapping[str, ReplicaWait]], None] = lambda waits: None,
    ):
        self._on_waits = on_waits
        """Called after each poll with the wait of each application's first waiting replica, by the application's
        name. The name is empty while a new endpoint waits for the nodes of its first replicas."""
        self._endpoint = endpoint
        self._list_waiting = list_waiting
        self._keeps_room = keeps_room
        self._clock = clock
        self._post_id = lease_board.make_post_id()
        self._post = EndpointPost()
        self._since_s: dict[str, float] = {}
        self._chosen = set[str]()
        """The ids of the leases that the last poll chose."""
        self._ending: dict[str, tuple[Lease, float]] = {}
        """The leases with a notice by their ids, each with the time at which it was last seen."""

    @contextmanager
    def run(self) -> Iterator[None]:
        """Polls in a thread within the block."""
        loss = f"no job gives way to endpoint `{self._endpoint}`"
        _running.add(self)
        try:
            with keep_posting(self._post_id, self.poll, interval_s=POLL_S, loss=loss):
                yield
        finally:
            _running.discard(self)

    def poll(self) -> None:
        try:
            self._preempt()
        except Exception:
            self._publish(EndpointPost())  # or all jobs would go on waiting for this endpoint
            raise

    def _preempt(self) -> None:
        waiting = self._list_waiting()
        now_s = self._clock()
        self._since_s = {name: self._since_s.get(name, now_s) for name in waiting}
        pending = tuple(PendingReplica(self._endpoint, waiting[name], since) for name, since in self._since_s.items())
        if not pending:
            self._chosen.clear()
            self._ending.clear()
            self._publish(EndpointPost(is_preempting=self._post.is_preempting and self._keeps_room()))
            return

        posts = lease_board.read_job_posts()
        ended = self._list_ended(posts, now_s)
        others = [replica for replica in lease_board.read_pending_replicas() if replica.endpoint != self._endpoint]
        preemptions = _choose([*pending, *others], posts, ended, now_s=now_s)
        victims = [one.lease for one in preemptions if one.endpoint == self._endpoint]
        self._publish(EndpointPost(pending, is_preempting=bool(victims or self._ending)))

        # A lease must be chosen twice in a row. In between, the jobs withdraw their pending requests, and a replica
        # that has only seemed to wait, because Ray's view lags, is seen to have its place.
        for lease in victims:
            if lease.id in self._chosen:
                self._give_notice(lease, now_s)
        self._chosen = {lease.id for lease in victims}

    def _list_ended(self, posts: Sequence[JobPost], now_s: float) -> list[Lease]:
        """The leases that have ended after a notice, within the last LINGER_S."""
        live = {lease.id: lease for post in posts for lease in post.leases}
        ending_jobs = {one.job_id: one.preempted_by for one in live.values() if one.kind == "job" and one.preempted_by}
        for lease in live.values():
            endpoint = lease.preempted_by or ending_jobs.get(lease.job_id)
            if endpoint:
                self._ending[lease.id] = replace(lease, preempted_by=endpoint), now_s

        self._ending = {
            id: (lease, seen_s) for id, (lease, seen_s) in self._ending.items() if now_s - seen_s < LINGER_S
        }
        return [lease for lease, _ in self._ending.values() if lease.id not in live]

    def _give_notice(self, lease: Lease, now_s: float) -> None:
        if lease_board.write_notice(lease.id, Notice(self._endpoint, now_s + compute_save_deadline_s(lease))):
            logger.info(f"{self._endpoint}: a replica waits, so {VICTIMS[lease.kind]} job {lease.job_id} gives way")
        self._ending[lease.id] = replace(lease, preempted_by=self._endpoint), now_s

    def _publish(self, post: EndpointPost) -> None:
        if post != EndpointPost():
            lease_board.write_post(self._post_id, post)
        elif self._post != post:
            lease_board.remove_post(self._post_id)
        self._post = post


def _choose(
    pending: Sequence[PendingReplica], posts: Sequence[JobPost], ended: Sequence[Lease], *, now_s: float
) -> list[Preemption]:
    """`choose_preemptions` on the connected cluster. An elastic job frees all its workers for a moment when it shrinks,
    so one that is not preemptible is left alone if the waiting replicas would also take its minimum workers."""
    if not any(post.leases for post in posts):
        return []
    free = read_free_nodes()
    cluster = read_cluster()
    while True:
        leases = [lease for post in posts for lease in post.leases]
        kept = [replace(lease, priority=sys.maxsize) for post in posts for lease in post.kept]
        preemptions = choose_preemptions(pending, [*ended, *leases, *kept], free, cluster, now_s=now_s)
        endangered = {one.lease.job_id for one in preemptions if one.lease in kept}
        if not endangered:
            return preemptions
        posts = [_withhold_workers(post) if post.job_id in endangered else post for post in posts]


def _withhold_workers(post: JobPost) -> JobPost:
    leases = tuple(lease for lease in post.leases if lease.kind != "extra_workers" or lease.preempted_by)
    return replace(post, leases=leases, kept=())


def can_free(request: ResourceRequest) -> bool:
    """Whether jobs would soon give way to replicas with this request. False without a driver that asks them to."""
    if not _running:
        return False
    replica = PendingReplica("", request, since_s=-math.inf)
    return bool(_choose([replica], lease_board.read_job_posts(), (), now_s=time.time() + SPARE_WAIT_S))


def list_waiting_replicas(endpoint: str) -> dict[str, ResourceRequest]:
    """The endpoint's replicas and gateways that wait for resources, by their actors' names."""
    shapes, groups = private.read_unmet_demand()
    demand = Counter[ResourceRequest]()
    for resources, count in shapes:
        demand[to_worker_request(resources)] += count
    # Ray Serve's details are expensive, so they are read only if something waits and something may give way.
    has_demand = bool(groups) or any(count and any(request.size) for request, count in demand.items())
    if not has_demand or not (lease_board.read_leases() or lease_board.is_replica_waiting()):
        return {}

    unplaced = []
    for name, deployment in list_deployments(private.read_serve_details()):
        for replica in deployment["replicas"]:
            if replica["state"] == "STARTING" and not replica.get("node_id"):
                unplaced.append((replica["start_time_s"], replica["actor_name"], name, deployment))

    # Ray Serve learns a replica's node only once its process runs, which can be minutes after it got its resources. So
    # of those without a node, only as many wait as Ray has demand for: the newest.
    waiting = {}
    for _, actor, name, deployment in sorted(unplaced, key=lambda entry: entry[:2], reverse=True):
        request = read_replica_request(deployment)
        shape = replace(request, accelerator_type=None, label_selector={})
        if actor in groups:  # it spans nodes, with one bundle on each
            bundles = groups[actor]
            selection = {"accelerator_type": request.accelerator_type, "label_selector": request.label_selector}
            request = replace(
                to_worker_request(bundles[0]), workers=len(bundles), max_workers=len(bundles), **selection
            )
        elif demand[shape] and any(shape.size):
            demand[shape] -= 1
        else:
            continue
        if name == endpoint:
            waiting[actor] = request
    return waiting


def has_replicas(endpoint: str) -> bool:
    """Whether Ray Serve has asked Ray for a replica of one of the endpoint's models."""
    applications = private.read_serve_details().get("applications", {})
    models = [application for name, application in applications.items() if name.startswith(f"{endpoint}:")]
    return any(deployment["replicas"] for model in models for deployment in model["deployments"].values())
