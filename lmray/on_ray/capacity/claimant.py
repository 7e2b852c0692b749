"""A driver's side of `allocate`: it reads what is pending and held in Ray, and leaves notices for its own claims.

Every driver with a pending claim makes the same choice for all claims, and acts on its own part of it.
"""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from lmray.common.logs import get_logger
from lmray.launcher.preemption import JOB_PREFIX, Notice, find_inbox
from lmray.on_ray import private
from lmray.on_ray.cluster import get_job_api, read_cluster
from lmray.on_ray.dashboard.queue_state import READ_ERRORS, QueueReader, make_fetch
from lmray.on_ray.leasing import lease_board
from lmray.on_ray.leasing.lease_board import JobPost
from lmray.on_ray.placement import read_free_nodes
from lmray.scheduling.allocation import Allocation, allocate
from lmray.scheduling.line import QueueState
from lmray.scheduling.preemption import (
    MIN_SAVE_DEADLINE_S,
    Lease,
    PendingClaim,
    PendingWorkers,
    Rank,
    Usage,
    compute_save_deadline_s,
)
from lmray.scheduling.queue import Cluster, ResourceRequest

LINGER_S = 8.0
"""How long a lease that has ended still counts as about to be free. Ray takes a moment to free its resources, and
another to show that the claim has them; without this, a second job would go for the same claim."""
QUEUE_POLL_S = 3.0
REQUEUE_AFTER_S = 10.0
"""A job goes back to the queue only if it has had no room for this long, since Ray's view lags."""
VICTIMS = {
    "trial": "a borrowed trial of job {}",
    "extra_workers": "an extra worker of job {}",
    "job": "all of job {}",
    "further_replica": "a further replica of endpoint `{}`",
    "first_replica": "the replica of endpoint `{}`, which has no minimum,",
}
logger = get_logger(__name__)


class Claimant:
    """Frees resources for the claims of one endpoint or job, which notices call `name`."""

    def __init__(self, name: str, clock: Callable[[], float] = time.time):
        self._name = name
        self._clock = clock
        self._reader: QueueReader | None = None
        self._queue = QueueState((), Cluster(()))
        self._queue_due_s = -math.inf
        self._chosen = set[str]()
        """The ids of the leases that the last call of `give_notices` got."""
        self._ending: dict[str, tuple[Lease, float]] = {}
        """The leases with a notice by their ids, each with the time at which it was last seen."""

    @property
    def has_ending_leases(self) -> bool:
        return bool(self._ending)

    def forget(self) -> None:
        """Call this when no claim is pending any more."""
        self._chosen.clear()
        self._ending.clear()

    def allocate(
        self, pending: Sequence[PendingClaim], replicas: Sequence[Lease] = (), *, ahead_s: float = 0.0
    ) -> Allocation:
        """`allocate` on the connected cluster, as it would decide in `ahead_s`. `replicas` are the replicas' leases."""
        posts = lease_board.read_job_posts()
        leases = [*replicas, *(lease for post in posts for lease in post.leases)]
        kept = [lease for post in posts for lease in post.kept]
        now_s = self._clock()
        usage = Usage(pending, self._add_ending(leases, now_s), read_free_nodes(), now_s + ahead_s, kept)
        return allocate(self.read_queue(), usage)

    def give_notices(self, victims: Sequence[Lease]) -> list[Lease]:
        """Ends the `victims` that the last call got too, and returns them. The caller stops the replicas among them.

        Between the two calls, other claims leave Ray's queue. And a claim that has only seemed to wait, because Ray's
        view lags, is seen to have its place.
        """
        confirmed = [lease for lease in victims if lease.id in self._chosen]
        self._chosen = {lease.id for lease in victims}

        now_s = self._clock()
        subject = "the job waits" if self._name.startswith(JOB_PREFIX) else f"{self._name}: a replica waits"
        for lease in confirmed:
            notice = Notice(self._name, now_s + compute_save_deadline_s(lease))
            if lease.rank < Rank.JOB or lease_board.write_notice(lease.id, notice):
                logger.info(f"{subject}, so {VICTIMS[lease.kind].format(lease.job_id)} gives way")
            self._ending[lease.id] = replace(lease, preempted_by=self._name), now_s
        return confirmed

    def read_queue(self) -> QueueState:
        """The queue as of a few seconds ago. Replicas must get resources while the dashboard is down or missing."""
        cluster = read_cluster()
        if self._clock() >= self._queue_due_s:
            if self._reader is None and (api := get_job_api()) is not None:
                self._reader = QueueReader(make_fetch(api.url, private.get_auth_headers()), cluster)
            if self._reader is not None:
                with suppress(*READ_ERRORS):
                    self._queue = self._reader.read()
            self._queue_due_s = self._clock() + QUEUE_POLL_S
        return replace(self._queue, cluster=cluster)

    def _add_ending(self, leases: Sequence[Lease], now_s: float) -> list[Lease]:
        """The live `leases`, and those that have ended after a notice within the last LINGER_S."""
        ending_jobs = {one.job_id: one.preempted_by for one in leases if one.kind == "job" and one.preempted_by}
        for lease in leases:
            claimant = lease.preempted_by or ending_jobs.get(lease.job_id)
            if claimant:
                self._ending[lease.id] = replace(lease, preempted_by=claimant), now_s

        self._ending = {id: entry for id, entry in self._ending.items() if now_s - entry[1] < LINGER_S}
        return [*(lease for lease, _ in self._ending.values()), *(one for one in leases if one.id not in self._ending)]


