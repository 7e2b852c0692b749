"""A job's record, the events that change it, and `transition`, the pure function that applies an event.

The driver is the process that runs the job. The supervisor starts it, restarts it if it dies, and keeps the record.
lmray/launcher/README.md has a diagram of the states.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from lmray.launcher.preemption import describe_claimant
from lmray.store.metrics.progress_state import ProgressState

State = Literal["waiting", "running", "stopping", "succeeded", "failed", "stopped", "lost"]
MODULES_FOLDER = "lmray-py-modules"
"""The folder of a job's files that holds the `py_modules` which were uploaded with its submission."""
FINAL_STATES = ("succeeded", "failed", "stopped", "lost")
Origin = Literal["", "local", "submission", "pipeline", "managed"]
"""What started a job, which decides who resumes it.

A `local` job is resumed by its own command, a `submission` by `lmray jobs resume`, and a step by its `pipeline`. A
`managed` job is resumed by its manager, such as the team service or KubeRay. Empty: not recorded.
"""


@dataclass(frozen=True)
class DriverAttempt:
    """One process that the supervisor has started for the job."""

    started_at: float
    ended_at: float | None = None
    cause: str = ""
    """Why the driver died or had to stop; empty while it runs, and if it ended by itself."""
    max_failures: int = 0
    """How many deaths in a row are followed by a restart."""
    has_saved: bool = False
    """Whether the driver saved a part of the work, so that earlier deaths no longer count."""
    resumed_step: int | None = None
    """The step of the checkpoint that the driver resumed from, if any."""
    preempted_by: str = ""
    """The endpoint or `job:ID` that preempted the driver, if any. A preemption does not use up a retry."""
    worker_failure: str = ""
    """The last failure of one of the driver's workers, which the driver itself may have outlived."""


@dataclass(frozen=True)
class JobRecord:
    """All that is known of a job.

    While the process `pid` lives, no other process writes the record. Times are seconds since the epoch.
    """

    id: str
    """The job's id. A submitted job has the id of its Ray submission."""
    created_at: float
    updated_at: float = 0.0
    host: str = ""
    pid: int = 0
    pid_namespace: int = 0
    """The Linux PID namespace of `pid`: in another container, the same number is another process."""
    kind: str = ""
    name: str = ""
    owner: str = ""
    resources: Mapping[str, str] = field(default_factory=dict)
    """The job's resource request, as `ResourceRequest.to_metadata` encodes it."""
    retries: int = 0
    """How often a driver is restarted, unless it reports its own `max_failures` with `Started`."""
    state: State = "running"
    wait_reason: str = ""
    attempts: tuple[DriverAttempt, ...] = ()
    progress: ProgressState | None = None
    loss: float | None = None
    """The last loss that was reported; a later `progress` may have none."""
    outcome: Mapping[str, Any] | None = None
    """The job's result, as `lmray run --json` prints it."""
    origin: Origin = ""
    submitted_at: float = 0.0
    """When Ray took the submission, which decides its place in the queue; 0 if that is unknown."""
    has_job_file: bool = False
    """Whether the store has all that is needed to run the job again; see `lmray.launcher.job_files`."""
    restart: bool = False
    """Whether the job was started with `--restart`."""
    has_archived: bool = False
    """Whether the job has archived the earlier run. The run that exists now is this job's own, and is resumed."""
    is_interrupted: bool = False
    """Whether the job was told to stop because its machine or cluster shuts down."""
    resumes: str = ""
    """`TIME-ID` of the record that this job resumes, if any."""
    had_turn: bool = False
    """Whether this job resumes a lost job that had already left the queue."""
    resumed_as: str = ""
    """The id under which the job is submitted again.

    It is written before the submission, so that two commands cannot both resume the job.
    """
    resumed_at: float = 0.0
    lmray_version: str = ""
    """The version of lmray that runs the job. Empty: not recorded."""
    preempted_by: str = ""
    """The endpoint or `job:ID` to which the job gives way, from the notice until its next driver starts."""
    failures: Mapping[str, int] = field(default_factory=dict)
    """How many failures on Ray have counted toward `resources.max_failures`, by the name of the run, or by `SWEEP/ID`
    for a trial. Each new driver goes on from these counts."""
    save_cost_s: float = 0.0
    """The time that the driver's workers are expected to need for one checkpoint; 0 if they save nothing large."""
    gpus: float | None = None
    """The GPUs that the job holds now. None unless a driver counts them, which it does on a cluster with GPUs."""
    borrowed_gpus: float = 0.0
    """The part of `gpus` that the job has borrowed."""

    @property
    def has_ended(self) -> bool:
        return self.state in FINAL_STATES

    @property
    def has_driver(self) -> bool:
        """Whether a driver is running."""
        return bool(self.attempts) and self.attempts[-1].ended_at is None

    @property
    def may_launch(self) -> bool:
        """Whether the supervisor should start a driver now: the first driver, or a replacement for a driver that died
        or was preempted."""
        if self.state not in ("waiting", "running") or self.outcome is not None or self.has_driver:
            return False
        if not self.attempts:
            return True

        last = self.attempts[-1]
        if last.preempted_by:
            return True
        if not last.cause:  # the driver ended by itself
            return False

        # Deaths count from the last attempt that saved work, so a job that keeps advancing is not given up.
        saving_attempts = [index for index, attempt in enumerate(self.attempts) if attempt.has_saved]
        num_deaths = sum(not attempt.preempted_by for attempt in self.attempts[max(saving_attempts, default=0) :])
        return num_deaths <= last.max_failures


