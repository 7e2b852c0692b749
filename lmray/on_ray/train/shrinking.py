"""How an elastic run gives workers to an endpoint: all workers save and exit, the replica takes its place, and the run
starts again with the workers that fit. Ray Train's own resizing would end the workers without a checkpoint.

Imports no torch, since Ray Train's controller calls `count_unpromised_workers`.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping

from lmray.common.logs import get_logger
from lmray.launcher.preemption import Notice, describe_claimant
from lmray.launcher.retries import NoticeState
from lmray.on_ray.leasing.lease_board import is_replica_waiting
from lmray.on_ray.placement import count_workers, remove_leaked_groups
from lmray.scheduling.queue import ResourceRequest
from lmray.store.runs.storage import RunStorage

logger = get_logger(__name__)


def count_unpromised_workers(request: ResourceRequest) -> int:
    """`count_workers`, but 0 while resources are freed for a replica. Ray Train then neither starts nor resizes."""
    return 0 if is_replica_waiting() else count_workers(request)


class Shrinker:
    """Stops the workers of the run in `storage` when they get a notice. Thread-safe."""

    def __init__(self, storage: RunStorage):
        self._storage = storage
        self._lock = threading.Lock()
        self._handled = set[str]()
        self._deadline_s: float | None = None
        """Set while the workers are stopping for a notice."""
        self._has_ended_workers = False
        self._is_canceled = False

    def handle(self, notices: Mapping[str, Notice]) -> None:
        """Asks the workers to stop for a new notice, and ends them once its deadline has passed."""
        with self._lock:
            new = [notice for name, notice in notices.items() if name not in self._handled]
            if new and self._deadline_s is None:
                self._storage.request_stop()
                self._deadline_s = min(notice.deadline_s for notice in new)
                logger.info(
                    f"{describe_claimant(new[0].endpoint)} needs resources: saving, to go on with fewer workers"
                )
            self._handled.update(notices)

            if self._deadline_s is not None and time.time() >= self._deadline_s and not self._has_ended_workers:
                logger.warning("the workers did not save in time; they restart from the last checkpoint")
                self._has_ended_workers = True
                remove_leaked_groups(set())

    def cancel(self) -> None:
        """Call this before the job itself is asked to stop. The workers are then not started again."""
        with self._lock:
            self._is_canceled = True

    @property
    def has_ended_stopping_workers(self) -> bool:
        """Whether the workers were killed for a notice, and the job itself is stopping."""
        with self._lock:
            return self._is_canceled and self._has_ended_workers

    def take_notice(self) -> NoticeState | None:
        """Call this when the workers have ended. Returns the state of their notice, and clears its stop request, so
        that new workers can train. Returns None if the workers had no notice, or if the job itself is stopping."""
        with self._lock:
            if self._deadline_s is None or self._is_canceled:
                return None
            state = "expired" if self._has_ended_workers else "saving"
            self._storage.clear_stop()
            self._deadline_s = None
            self._has_ended_workers = False
            return state
