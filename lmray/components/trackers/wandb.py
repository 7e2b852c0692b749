"""Weights & Biases tracking: online, or offline in the run folder for `wandb sync`."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, ClassVar, Literal

from lmray.common.redaction import redact_urls
from lmray.components.trackers.base import TrackedRun, Tracker, TrackerSession

if TYPE_CHECKING:
    from wandb import Run


class Wandb(Tracker):
    """Logs the run to a Weights & Biases project. The key comes from `WANDB_API_KEY` or `wandb login` on the worker."""

    package: ClassVar[str] = "wandb"

    project: str = "lmray"
    """Name of the Weights & Biases project."""
    entity: str | None = None
    """The user or team that owns the project. Default: the owner of the API key."""
    mode: Literal["online", "offline"] = "online"
    """Sync mode. `offline` sends nothing; upload later with `wandb sync RUN_FOLDER/wandb/offline-run-*`."""

    def open(self, run: TrackedRun, *, session_id: str | None, after: int) -> TrackerSession:
        import wandb

        # Metrics only: no console, no git state, no code leaves the machine.
        settings = wandb.Settings(console="off", silent=True, disable_git=True, disable_code=True)
        if redact_urls(sys.argv) != sys.argv:  # the metadata that wandb collects has the command line
            settings.x_disable_meta = True
        opened = wandb.init(
            project=self.project,
            entity=self.entity,
            name=run.name,
            group=self.group,
            id=session_id,
            resume="allow" if session_id else None,
            dir=str(run.folder),
            config=dict(run.fields),
            mode=self.mode,
            reinit="create_new",
            settings=settings,
        )
        return _WandbSession(opened)


class _WandbSession:
    """Metrics are on disk when `log` returns; the library uploads them from there."""

    def __init__(self, run: Run):
        self.id = run.id
        self._run = run
        self.last_step = max(0, run.step - 1)  # `run.step` is the next step

    def log(self, step: int, time_s: float, metrics: Mapping[str, float]) -> None:
        self._run.log({name.replace(".", "/", 1): value for name, value in metrics.items()}, step=step)

    def flush(self) -> None:
        pass  # the library has no such call

    def finish(self, status: str) -> None:
        self._run.finish(exit_code=0 if status == "succeeded" else 1)
