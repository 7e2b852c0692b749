"""The cluster's job queue as a gateway sees it. `lmray.on_ray.jobs.ray_queue` implements it by the Ray Jobs API."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, Protocol

from lmray.scheduling.queue import Placement, ResourceRequest

SubmissionState = Literal["unknown", "active", "stopped", "ended"]
"""`unknown`: never submitted, or not since the cluster's restart. `active`: waiting or running. `ended`: by itself,
with or without success."""
Progress = Literal["waiting", "skipped", "started"]
"""How far an active submission is. `waiting`: being checked, or in line. `skipped`: it cannot fit until an endpoint
ends or a node comes, and the queue passes it over."""


@dataclass(frozen=True)
class Submission:
    """A process that runs one lmray job."""

    id: str
    arguments: tuple[str, ...]
    """Arguments of `python`."""
    kind: str
    name: str
    """The name that `lmray jobs list` shows, together with `kind`."""
    request: ResourceRequest
    actor: str = ""
    """The name under which the audit log records what the job does."""
    placement: Placement = "auto"
    data_cache: str = ""
    """The folder in which all its processes cache rows."""


class JobQueue(Protocol):
    """Calls block, and raise RemoteError while the cluster does not respond."""

    def submit(self, submission: Submission) -> None:
        """Starts `submission`, unless one with its id is known."""
        ...

    def get_state(self, id: str) -> SubmissionState: ...

    def get_progress(self, id: str) -> Progress:
        """`waiting` if it is not known."""
        ...

    def stop(self, id: str) -> None:
        """Sends SIGTERM to all processes of an active submission, once however often it is called."""
        ...
