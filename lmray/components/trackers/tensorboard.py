"""TensorBoard: event files that `tensorboard --logdir STORE/runs` shows."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any

from lmray.components.trackers.base import TrackedRun, Tracker, TrackerSession
from lmray.config import HoldsPath


class Tensorboard(Tracker):
    """Writes TensorBoard event files into the run folder, or into a folder for all runs."""

    logdir: Annotated[str | None, HoldsPath(is_output=True)] = None
    """Log directory, with a subfolder `GROUP/NAME` or `NAME` for each run. Default: `tensorboard` in the run folder."""

    def check(self) -> None:
        import_module("tensorboardX")  # a missing library fails the plan, before a run is left untracked

    def open(self, run: TrackedRun, *, session_id: str | None, after: int) -> TrackerSession:
        shared = Path(self.logdir or "", self.group or "", run.name).expanduser()
        folder = shared if self.logdir else run.folder / "tensorboard"
        session = _TensorboardSession(folder, run, after=after, is_resumed=session_id is not None)
        if self.group and session_id is None:
            session.log_hyperparameters(run.fields)
        return session


class _TensorboardSession:
    """Each session writes its own file. A resumed one records the step from which it supersedes the earlier ones."""

    last_step = 0

    def __init__(self, folder: Path, run: TrackedRun, *, after: int, is_resumed: bool):
        from tensorboardX import SummaryWriter

        self.id = str(folder)
        # The library names files by second and host; they are read in the order of their names.
        suffix = f".{after:08d}-{secrets.token_hex(4)}"
        self._writer = SummaryWriter(self.id, purge_step=after + 1 if is_resumed else None, filename_suffix=suffix)
        if not is_resumed:
            self._writer.add_text("job", f"```yaml\n{run.job}\n```", 0)

    def log_hyperparameters(self, fields: Mapping[str, Any]) -> None:
        """Fills the HParams tab. Only the session's start is written: TensorBoard then finds the metrics itself."""
        from tensorboardX.summary import hparams

        plain = {key: value if isinstance(value, int | float | str) else str(value) for key, value in fields.items()}
        _, session_start, _ = hparams(plain, {})
        assert self._writer.file_writer is not None
        self._writer.file_writer.add_summary(session_start)

    def log(self, step: int, time_s: float, metrics: Mapping[str, float]) -> None:
        for name, value in metrics.items():
            self._writer.add_scalar(name.replace(".", "/", 1), value, step, walltime=time_s)  # a slash makes groups

    def flush(self) -> None:
        self._writer.flush()

    def finish(self, status: str) -> None:
        self._writer.close()