class WorkerClaim:
    """The claim of an admitted job on `workers`, of which each has one size. Call `poll` while they are pending."""

    def __init__(self, workers: Sequence[ResourceRequest], clock: Callable[[], float] = time.time):
        self.must_withdraw = False
        """Whether Ray might give the workers what is being freed for another job."""
        self.reason = ""
        """Who holds the GPUs; empty if the job takes no part in the queue."""
        self._workers = workers
        self._clock = clock
        self._job_id = _get_submission_id()
        self._post_id = ""
        self._claimant = Claimant(JOB_PREFIX + self._job_id, clock)
        self._since_s: float | None = None
        self._had_room_s = -math.inf
        self._has_warned = False

    def poll(self) -> None:
        try:
            self._claim()
        except Exception as error:  # the head may be unavailable, and the next poll may succeed
            if not self._has_warned:
                logger.warning(f"for now, no borrowed work gives way to this job: {type(error).__name__}: {error}")
            self._has_warned = True
            self.must_withdraw = False

    def end(self) -> None:
        """Call this once the workers are placed, or not wanted any more."""
        if self._since_s is not None:
            with suppress(Exception):  # the post is void anyway once this driver has exited
                lease_board.remove_post(self._post_id)
        self._since_s = None
        self._claimant.forget()

    def _claim(self) -> None:
        # A trial's driver, a short command and `lmray run` have had no turn in the queue.
        if not self._job_id:
            return
        own = next((job for job in self._claimant.read_queue().jobs if job.id == self._job_id), None)
        if own is None or own.request is None or not own.request.workers:
            return

        now_s = self._clock()
        if self._since_s is None:
            self._post_id = lease_board.make_post_id()
            self._since_s = now_s
            self._had_room_s = now_s
        claims = tuple(PendingWorkers(self._job_id, request, self._since_s) for request in self._workers)
        lease_board.write_post(self._post_id, JobPost(self._job_id, pending=claims))

        allocation = self._claimant.allocate(
            [*lease_board.read_pending_replicas(), *lease_board.read_pending_workers()]
        )
        victims = [one.lease for one in allocation.preemptions if one.rank == Rank.JOB and one.endpoint == self._job_id]
        self._claimant.give_notices(victims)
        self.must_withdraw = any(claim in allocation.withheld for claim in claims)
        waits = [allocation.claim_waits[claim] for claim in claims if claim in allocation.claim_waits]
        self.reason = waits[0].reason if waits and self._workers[0].gpus else ""

        inbox = find_inbox()
        if self._job_id not in allocation.requeued:
            self._had_room_s = now_s
        elif inbox is not None and now_s - self._had_room_s >= REQUEUE_AFTER_S and inbox.read() is None:
            inbox.write(Notice(allocation.requeued[self._job_id], now_s + MIN_SAVE_DEADLINE_S))


def _get_submission_id() -> str:
    """This job's id in the queue; empty if it was not submitted."""
    metadata = json.loads(os.environ.get(private.JOB_CONFIG_VARIABLE, "{}")).get("metadata") or {}
    return metadata.get("job_submission_id", "")