@dataclass(frozen=True)
class JobFiles:
    """All that another process needs to run a job again."""

    text: str
    """The resolved job file."""
    files: Mapping[str, Path | bytes] = field(default_factory=dict)
    """Plug-ins, and uploaded inputs and modules, by their path in the working directory of a submission."""
    folder: str = "."
    """The folder where the job's relative paths start, either absolute or within the submission's working directory.
    The paths are not rewritten, because run keys include some of them."""
    runtime_env: Mapping[str, Any] = field(default_factory=dict)
    """The packages and variables that the job's submission asked Ray for, without secrets."""

    def update(self, newer: JobFiles) -> JobFiles:
        """The files of an endpoint's update, `newer`, with what belongs to the submission and not to its job."""
        modules = {place: file for place, file in self.files.items() if place.startswith(f"{MODULES_FOLDER}/")}
        return replace(newer, files={**modules, **newer.files}, runtime_env=self.runtime_env)


@dataclass(frozen=True)
class Described:
    """The job's kind, name, owner and resources are known. An endpoint reports them again after an update."""

    kind: str
    name: str
    owner: str
    resources: Mapping[str, str]
    storage: str
    """The location of the store that keeps the record."""


@dataclass(frozen=True)
class Resolved:
    """The job file has been decoded, and the job's files can be stored.

    Only the first such event counts, unless a later event is an endpoint's update. A restarted driver reports its
    original job again, which must not undo an update.
    """

    job_files: JobFiles
    is_update: bool = False


@dataclass(frozen=True)
class JobFileSaved:
    """The store has the job's files."""


@dataclass(frozen=True)
class Archived:
    """The driver has archived any earlier run, to restart or to retrain. With `is_undone`, it has restored it."""

    is_undone: bool = False


@dataclass(frozen=True)
class Waiting:
    """The job has begun to wait, waits for something else now, or waits no longer."""

    reason: str
    """A phrase such as `waits for 2 GPUs; next in line`; empty when the wait is over."""


@dataclass(frozen=True)
class Launched:
    """The supervisor starts a driver."""

    attempt: int
    """The driver's index in `JobRecord.attempts`."""


@dataclass(frozen=True)
class Started:
    """The driver has begun work that it can resume."""

    name: str
    folder: str
    max_failures: int
    saves_on_stop: bool = True
    """Whether the driver saves a checkpoint before it stops, which takes a while."""


@dataclass(frozen=True)
class Resumed:
    """Training has resumed from the checkpoint of `step`."""

    step: int


@dataclass(frozen=True)
class WorkerFailed:
    """One of the driver's workers has raised an error, or has died."""

    cause: str
    """One line, such as `rank 1 died`."""


@dataclass(frozen=True)
class FailuresCounted:
    """The run or the trial `name` has failed `num_failures` times in all; see `JobRecord.failures`."""

    name: str
    num_failures: int


@dataclass(frozen=True)
class Saved:
    """The driver has saved a part of the work, which a successor need not repeat."""


@dataclass(frozen=True)
class SaveCostEstimated:
    """The driver has a new estimate of `JobRecord.save_cost_s`."""

    save_cost_s: float


