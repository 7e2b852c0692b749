"""`RunContext`, the interface between a program and its launcher: a local process, a Ray Train worker or a sweep trial.

Programs use only this protocol and never import Ray. `LocalContext` implements it for a single process. A call marked
"collective" must be made by all ranks, in the same order, or the run hangs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal, Protocol, TypeVar

from lmray.common.folders import make_folder
from lmray.store.metrics.events import EventLog
from lmray.store.metrics.progress_state import ProgressFile
from lmray.store.run_folder import RunFolder
from lmray.store.runs.checkpoints import checkpoint_name
from lmray.store.runs.storage import FolderRunStorage, RunStorage
from lmray.store.storage.files import write_manifest
from lmray.store.storage.retry import Retry, transient_reason

T = TypeVar("T")
StopSignal = Literal["continue", "save", "stop"]
"""A request to the training loop. `save`: checkpoint the last completed step and continue, because a node is about to
be preempted. `stop`: checkpoint it and exit."""

WRITER_WAIT_S = 120.0
"""How long a worker waits for a worker of an earlier attempt to release the run folder's write lock."""

RemoteSampler = Callable[[Path, Sequence[Any], Callable[[int], None]], list[Any]]
"""Samples on separate rollout workers. Takes an adapter folder, the requests of
`lmray.inference.engines.native.sample`, and a progress callback for the number finished; returns what `sample` returns.
For a job with tools, it takes requests for episodes, and returns those. Rank 0 calls it from background threads, two at
a time at most. It must call the callback every few seconds, which ends the wait by raising."""


class RunContext(Protocol):
    """A program's view of its environment. Each process has one context, and `rank` is the rank of that process."""

    rank: int
    world_size: int
    device: str
    """A torch device: `cpu`, `cuda:0`."""
    threads: int
    """CPU threads this process may use."""
    folder: Path
    """The run folder. Only rank 0 has all of it: another machine may have its own partial copy."""
    scratch: Path
    """A private folder of this process, deleted after the run."""
    retry: Retry
    """Retries the program's own reads and writes."""
    uploads_checkpoints: bool
    """Whether checkpoints are uploaded to a bucket, in which case steps must not wait for them."""
    has_report: bool
    """Whether the run gets its own report; a sweep's trial does not."""
    remote_sampler: RemoteSampler | None
    """Samples rollouts in place of the policy, if the job has rollout workers."""

    def report(self, step: int, metrics: Mapping[str, float]) -> None:
        """Records `metrics` of optimizer step `step`."""
        ...

    def report_progress(self, what: str, done: int, total: int) -> None:
        """Records the progress of a long activity for status displays, on rank 0. Cheap enough to call often."""
        ...

    def commit(
        self,
        step: int,
        checkpoint: Path,
        *,
        finish: Callable[[], object] = lambda: None,
        before: Callable[[], object] = lambda: None,
        **facts: str | int,
    ) -> None:
        """Commits the parts of all ranks as one checkpoint, which `resume_from` then finds even after a kill.

        Collective. Only one commit may run at a time, but it may run in a background thread alongside all other calls.

        Args:
            step: The optimizer step of the checkpoint. The metrics up to this step are flushed with it.
            checkpoint: The folder with this rank's part.
            finish: Is called first, to complete the folder.
            before: Is called on rank 0 after the metrics are flushed and before the commit. It must be idempotent.
            **facts: Extra fields for the checkpoint's manifest.

        Raises:
            CheckpointError: The checkpoint cannot be written. All ranks raise the error.
        """
        ...

    def sync_stop_signal(self) -> StopSignal:
        """Returns rank 0's stop signal on all ranks.

        A short step may still complete before the signal takes effect. Collective.
        """
        ...

    def local_stop_signal(self) -> StopSignal:
        """The stop signal as this rank knows it. Not collective. Each `save` is returned only once."""
        ...

    def is_stop_requested(self) -> bool:
        """Whether this rank knows of a stop request. Not collective."""
        ...

    def resume_from(self) -> Path | None:
        """Returns the verified folder of the last committed checkpoint, or None for a new run. If the store is a
        bucket, a rank may have only its own files, and `localize` fetches other files."""
        ...

    def localize(self, folder: Path) -> Path:
        """A path where this rank can read `folder`, which rank 0 wrote into the run folder before its last commit."""
        ...

    def flush(self) -> None:
        """Persists what this rank wrote into the run folder, in case the process is about to exit abruptly."""
        ...

    def begin_attempt(self, step: int) -> None:
        """Starts an attempt that resumes after `step`, dropping later, uncommitted events. Collective; call it once."""
        ...

    def broadcast_from_rank0(self, fn: Callable[[], T]) -> T:
        """Calls `fn` on rank 0 only, and returns its result or raises its LmrayError on every rank. Collective."""
        ...

    def broadcast_async(self, fn: Callable[[], int]) -> Callable[[], int]:
        """Calls `fn` on rank 0 now, and starts to broadcast its integer without blocking. The returned function waits
        for the value. Collective; all ranks must wait, in the order of these calls."""
        ...

    def sync_errors(self) -> AbstractContextManager[None]:
        """If the block raises an LmrayError on one rank, raises that error on every rank at the block's end. Otherwise
        the other ranks would wait for the failed rank forever. Collective."""
        ...


