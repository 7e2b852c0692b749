"""Base of the experiment trackers: services or viewers that show the metrics of many runs.

A tracker receives events only after they were written to the run folder, so its failure cannot affect the run.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, Protocol, Self

from lmray.config import ComponentConfig, Name
from lmray.errors import ConfigError


@dataclass(frozen=True)
class TrackedRun:
    """The description of a run that a tracker receives before the first step."""

    name: str
    folder: Path
    store: Path
    """The root folder of the run's store."""
    fields: Mapping[str, Any]
    """The job's fields by dotted key."""
    job: str
    """The job as YAML."""


class TrackerSession(Protocol):
    """An open run in a tracker. Used by one thread."""

    id: str
    """The tracker's id for the run. `Tracker.open` gets this id to reopen the run."""
    last_step: int
    """The last step whose metrics the tracker already has. It is 0 if the tracker has no steps, or cannot tell."""

    def log(self, step: int, time_s: float, metrics: Mapping[str, float]) -> None:
        """Sends the metrics of one step, taken at Unix time `time_s`."""
        ...

    def flush(self) -> None:
        """Returns once everything logged is persisted, as far as the tracker can guarantee."""
        ...

    def finish(self, status: str) -> None:
        """Ends the session. `status` is `succeeded`, `stopped` or `failed`. A stopped session may be reopened."""
        ...


class Tracker(ComponentConfig):
    """Base class of trackers, which send a run's metrics to a service or a viewer.

    Secrets are never fields. The tracker's library reads secrets from the worker's environment.
    """

    package: ClassVar[str] = ""
    """The optional package that the tracker needs. It is empty if lmray's dependencies suffice."""

    group: Name | None = None
    """Run group: its runs are shown side by side, with their hyperparameters. Default for a trial: its sweep's name."""

    def with_group(self, group: str) -> Self:
        """Returns a copy of the tracker in `group`. A tracker that already has a group keeps its group."""
        return self.model_copy(update={"group": self.group or group})

    def check(self) -> None:
        """Raises ConfigError if `package` is not installed."""
        if self.package and find_spec(self.package) is None:
            hint = 'pip install "lmray[trackers]", here and on the workers, or leave it out of `report_to`'
            raise ConfigError("report_to", f"`{self.name}` needs the package `{self.package}`", hint=hint)

    @abstractmethod
    def open(self, run: TrackedRun, *, session_id: str | None, after: int) -> TrackerSession:
        """Opens a new session for a run, or reopens the run's earlier session.

        Args:
            run: The description of the run.
            session_id: The `id` of the session to reopen, or None for a new session.
            after: The last step that the earlier session has received.
        """
        raise NotImplementedError