@dataclass(frozen=True)
class GpusCounted:
    """The driver has new counts for `JobRecord.gpus` and `JobRecord.borrowed_gpus`."""

    gpus: float | None
    borrowed_gpus: float = 0.0


@dataclass(frozen=True)
class Returned:
    """The job has its result. No further driver is started."""

    outcome: Mapping[str, Any]


@dataclass(frozen=True)
class Exited:
    """The driver's process has ended."""

    attempt: int
    cause: str = ""
    """Why the driver died; empty if it ended by itself."""


@dataclass(frozen=True)
class Preempted:
    """The driver is told to save and exit, since `endpoint` needs its resources. The job then waits for a new turn."""

    endpoint: str
    """An endpoint's name, or `job:ID`."""


@dataclass(frozen=True)
class StopRequested:
    """The job was asked to stop. No further driver is started."""


@dataclass(frozen=True)
class Interrupted:
    """Like `StopRequested`, but nobody wants the job to end: its machine or cluster shuts down. It ends as `lost`."""


@dataclass(frozen=True)
class Ended:
    """The supervisor is done with the job."""

    is_lost: bool = False
    """True if the supervisor has vanished instead of finishing. A reader of the record then applies this event."""


Event = (
    Described
    | Resolved
    | JobFileSaved
    | Archived
    | Waiting
    | Launched
    | Started
    | Resumed
    | WorkerFailed
    | FailuresCounted
    | Saved
    | SaveCostEstimated
    | GpusCounted
    | ProgressState
    | Returned
    | Exited
    | Preempted
    | StopRequested
    | Interrupted
    | Ended
)


def transition(record: JobRecord, event: Event, now: float) -> JobRecord:
    """The record after `event`. An event that is repeated, or that comes too late, changes nothing."""
    if record.has_ended:
        return record

    # The guards on `Launched` and `Exited` drop an event that is repeated or belongs to another attempt.
    match event:
        case Described():
            return replace(record, kind=event.kind, name=event.name, owner=event.owner, resources=event.resources)
        case JobFileSaved():
            return replace(record, has_job_file=True)
        case Archived():
            return replace(record, has_archived=not event.is_undone)
        case Waiting():
            return _set_wait_reason(record, event.reason)
        case Launched() if record.may_launch and event.attempt == len(record.attempts):
            attempt = DriverAttempt(now, max_failures=record.retries)
            running = _set_wait_reason(record, "")
            return replace(running, attempts=(*record.attempts, attempt), preempted_by="")
        case Started():
            return _change_attempt(record, max_failures=event.max_failures)
        case Resumed():
            return _change_attempt(record, resumed_step=event.step)
        case WorkerFailed():
            return _change_attempt(record, worker_failure=event.cause)
        case FailuresCounted() if event.num_failures > record.failures.get(event.name, 0):
            return replace(record, failures={**record.failures, event.name: event.num_failures})
        case Saved():
            return _change_attempt(record, has_saved=True)
        case SaveCostEstimated():
            return replace(record, save_cost_s=event.save_cost_s)
        case GpusCounted():
            return replace(record, gpus=event.gpus, borrowed_gpus=event.borrowed_gpus)
        case ProgressState():
            loss = record.loss if event.loss is None else event.loss
            return replace(record, progress=event, loss=loss)
        case Preempted() if record.has_driver and record.state != "stopping":
            if record.outcome is None and not record.preempted_by:
                return _change_attempt(replace(record, preempted_by=event.endpoint), preempted_by=event.endpoint)
        case Returned():
            # The preemption may have caused an error too. If the error has another cause, the next driver meets it
            # again.
            if _is_giving_way(record) and event.outcome.get("status") in ("stopped", "failed"):
                return record
            return replace(record, outcome=event.outcome)
        case Exited() if record.has_driver and event.attempt == len(record.attempts) - 1:
            record = _forget_workers(record)
            if _is_giving_way(record):
                return _end_preempted_attempt(record, event.cause, now)
            running = _set_wait_reason(record, "")  # what the driver waited for no longer matters
            return _change_attempt(running, ended_at=now, cause=event.cause)
        case StopRequested():
            return replace(record, state="stopping", wait_reason="")
        case Interrupted() if record.state != "stopping":  # a stop that was asked for first still holds
            return replace(record, state="stopping", wait_reason="", is_interrupted=True)
        case Ended():
            state = _choose_final_state(record, is_lost=event.is_lost)
            ended = _change_attempt(_forget_workers(record), ended_at=now)
            return replace(ended, state=state, wait_reason="", updated_at=now)
    return record