@dataclass(frozen=True)
class Result:
    """The outcome of a run, as `lmray run --json` prints it."""

    status: str
    """`succeeded`, `failed`, `stopped` or `already-done`."""
    run: str
    """The run folder."""
    artifact: str | None = None
    """`NAME@VERSION` of the registered artifact, if there is one."""
    metrics: Mapping[str, float] = field(default_factory=dict)
    """The final metrics by name, such as `eval.loss`."""
    seconds: float = 0.0
    details: Mapping[str, Any] = field(default_factory=dict)
    """Extras of the job kind, such as a sweep's trials or an endpoint's address. JSON types only."""

    def to_json(self) -> dict[str, Any]:
        """Returns the result as the dict that `lmray run --json` prints."""
        fields = {
            "status": self.status,
            "run": self.run,
            "artifact": self.artifact,
            "metrics": dict(self.metrics),
            "seconds": round(self.seconds, 3),
        }
        if self.details:
            fields["details"] = dict(self.details)
        return fields

    def with_run_folder(self, folder: Path | str) -> Result:
        """Returns a copy whose paths lie in the run folder `folder`, for a result that another machine wrote."""

        def relocate(value: object) -> object:
            if isinstance(value, str) and value.startswith(f"{self.run}/"):
                return str(folder) + value.removeprefix(self.run)
            return value

        details = {name: relocate(value) for name, value in self.details.items()}
        return replace(self, run=str(folder), details=details)


