"""A job's side of preemption: its driver says which of its workers may be taken, and learns when they are."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import count
from typing import Literal

import ray

from lmray.common.logs import get_logger
from lmray.launcher.preemption import Notice, find_inbox
from lmray.on_ray import private
from lmray.on_ray.leasing import lease_board
from lmray.on_ray.leasing.held_gpus import count_as_borrowed
from lmray.on_ray.leasing.lease_board import JobPost
from lmray.scheduling.endpoints import Replica
from lmray.scheduling.preemption import Lease
from lmray.store.metrics.polling import polling

POLL_S = 0.5
logger = get_logger(__name__)


def get_job_id() -> str:
    """This job's id in the queue; that of its Ray driver if it was not submitted."""
    metadata = json.loads(os.environ.get(private.JOB_CONFIG_VARIABLE, "{}")).get("metadata") or {}
    return metadata.get("job_submission_id") or ray.get_runtime_context().get_job_id()


class LeaseHolder:
    """The leases of one driver, by names of its own choice. Thread-safe. Only `sync` talks to the cluster."""

    def __init__(self, job_id: str, post_id: str, priority: int, *, clock: Callable[[], float] = time.time):
        self.job_id = job_id
        self._post_id = post_id
        self._inbox = find_inbox()
        self._priority = priority if self._inbox is None else self._inbox.priority
        self._clock = clock
        self._lock = threading.Lock()
        self._numbers = count()
        self._leases: dict[str, Lease] = {}
        self._notices: dict[str, Notice] = {}
        self._wanted_trials: int | None = None

    def hold(self, name: str, kind: Literal["trial", "extra_workers", "job"], workers: Sequence[Replica]) -> None:
        """Begins the lease `name` now, or changes its workers. A lease of the kind `job` is offered only if the job is
        preemptible. Its notice goes to the supervisor, which stops the driver as `lmray jobs stop` does."""
        with self._lock:
            if name in self._leases:
                self._leases[name] = replace(self._leases[name], kind=kind, workers=tuple(workers))
                return
            self._leases[name] = Lease(
                id=f"{self._post_id}{next(self._numbers)}/",  # new, so that no earlier notice applies
                job_id=self.job_id,
                kind=kind,
                workers=tuple(workers),
                priority=self._priority,
                started_s=self._clock(),
                start_cost_s=None,
            )

    def mark_working(self, name: str) -> None:
        """Notes that the workers of a lease have finished a step. The first call measures what their start cost."""
        with self._lock:
            lease = self._leases.get(name)
            if lease is not None and lease.start_cost_s is None:
                self._leases[name] = replace(lease, start_cost_s=self._clock() - lease.started_s)

    def set_save_cost(self, name: str, save_cost_s: float) -> None:
        """Says how long the workers of a lease need for one checkpoint, if there is a lease of that name."""
        with self._lock:
            if name in self._leases:
                self._leases[name] = replace(self._leases[name], save_cost_s=save_cost_s)

    def release(self, name: str) -> None:
        """Ends a lease, if there is one of that name. Call it once Ray has been told to free its workers."""
        with self._lock:
            self._leases.pop(name, None)

    def count_borrowed_gpus(self) -> float:
        """The GPUs of the borrowed trials and the extra workers."""
        with self._lock:
            return sum(lease.gpus for lease in self._leases.values() if lease.kind != "job")

    def want_trials(self, num_trials: int) -> None:
        """Tells the other sweeps how many trials this one could use; see `read_wanted_trials`."""
        self._wanted_trials = num_trials

    def get_notices(self) -> dict[str, Notice]:
        """The notices for borrowed trials and extra workers, by the lease's name."""
        with self._lock:
            ids = {name: lease.id for name, lease in self._leases.items() if lease.kind != "job"}
            return {name: self._notices[id] for name, id in ids.items() if id in self._notices}

    def sync(self) -> None:
        """Posts the leases, and fetches their notices."""
        with self._lock:
            leases = list(self._leases.values())
        offered = {lease.id: lease for lease in leases if lease.kind != "job" or self._inbox is not None}
        kept = ()
        if any(lease.kind == "extra_workers" for lease in leases):
            kept = tuple(lease for lease in leases if lease.id not in offered)
        lease_board.write_post(self._post_id, JobPost(self.job_id, tuple(offered.values()), kept, self._wanted_trials))

        notices = lease_board.read_notices(self._post_id)
        with self._lock:
            self._notices = notices
        for id, notice in notices.items():
            if id not in offered:
                lease_board.remove_notice(id)
            elif offered[id].kind == "job" and self._inbox is not None:
                self._inbox.write(notice)


@contextmanager
def hold_leases(priority: int, *, update: Callable[[LeaseHolder], None] = lambda holder: None) -> Iterator[LeaseHolder]:
    """Yields a holder that a thread syncs, each time after calling `update`. All its leases end with the block."""
    post_id = lease_board.make_post_id()
    holder = LeaseHolder(get_job_id(), post_id, priority)

    def poll() -> None:
        update(holder)
        holder.sync()

    with (
        keep_posting(post_id, poll, interval_s=POLL_S, loss="this job cannot give way to endpoints and jobs"),
        count_as_borrowed(holder.count_borrowed_gpus),
    ):
        yield holder


@contextmanager
def keep_posting(post_id: str, poll: Callable[[], None], *, interval_s: float, loss: str) -> Iterator[None]:
    """Calls `poll` in a thread within the block, and then removes the post. `loss`: what it means if `poll` fails."""
    has_warned = False
    has_ended = False

    def try_poll() -> None:
        nonlocal has_warned
        if not ray.is_initialized():  # a call would start another Ray
            return
        if has_ended:  # in this thread, since the call blocks if the head is gone
            with suppress(Exception):  # the post is void anyway once this driver has exited
                lease_board.remove_post(post_id)
            return

        try:
            poll()
        except Exception as error:  # the head may be unavailable, and the next poll may succeed
            if not has_warned:
                logger.warning(f"for now, {loss}: {type(error).__name__}: {error}")
            has_warned = True
        else:
            has_warned = False

    with polling(try_poll, interval_s=interval_s, name="lmray-leases", wait_s=10 * interval_s):
        try:
            yield
        finally:
            has_ended = True
