"""Base of the experiment trackers: services or viewers that show the metrics of many runs.

A tracker receives events only after they were written to the run folder, so its failure cannot affect the run.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, ClassVar, Protocol, Self

from lmray.config import ComponentConfig, Name, OmitDefaultFromRunKey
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
    """The tracker's id for the run, by which it can be reopened."""
    last_step: int
    """The last step that the tracker reports to have; 0 if it has none or cannot tell."""

    def log(self, step: int, time_s: float, metrics: Mapping[str, float]) -> None:
        """Sends the metrics of one step, taken at Unix time `time_s`."""
        ...

    def flush(self) -> None:
        """Returns once everything logged is persisted, as far as the tracker can guarantee."""
        ...

    def finish(self, status: str) -> None:
        """Ends the session as `succeeded`, `stopped` (it may be reopened), or `failed`."""
        ...


class Tracker(ComponentConfig):
    """Base class of trackers. Secrets are never fields: its library reads them from the worker's environment."""

    package: ClassVar[str] = ""
    """The optional package that it needs; empty if lmray's dependencies suffice."""

    group: Annotated[Name | None, OmitDefaultFromRunKey()] = None
    """Run group: its runs are shown side by side, with their hyperparameters. Default for a trial: its sweep's name."""

    def with_group(self, group: str) -> Self:
        """This tracker with `group`, unless it already has one."""
        return self.model_copy(update={"group": self.group or group})

    def check(self) -> None:
        """Raises ConfigError if the package that it needs is not installed."""
        if self.package and find_spec(self.package) is None:
            hint = 'pip install "lmray[trackers]", here and on the workers, or leave it out of `report_to`'
            raise ConfigError("report_to", f"`{self.name}` needs the package `{self.package}`", hint=hint)

    @abstractmethod
    def open(self, run: TrackedRun, *, session_id: str | None, after: int) -> TrackerSession:
        """Opens `run`, or resumes its session `session_id`, which has received the steps up to `after`."""
        raise NotImplementedError
