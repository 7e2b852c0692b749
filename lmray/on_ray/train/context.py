"""The run context inside a Ray Train worker: the run folder is kept as `LocalContext` keeps it, by rank 0.

Nothing is reported to Ray Train. Its own register of checkpoints would be a second truth: it takes up an upload some
time after `ray.train.report` returned, so a kill in between loses a checkpoint that is whole; and a register that a
kill cut off, or another version of Ray wrote, keeps a run from starting.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

import ray.train

from lmray.context import WRITER_LOCK, WRITER_WAIT_S
from lmray.on_ray.driver_log import say_to_driver
from lmray.on_ray.metrics import RunGauges
from lmray.on_ray.train.preemption import PreemptionNotice
from lmray.runs.storage import FolderHome, Home
from lmray.storage.retry import Patience
from lmray.train.group import GroupContext


class RayContext(GroupContext):
    """One Ray Train worker's `RunContext`."""

    def __init__(self, folder: Path, *, device: str, threads: int, home: Home | None = None):
        place, home = ray.train.get_context(), home or FolderHome(folder)
        patience = Patience(say=lambda text: say_to_driver(home.place, text))
        super().__init__(
            folder,
            rank=place.get_world_rank(),
            world_size=place.get_world_size(),
            scratch=Path(tempfile.mkdtemp(prefix="lmray-")),
            device=device,
            threads=threads,
            stop=home.is_asked_to_stop,
            warned=PreemptionNotice(patience.say),
            patience=patience,
            home=home,
        )
        self._held, self._gauges = ExitStack(), RunGauges(folder)

    def report(self, step: int, metrics: Mapping[str, float]) -> None:
        super().report(step, metrics)
        if self.rank == 0:
            self._gauges.report(step, metrics)

    def open(self) -> None:
        """Waits until no worker of an earlier attempt writes here. Raises CapacityError where one still does,
        ConfigError where the workers do not share the run folder."""
        self.agreed(
            lambda: self._held.enter_context(self.home.only_writer(lock_name=WRITER_LOCK, wait_s=WRITER_WAIT_S))
        )
        self.keep(self._held)

    def close(self, error: BaseException | None = None) -> None:
        """Removes the scratch folder and lets the next writer in. `error`: what ended the work."""
        shutil.rmtree(self.scratch, ignore_errors=True)
        self._held.__exit__(type(error) if error else None, error, None)
