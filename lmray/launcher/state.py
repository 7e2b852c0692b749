"""A job's record, and the pure function that takes it from state to state. See docs/job-runner.md."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from lmray.metrics.progress_state import ProgressState

State = Literal["waiting", "running", "stopping", "succeeded", "failed", "stopped", "lost"]
FINAL_STATES = ("succeeded", "failed", "stopped", "lost")


@dataclass(frozen=True)
class DriverAttempt:
    """One process that the supervisor has started for the job."""

    started_at: float
    ended_at: float | None = None
    cause: str = ""
    """Why it died; empty while it runs, and if it ended by itself."""
    max_failures: int = 0
    """How many deaths in a row are followed by a restart."""
    has_saved: bool = False
    """It finished a part of the work, so earlier deaths no longer count."""
    resumed_step: int | None = None


@dataclass(frozen=True)
class JobRecord:
    """All that is known of a job. Only the process `pid` writes it. Times are seconds since the epoch."""

    id: str
    """That of its Ray submission, if it has one."""
    created_at: float
    updated_at: float = 0.0
    host: str = ""
    pid: int = 0
    pid_namespace: int = 0
    kind: str = ""
    name: str = ""
    owner: str = ""
    resources: Mapping[str, str] = field(default_factory=dict)
    """`ResourceRequest.to_metadata`."""
    retries: int = 0
    """Restarts of a driver that has not named its own `max_failures`."""
    state: State = "running"
    wait_reason: str = ""
    attempts: tuple[DriverAttempt, ...] = ()
    progress: ProgressState | None = None
    loss: float | None = None
    outcome: Mapping[str, Any] | None = None
    """What `lmray run --json` prints."""

    @property
    def has_ended(self) -> bool:
        return self.state in FINAL_STATES

    @property
    def has_driver(self) -> bool:
        return bool(self.attempts) and self.attempts[-1].ended_at is None

    @property
    def may_launch(self) -> bool:
        """Whether a driver is due: the first, or the successor of one that died."""
        if self.state not in ("waiting", "running") or self.outcome is not None or self.has_driver:
            return False
        if not self.attempts:
            return True
        since = max((index for index, attempt in enumerate(self.attempts) if attempt.has_saved), default=0)
        return bool(self.attempts[-1].cause) and len(self.attempts) - since <= self.attempts[-1].max_failures


@dataclass(frozen=True)
class Described:
    """What the job is. An endpoint says it again after an update."""

    kind: str
    name: str
    owner: str
    resources: Mapping[str, str]
    storage: str
    """The location of the store that keeps the record."""


@dataclass(frozen=True)
class Waiting:
    reason: str
    """Like `waits for 2 GPUs; next in line`. Empty when the wait is over."""


@dataclass(frozen=True)
class Launched:
    attempt: int
    """0 for the first."""


@dataclass(frozen=True)
class Started:
    """The driver has begun work that it can resume."""

    name: str
    folder: str
    max_failures: int
    saves_on_stop: bool = True
    """Stopping takes a while, because a checkpoint is saved first."""


@dataclass(frozen=True)
class Resumed:
    step: int


@dataclass(frozen=True)
class Saved:
    """The driver has finished a part of the work for good."""


@dataclass(frozen=True)
class Returned:
    outcome: Mapping[str, Any]


@dataclass(frozen=True)
class Exited:
    attempt: int
    cause: str = ""
    """See `DriverAttempt.cause`."""


@dataclass(frozen=True)
class StopRequested:
    pass


@dataclass(frozen=True)
class Ended:
    """The supervisor is done with the job."""

    is_lost: bool = False
    """It has vanished instead, as a reader concludes."""


Event = (
    Described
    | Waiting
    | Launched
    | Started
    | Resumed
    | Saved
    | ProgressState
    | Returned
    | Exited
    | StopRequested
    | Ended
)


def transition(record: JobRecord, event: Event, now: float) -> JobRecord:
    """The record after `event`. An event that is repeated, or that comes too late, changes nothing."""
    if record.has_ended:
        return record
    match event:
        case Described():
            return replace(record, kind=event.kind, name=event.name, owner=event.owner, resources=event.resources)
        case Waiting():
            return _set_wait_reason(record, event.reason)
        case Launched() if record.may_launch and event.attempt == len(record.attempts):
            attempt = DriverAttempt(now, max_failures=record.retries)
            return replace(_set_wait_reason(record, ""), attempts=(*record.attempts, attempt))
        case Started():
            return _change_attempt(record, max_failures=event.max_failures)
        case Resumed():
            return _change_attempt(record, resumed_step=event.step)
        case Saved():
            return _change_attempt(record, has_saved=True)
        case ProgressState():
            return replace(record, progress=event, loss=record.loss if event.loss is None else event.loss)
        case Returned():
            return replace(record, outcome=event.outcome)
        case Exited() if record.has_driver and event.attempt == len(record.attempts) - 1:
            return _change_attempt(_set_wait_reason(record, ""), ended_at=now, cause=event.cause)
        case StopRequested():
            return replace(record, state="stopping", wait_reason="")
        case Ended():
            ended = replace(_change_attempt(record, ended_at=now), wait_reason="", updated_at=now)
            return replace(ended, state=_choose_final_state(record, is_lost=event.is_lost))
    return record


def _set_wait_reason(record: JobRecord, reason: str) -> JobRecord:
    if record.state == "stopping":
        return record
    return replace(record, state="waiting" if reason else "running", wait_reason=reason)


def _change_attempt(record: JobRecord, **changes: Any) -> JobRecord:
    if not record.has_driver:
        return record
    return replace(record, attempts=(*record.attempts[:-1], replace(record.attempts[-1], **changes)))


def _choose_final_state(record: JobRecord, *, is_lost: bool) -> State:
    if record.outcome is not None:
        return "succeeded" if record.outcome["status"] == "already-done" else record.outcome["status"]
    if is_lost:
        return "lost"
    if record.state == "stopping":
        return "stopped"
    return "failed" if record.attempts and record.attempts[-1].cause else "succeeded"


def explain(record: JobRecord) -> str:
    """The answer to "why is my job not running?", to follow "The job". Empty if it runs undisturbed, or ran so."""
    if record.state == "failed":
        parts = [f"failed: {(record.outcome or {}).get('error') or 'see its result'}"]
    elif record.state == "lost":
        parts = [f"lost its process {record.pid} on {record.host}; the same command resumes it"]
    elif record.state == "stopping":
        parts = ["is stopping"]
    else:
        parts = [record.wait_reason] if record.wait_reason else []
    if causes := [f"attempt {number} {one.cause}" for number, one in enumerate(record.attempts[:-1], 1)]:
        step = record.attempts[-1].resumed_step
        parts.append(f"was restarted{'' if step is None else f' from step {step}'} after {', '.join(causes[-3:])}")
    return "; it ".join(parts)
