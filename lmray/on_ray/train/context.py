"""The run context of a Ray Train worker. Rank 0 maintains the run folder, as in `LocalContext`.

Nothing is reported to Ray Train, whose checkpoint index would be a second source of truth: it lags behind
`ray.train.report`, so a kill loses a complete checkpoint, and a truncated or incompatible index blocks a restart.
"""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

import ray.train

from lmray.common.units import human_seconds
from lmray.context import WRITER_WAIT_S
from lmray.on_ray.metrics import RunGauges
from lmray.on_ray.private import get_preemption_info
from lmray.store.runs.storage import FolderRunStorage, RunStorage
from lmray.store.storage.files import WRITER_LOCK
from lmray.train.group import GroupContext


class RayContext(GroupContext):
    """One Ray Train worker's `RunContext`."""

    def __init__(self, folder: Path, *, device: str, threads: int, storage: RunStorage | None = None):
        train_context = ray.train.get_context()
        storage = storage or FolderRunStorage(folder)
        super().__init__(
            folder,
            rank=train_context.get_world_rank(),
            world_size=train_context.get_world_size(),
            scratch=Path(tempfile.mkdtemp(prefix="lmray-")),
            device=device,
            threads=threads,
            stop=storage.is_stop_requested,
            preemption_notice=self._has_new_preemption_notice,
            run_storage=storage,
        )
        self._stack = ExitStack()
        self._gauges = RunGauges(folder)
        self._last_notice: ray.train.PreemptionInfo | None = None

    def _has_new_preemption_notice(self) -> bool:
        """True once per notice that a node (spot instance, drained node) is about to be preempted."""
        notice = get_preemption_info()
        if notice is None or notice == self._last_notice:
            return False
        self._last_notice = notice
        ranks = ", ".join(map(str, notice.preempted_ranks))
        deadline_ms = notice.deadline_ms
        when = f"in {human_seconds(max(0.0, deadline_ms / 1000 - time.time()))}" if deadline_ms else "soon"
        self.retry.log(f"notice: the node of worker {ranks} will be preempted {when}; saving the last finished step")
        return True

    def report(self, step: int, metrics: Mapping[str, float]) -> None:
        super().report(step, metrics)
        if self.rank == 0:
            self._gauges.report(step, metrics)

    def open(self) -> None:
        """Takes the worker's lock. Raises CapacityError if an earlier attempt's worker still holds it, ConfigError if
        the workers do not share the run folder."""
        self.broadcast_from_rank0(
            lambda: self._stack.enter_context(self.run_storage.write_lock(lock_name=WRITER_LOCK, wait_s=WRITER_WAIT_S))
        )
        self.start_syncing(self._stack)

    def close(self, error: BaseException | None = None) -> None:
        """Removes the scratch folder and releases the lock. `error`: the exception that ended the work."""
        shutil.rmtree(self.scratch, ignore_errors=True)
        if error is None:
            self._stack.close()
        else:  # a context manager replaces the error's traceback with the one that it is given
            self._stack.__exit__(type(error), error, error.__traceback__)