def _forget_workers(record: JobRecord) -> JobRecord:
    """The record without what a driver has said of its workers, which end with that driver."""
    return replace(record, save_cost_s=0.0, gpus=None, borrowed_gpus=0.0)


def _is_giving_way(record: JobRecord) -> bool:
    """Whether the running driver stops for an endpoint or a job, and another driver is to follow it."""
    return bool(record.preempted_by) and record.has_driver and record.state != "stopping" and record.outcome is None


def _end_preempted_attempt(record: JobRecord, death: str, now: float) -> JobRecord:
    """Ends the attempt of a preempted driver, and marks the job as waiting. The attempt gets a `cause` even if its
    driver has saved, since the list of attempts shows that field."""
    cause = f"was preempted by {describe_claimant(record.preempted_by)}"
    if death:
        cause += f" and {death}"
    return _change_attempt(_set_wait_reason(record, "waits for its turn"), ended_at=now, cause=cause)


def _set_wait_reason(record: JobRecord, reason: str) -> JobRecord:
    """The record as `waiting` for `reason`, or as `running` if that is empty."""
    if record.state == "stopping":  # leaving this state would allow another launch
        return record
    return replace(record, state="waiting" if reason else "running", wait_reason=reason)


def _change_attempt(record: JobRecord, **changes: object) -> JobRecord:
    """The record with `changes` to the running driver's attempt; unchanged if no driver runs."""
    if not record.has_driver:
        return record
    *earlier, current = record.attempts
    return replace(record, attempts=(*earlier, replace(current, **changes)))


def _choose_final_state(record: JobRecord, *, is_lost: bool) -> State:
    status = (record.outcome or {}).get("status")
    if status in ("succeeded", "already-done"):  # even if a stop was requested, or the supervisor vanished afterwards
        return "succeeded"
    if record.is_interrupted:  # an error during a shutdown is blamed on the shutdown
        return "lost"
    if status is not None:
        return status
    if record.state == "stopping":  # also if the supervisor has vanished: Ray kills a job that stops too slowly
        return "stopped"
    if is_lost:
        return "lost"

    last_driver_died = bool(record.attempts and record.attempts[-1].cause)
    return "failed" if last_driver_died else "succeeded"


def explain(record: JobRecord) -> str:
    """Says why the job is not running, and whether it was restarted.

    Returns:
        The rest of a sentence that begins with "The job". The text is empty if the job runs or ran undisturbed.
    """
    parts = []
    if record.state == "failed":
        error = (record.outcome or {}).get("error")
        parts.append(f"failed: {error or 'see its result'}")
    elif record.state == "lost":
        parts.append(_describe_loss(record))
    elif record.state == "stopping":
        parts.append("is stopping")
    elif record.wait_reason:
        parts.append(record.wait_reason)

    if record.preempted_by and record.state in ("waiting", "running") and record.outcome is None:
        verb = "is saving, to give way to" if record.has_driver else "was preempted by"
        parts.append(f"{verb} {describe_claimant(record.preempted_by)}")
    elif len(record.attempts) > 1:
        parts.append(_describe_restarts(record.attempts))
    if record.resumed_as:
        parts.append(f"was resumed as {record.resumed_as}")
    return "; it ".join(parts)


def _describe_loss(record: JobRecord) -> str:
    loss = f"lost its process {record.pid} on {record.host}"
    if record.is_interrupted:
        loss = f"was interrupted by a shutdown on {record.host}"

    if record.resumed_as or record.origin in ("pipeline", "managed"):
        return loss
    if record.origin == "submission" and record.has_job_file:
        return f"{loss}; `lmray jobs resume {record.id}` resumes it"
    return f"{loss}; the same command resumes it"


def _describe_restarts(attempts: tuple[DriverAttempt, ...]) -> str:
    """A phrase such as `was restarted from step 40 after attempt 1 hung`, with the last three causes."""
    *earlier, current = attempts
    causes = [f"attempt {number} {attempt.cause}" for number, attempt in enumerate(earlier, 1)]
    from_step = "" if current.resumed_step is None else f" from step {current.resumed_step}"
    return f"was restarted{from_step} after {', '.join(causes[-3:])}"