class LocalContext:
    """The context of a single process, the only writer of `folder`. Checkpoints are committed by renaming."""

    rank: int = 0
    world_size: int = 1
    remote_sampler: RemoteSampler | None = None

    def __init__(
        self,
        folder: Path,
        *,
        scratch: Path,
        device: str = "cpu",
        threads: int = 1,
        stop: Callable[[], bool] = lambda: False,
        preemption_notice: Callable[[], bool] = lambda: False,
        retry: Retry | None = None,
        run_storage: RunStorage | None = None,
        has_report: bool = True,
    ):
        """`stop` and `preemption_notice` are polled for a stop request and for a node's notice of preemption.
        `run_storage` is the run's durable storage, by default `folder` itself."""
        self.folder = folder
        self.scratch = scratch
        self.device = device
        self.threads = threads
        self.has_report = has_report
        self._stop = stop
        self._preemption_notice = preemption_notice

        self.run_storage = run_storage or FolderRunStorage(folder)
        self.uploads_checkpoints = not self.run_storage.is_shared
        self.retry = retry or Retry()
        self._is_storage_down = False
        self._last: Path | None = None
        """The last committed checkpoint, which the hint of a storage error names."""

        make_folder(folder)
        make_folder(scratch)
        self._events = EventLog(folder / RunFolder.EVENTS)
        self._progress = ProgressFile(folder)

    def report(self, step: int, metrics: Mapping[str, float]) -> None:
        """Appends the metrics of `step` to the event log.

        Training does not depend on the storage: lines that cannot be written are buffered. Losing them to a kill is
        harmless, because their steps are in no checkpoint and will be repeated.
        """
        self._events.add(step, metrics)
        try:
            self._events.flush()
        except OSError as error:
            reason = transient_reason(error)
            if reason is None:
                raise
            if not self._is_storage_down:  # one message for an outage, not one for each step
                problem = f"writing {self._events.path} failed: {reason}"
                self.retry.log(f"{problem}; training continues, and its metrics are buffered")
            self._is_storage_down = True
        else:
            if self._is_storage_down:
                self.retry.log(f"writing {self._events.path}: done, no line is missing")
            self._is_storage_down = False

    def report_progress(self, what: str, done: int, total: int) -> None:
        if self.rank == 0:
            self._progress.report(what, done, total)

    def commit(
        self,
        step: int,
        checkpoint: Path,
        *,
        finish: Callable[[], object] = lambda: None,
        before: Callable[[], object] = lambda: None,
        **facts: str | int,
    ) -> None:
        finish()
        self._seal(step, checkpoint, facts)
        self._commit(step, checkpoint, before)

    def _seal(self, step: int, checkpoint: Path, facts: Mapping[str, str | int]) -> None:
        """Writes the manifest of the folder `checkpoint`, with the digests by which a resume verifies its files."""
        hint = f"{self.scratch} needs space for a checkpoint; {self.resume_hint()}"
        self.retry(f"writing {checkpoint}", lambda: write_manifest(checkpoint, step=step, **facts), hint=hint)

    def _commit(self, step: int, checkpoint: Path, before: Callable[[], object]) -> None:
        """Makes the sealed `checkpoint` the run's latest, retrying while the storage is down, and removes old ones."""
        target = self.folder / checkpoint_name(step)

        def write() -> None:
            # Events first: a resume drops events without a checkpoint, but cannot fill a gap in the events.
            self._events.flush(durable=True)
            before()
            self._make_checkpoint(checkpoint, step)
            self._is_storage_down = False  # `Retry` has logged the recovery

        self._retry_storage(f"writing {target}", write)
        self._last = target

        with suppress(OSError):  # harmless: the next checkpoint or the next start removes them
            self.run_storage.remove_old_checkpoints()

    def _make_checkpoint(self, checkpoint: Path, step: int) -> None:
        """Commits `checkpoint` in the run's storage. `GroupContext` overrides it to commit the parts of all ranks."""
        self.run_storage.commit(checkpoint, step)

    def resume_hint(self) -> str:
        """The hint for a storage error that ends the run: the checkpoint from which it can resume."""
        status = f"{self._last} is intact" if self._last else "there is no checkpoint yet"
        return f"{status}; once {self.folder} can be written again, the same command resumes from there"

    def _retry_storage(self, activity: str, fn: Callable[[], T]) -> T:
        return self.retry(activity, fn, hint=self.resume_hint())

    def sync_stop_signal(self) -> StopSignal:
        return self.broadcast_from_rank0(self.local_stop_signal)

    def local_stop_signal(self) -> StopSignal:
        if self.is_stop_requested():
            return "stop"
        if self._preemption_notice():
            return "save"
        return "continue"

    def is_stop_requested(self) -> bool:
        try:
            return self._stop()
        except OSError:  # the storage is unavailable, so no request can have arrived
            return False

    def resume_from(self) -> Path | None:
        storage = self.run_storage
        self._last = self._retry_storage(f"reading {self.folder}", lambda: storage.find_latest_valid(self.retry.log))
        self._events = EventLog(self._events.path)  # drops lines that an earlier attempt could not write
        return self._last

    def localize(self, folder: Path) -> Path:
        return self._retry_storage(f"reading {folder}", lambda: self.run_storage.localize(folder))

    def flush(self) -> None:
        self.run_storage.push()

    def begin_attempt(self, step: int) -> None:
        begin = partial(self._events.begin_attempt, step, world_size=self.world_size)
        self.broadcast_from_rank0(lambda: self._retry_storage(f"writing {self._events.path}", begin))

    def broadcast_from_rank0(self, fn: Callable[[], T]) -> T:
        return fn()

    def broadcast_async(self, fn: Callable[[], int]) -> Callable[[], int]:
        number = fn()
        return lambda: number

    def sync_errors(self) -> AbstractContextManager[None]:
        return nullcontext()
