"""The supervisor's part in a Ray submission: it publishes the job's record, and waits in the queue.

No process holds the queue. Each waiting job polls the cluster's jobs, nodes and endpoints, and decides for itself, with
`lmray.scheduling.allocation`, whether its turn has come. A job that starts leaves a marker beside its log, by which the
other jobs tell it from a waiting job.

This module imports neither Ray nor torch and reserves nothing, since twenty supervisors may wait on a small head node
without cores.
"""

from __future__ import annotations

import atexit
import json
import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, closing, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import FrameType

from filelock import FileLock, Timeout

from lmray.common.logs import get_logger
from lmray.common.units import human_seconds
from lmray.errors import ArtifactError, CapacityError, ConfigError, DataError, RemoteError
from lmray.launcher.early_check import check_job_file
from lmray.launcher.records import PREEMPTED_KEY, RESUMES_KEY, encode_record
from lmray.launcher.signals import enable_stop_signals, treat_sigterm_as_interrupt
from lmray.launcher.spawn import call_in_subprocess, start_in_subprocess
from lmray.launcher.state import Described, JobRecord, Waiting
from lmray.launcher.supervised import SupervisedProcess
from lmray.launcher.supervisor import OOM_KILL_HINT, ExitInfo
from lmray.launcher.tracker import JobTracker, Reporter, get_reporter
from lmray.on_ray.connection.compatibility import check_installed_ray
from lmray.on_ray.dashboard.cluster_state import LOG_FILE, RECORD_FILE
from lmray.on_ray.dashboard.markers import PREEMPTED_FILE, STARTED_FILE, JobMarkers
from lmray.on_ray.dashboard.queue_state import READ_ERRORS, QueueReader, make_fetch
from lmray.on_ray.dashboard.worker_logs import WORKERS_FILE, WORKERS_VARIABLE
from lmray.on_ray.jobs.enqueue import QueueEntry, join_queue
from lmray.on_ray.jobs.releases import check_release
from lmray.on_ray.private import JOB_CONFIG_VARIABLE
from lmray.scheduling.admission import NO_NODES_PREFIX, QueuedJob, QueueState, Turn, find_turn
from lmray.scheduling.queue import (
    DEQUEUED_MESSAGE,
    HAD_TURN_KEY,
    SHARED_VARIABLE,
    WAIT_PREFIX,
    Cluster,
    ResourceRequest,
    WaitReason,
    describe_capacity,
    explain_misfit,
    parse_request,
)
from lmray.store.storage.files import write_atomic

logger = get_logger(__name__)

RETRIES_KEY = "lmray.retries"
"""The key of a submission's metadata that says how often its driver is restarted."""
DEFAULT_RETRIES = 3
FIRST_PAUSE_S = 1.0
"""The pause between polls of the job that is next in line. Each waiting job ahead adds as much, up to MAX_PAUSE_S."""
MAX_PAUSE_S = 10.0
PAUSE_PER_RESPONSE_TIME = 20
"""A cluster with a long history responds slowly: pause at least this many times its response time."""
NODE_TIMEOUT_S = 1800.0
"""How long a job waits for nodes that the cluster lacks. For busy nodes it waits without limit."""
PUBLISH_INTERVAL_S = 1.0
CHECK_LOCK_FILE = "job-check.lock"
"""In Ray's log folder. Its holder is the one waiting job of this node that may use memory for a check."""


@dataclass(frozen=True)
class Submission:
    """The id and metadata of a Ray job."""

    id: str
    metadata: Mapping[str, str]

    @property
    def retries(self) -> int:
        """How often the driver is restarted after it has died."""
        text = self.metadata.get(RETRIES_KEY, "")
        return int(text) if text.isdecimal() else DEFAULT_RETRIES

    def make_error(self, exit_info: ExitInfo) -> RemoteError:
        """The error to raise when the submission's driver has died and no restart is left."""
        found = f"its driver ended by {exit_info.cause}, {self.retries + 1} time(s)"
        hint = "submit it again to resume from the last checkpoint; `lmray submit --retries` allows more restarts"
        if exit_info.code == -signal.SIGKILL:
            hint = f"{OOM_KILL_HINT}; {hint}"
        return RemoteError(f"run {self.id}", found, hint=hint)


def get_current_submission() -> Submission | None:
    """The submission that started this process; None if there is none, or in an already supervised driver."""
    try:
        metadata = json.loads(os.environ.get(JOB_CONFIG_VARIABLE, "{}")).get("metadata") or {}
    except ValueError:
        return None

    submission_id = metadata.get("job_submission_id")
    is_supervised = SupervisedProcess.current is not None  # a driver inherits the variable from its supervisor
    if not submission_id or is_supervised:
        return None
    return Submission(submission_id, metadata)


def publish_record(current: Submission, tracker: JobTracker) -> None:
    """Keeps a copy of the job's record beside the submission's log. The dashboard serves the copy to other jobs and to
    clients, which may not see this job's store. The job's drivers will list their workers there too."""
    folder = find_log_folder(current)
    if folder is None:
        return
    path = folder / RECORD_FILE.format(current.id)
    tracker.copy_to(partial(_write_record, path), interval_s=PUBLISH_INTERVAL_S)

    workers_file = folder / WORKERS_FILE.format(current.id)
    os.environ[WORKERS_VARIABLE] = str(workers_file)
    with suppress(OSError):  # `lmray jobs logs --workers` then says that the workers are unknown
        workers_file.write_bytes(b"")


def find_log_folder(current: Submission) -> Path | None:
    """Returns Ray's log folder on this node, whose files the dashboard serves.

    Returns None if the output of this process and of its session does not go to the log of `current`.
    """
    # Ray starts a session whose output is the log. So the log is the stderr of this process or, if that stream is
    # redirected, the stderr of the session's leader.
    for pid in (os.getpid(), os.getsid(0)):
        with suppress(OSError):
            log = Path(f"/proc/{pid}/fd/2").readlink()
            if log.name == LOG_FILE.format(current.id):
                return log.parent
    return None


def _write_record(path: Path, record: JobRecord) -> None:
    write_atomic(path, encode_record(record))


def wait_in_queue(
    current: Submission,
    config: str,
    overrides: Sequence[str],
    report: Reporter,
    decoded: Described | None = None,
    is_requeued: bool = False,
) -> None:
    """Blocks until the job in the file `config` may start, then prepares this process for starting its driver.

    A job that must wait is checked meanwhile; see `EarlyCheck`.

    Args:
        report: Receives the job's description, and the reasons why the job waits.
        decoded: The job's description, if the job has been decoded already.
        is_requeued: Whether the submission has had a turn, and was preempted.

    Raises:
        CapacityError: If the job can never fit on the cluster.
        ConfigError, DataError, ArtifactError: If the job must wait, and it or its inputs are wrong.
        RemoteError: If the job is new, and the cluster runs another release.
        KeyboardInterrupt: If the job is stopped while it waits.
    """
    check_installed_ray(warn=False)  # the driver warns
    enable_stop_signals()
    markers = JobMarkers(current.id, find_log_folder(current))
    if not is_requeued:
        markers.clear()  # a killed submission may have had this id
        atexit.register(markers.clear)

    # A job that started by backfill keeps its old place. At the front it would starve the jobs that it has passed.
    # Set these markers first, or another job could overtake a preempted job.
    has_had_front = markers.has(PREEMPTED_FILE)
    is_at_front = has_had_front or (PREEMPTED_KEY in current.metadata and not markers.has_passed())
    markers.set(PREEMPTED_FILE, is_at_front)
    markers.set(STARTED_FILE, False)
    markers.set_passed(())

    with treat_sigterm_as_interrupt():
        try:
            # Joining imports Ray. A subprocess gives that memory back before the wait begins.
            entry = call_in_subprocess(join_queue, current.metadata, config, tuple(overrides), decoded)
        except Exception as error:  # whatever Ray raises, maybe in another version, is no reason not to run
            logger.warning(f"starting without waiting in the queue: {error}")
        else:
            if entry.description is not None:
                report(entry.description)  # the other jobs may have only the record to learn its request
            if not is_requeued:
                check_release(make_fetch(entry.url, entry.headers))
            if not entry.holds_resources:  # an endpoint that runs already has its resources
                position = _take_position(current, entry, markers, report, is_at_front=is_at_front)
                await_turn(position, report=report, check=_make_early_check(current, config, overrides, report))
    markers.set(STARTED_FILE, True)

    if SHARED_VARIABLE in os.environ:  # the job shares its machine with an endpoint, and reserves nothing on Ray
        _leave_cluster(parse_request(current.metadata) or ResourceRequest())
    signal.signal(signal.SIGUSR1, _forward_signal)


def _take_position(
    current: Submission, entry: QueueEntry, markers: JobMarkers, report: Reporter, *, is_at_front: bool
) -> QueuePosition:
    def record_request(request: ResourceRequest) -> None:
        if entry.description is not None:
            report(replace(entry.description, resources=request.to_metadata()))

    name = entry.description.name if entry.description else ""
    is_shared = SHARED_VARIABLE in os.environ
    had_turn = HAD_TURN_KEY in current.metadata
    job = QueuedJob(current.id, entry.request, name, is_shared=is_shared, had_turn=had_turn, was_preempted=is_at_front)
    has_fitted = PREEMPTED_KEY in current.metadata or RESUMES_KEY in current.metadata
    reader = QueueReader(make_fetch(entry.url, entry.headers), entry.autoscaler)
    mark_started = partial(markers.set, STARTED_FILE)
    position = QueuePosition(
        job, reader.read, mark_started, has_fitted=has_fitted, on_resolved=record_request, markers=markers
    )
    if (num_workers := markers.count_workers()) is not None:  # it was preempted during its ending
        position.narrow(ResourceRequest(num_workers, num_workers))
    return position


def _make_early_check(
    current: Submission, config: str, overrides: Sequence[str], report: Reporter
) -> EarlyCheck | None:
    """Returns None for a job that has run before: its files may be on a mount that is yet to come back."""
    folder = find_log_folder(current)
    if folder is None or not isinstance(report, JobTracker):
        return None
    if report.record.attempts or report.record.resumes:
        return None
    if not Path(config).is_file():  # a pipe can be read once, by the driver
        return None
    return EarlyCheck(config, overrides, folder / CHECK_LOCK_FILE, restart=report.record.restart)


class EarlyCheck:
    """Runs `check_job_file` in a child process while its job waits, so that the check never delays the job's turn."""

    def __init__(self, config: str, overrides: Sequence[str], lock: Path, *, restart: bool):
        self._arguments = (config, tuple(overrides), lock, restart)
        self._lock = FileLock(lock)
        self._child = ExitStack()
        self._outcome: Future[ResourceRequest | None] | None = None
        self._has_given_up = False
        self.remaining: ResourceRequest | None = None
        """What the job still needs, once the check has found that its run is trained."""

    def needs_turn(self) -> bool:
        """Starts the check at the first call. Returns False once the job is known to need no worker.

        Raises:
            ConfigError, DataError, ArtifactError: The check has found an error.
        """
        if self._outcome is None:
            self._outcome = self._child.enter_context(start_in_subprocess(check_job_file, *self._arguments))
        if self._has_given_up or not self._outcome.done():
            return True

        try:
            self.remaining = self._outcome.result()
        except (ArtifactError, ConfigError, DataError):
            raise
        except Exception as error:  # a timeout, or a store that is down, is no fault of the job
            cause = str(error).partition("\n")[0]
            logger.info(f"note: the job is checked only when its turn comes, since the check did not finish: {cause}")
            self._has_given_up = True
            return True
        if self.remaining is None or self.remaining.workers:
            return True

        # The driver passes the queue, and with it the limit on the head's memory. So it keeps the lock until it exits.
        try:
            self._lock.acquire(blocking=False)
        except Timeout:
            return True
        atexit.register(self._lock.release)
        return False

    def close(self) -> None:
        """Ends a check that still runs."""
        self._child.close()


def _leave_cluster(request: ResourceRequest) -> None:
    """Makes the driver run its job on this machine, as if there were no cluster."""
    os.environ.pop("RAY_ADDRESS", None)
    os.environ.pop(WORKERS_VARIABLE, None)  # the dashboard does not serve the logs of another Ray
    if not request.gpus:
        os.environ["CUDA_VISIBLE_DEVICES"] = ""


class QueuePosition:
    """The position of `job` in the queue.

    Nodes that an autoscaler may add count as present, because the driver requests them after preparing the job.

    Args:
        poll: Reads the state of the queue.
        mark_started: Tells the other jobs whether this job has started.
        markers: Tell them which jobs this job has passed, and how many workers it needs.
    """

    def __init__(
        self,
        job: QueuedJob,
        poll: Callable[[], QueueState],
        mark_started: Callable[[bool], None],
        *,
        has_fitted: bool = False,
        on_resolved: Callable[[ResourceRequest], None] = lambda request: None,
        markers: JobMarkers | None = None,
    ):
        self._markers = markers or JobMarkers(job.id, None)
        self._turn = Turn()
        """The last decision that the job may start."""
        self._job = job
        self._request = job.request or ResourceRequest()
        self._poll = poll
        self._mark_started = mark_started
        self._on_resolved = on_resolved
        """Called with the new request once the job's optional GPU has become required."""
        self._has_fitted = has_fitted
        """Whether the cluster has been large enough for the job before. A resumed job starts with True, because its
        nodes may be yet to join after the head's restart."""
        self._missing_nodes_s = 0.0
        self._last_response_s = 0.0

    def check(self) -> tuple[str, float] | None:
        """Checks whether the job may start, and marks the job as started if so.

        Returns:
            The reason to wait and the seconds until the next check, or None if the job may start.

        Raises:
            CapacityError: If the job can never start.
        """
        wait = self._decide()
        if wait is not None:
            return wait

        # Since the poll, a job that ranks higher may have arrived, and may have seen this job as still waiting. So
        # each job marks itself and then polls again. If two jobs do so at once, at least one sees the other's mark.
        # If both jobs step back, each now knows the other, and their order in the queue decides.
        passed = self._turn.passed
        self._markers.set_passed(passed)
        self._mark_started(True)
        wait = self._decide()
        if wait is not None:
            self._mark_started(False)
            self._markers.set_passed(())
        elif self._turn.passed - passed:
            self._markers.set_passed(self._turn.passed | passed)
        return wait

    def narrow(self, remaining: ResourceRequest) -> None:
        """Makes the job wait only for the workers of `remaining`."""
        if 0 < remaining.workers < self._request.workers:
            logger.info("the run is trained, so the job waits only for the workers of its ending")
            self._request = replace(self._request, workers=remaining.workers, max_workers=remaining.max_workers)
            self._job = replace(self._job, request=self._request)
            self._markers.set_workers(remaining.workers)

    def _decide(self) -> tuple[str, float] | None:
        """Polls the cluster once, and returns and raises like `check`."""
        started = time.monotonic()
        try:
            state = self._poll()
        except READ_ERRORS as error:
            return f"{WAIT_PREFIX}the cluster to list its jobs: {error}", MAX_PAUSE_S

        # One slow response says little: the dashboard loads Ray Serve when it is first asked about it.
        response_s = time.monotonic() - started
        min_pause_s = min(response_s, self._last_response_s) * PAUSE_PER_RESPONSE_TIME
        self._last_response_s = response_s

        # A cluster that is too small fails the job at once only at the first poll. Later, a node may come back.
        cluster = state.get_cluster(self._job)
        self._require_seen_gpus(cluster)
        if not self._has_fitted:
            check_fits(self._request, cluster)
        self._has_fitted = True
        if explain_misfit(self._request, cluster) is not None:
            check_node_timeout(self._request, cluster, waited_s=self._missing_nodes_s)
            self._missing_nodes_s += MAX_PAUSE_S
            return f"{NO_NODES_PREFIX}{self._request.describe()}", MAX_PAUSE_S

        reason = find_turn(self._job, state)
        if isinstance(reason, Turn):
            self._turn = reason
            return None

        pause_s = MAX_PAUSE_S
        if isinstance(reason, WaitReason):
            pause_s = min(FIRST_PAUSE_S * (1 + reason.num_ahead), MAX_PAUSE_S)
        return str(reason), max(pause_s, min_pause_s)

    def _require_seen_gpus(self, cluster: Cluster) -> None:
        """Makes an optional GPU required once the cluster can offer it. A job that has waited for a GPU must not start
        on CPUs when the GPU's node fails or the head restarts."""
        if self._request.is_gpu_optional and any(map(self._request.count_workers, cluster.list_possible_nodes())):
            self._request = self._request.resolve_gpus(cluster)
            self._job = replace(self._job, request=self._request)
            self._on_resolved(self._request)


class WaitLog:
    """Tells the log and the job's record what the job waits for, whenever that changes. `end_message` is the line to
    log when the wait is over."""

    def __init__(self, end_message: str, report: Reporter | None = None):
        self.reason = ""
        self._end_message = end_message
        self._report = report or get_reporter()

    def set(self, reason: str) -> None:
        """Reports `reason` if it is new. An empty reason ends the wait."""
        if reason != self.reason:
            self.reason = reason
            self._report(Waiting(reason))
            logger.info(reason or self._end_message)


def await_turn(
    position: QueuePosition,
    *,
    report: Reporter | None = None,
    sleep: Callable[[float], None] = time.sleep,
    check: EarlyCheck | None = None,
) -> None:
    """Blocks until the job may start, or until `check` finds that it needs no turn. Raises the errors of `check`."""
    log = WaitLog(DEQUEUED_MESSAGE, report)
    with nullcontext() if check is None else closing(check):
        while True:
            wait = position.check()
            if wait is None:
                break
            reason, pause_s = wait
            log.set(reason)
            if check is not None and not check.needs_turn():
                logger.info("a run of this name has finished, so the job needs no worker and does not wait")
                break
            if check is not None and check.remaining is not None:
                position.narrow(check.remaining)
            sleep(pause_s)
    log.set("")


def check_fits(request: ResourceRequest, cluster: Cluster) -> None:
    """Raises CapacityError if `request` would not fit even on the idle cluster, with all nodes that it may get."""
    found = explain_misfit(request, cluster)
    if found is None:
        return

    hint = "lower `resources`, or add nodes to the cluster"
    if request.accelerator_type or request.label_selector:
        hint += "; an autoscaler's node type must declare its labels and the resource `accelerator_type:NAME`"
    raise CapacityError("resources", found, allowed=describe_capacity(cluster), hint=hint)


def check_node_timeout(request: ResourceRequest, cluster: Cluster, *, waited_s: float) -> None:
    """Raises CapacityError once a job has waited too long for nodes that the cluster lacks."""
    if waited_s >= NODE_TIMEOUT_S:
        found = f"no nodes arrived within {human_seconds(NODE_TIMEOUT_S)} for {request.describe()}"
        hint = "`ray status` shows what the autoscaler tried; it starts only node types that declare what is requested"
        raise CapacityError("resources", found, allowed=describe_capacity(cluster), hint=hint)


def _forward_signal(number: int, frame: FrameType | None) -> None:
    """Forwards SIGUSR1, on which an endpoint reloads its job, to the driver."""
    children = Path(f"/proc/self/task/{os.getpid()}/children").read_text(encoding="ascii")
    for pid in children.split():
        os.kill(int(pid), number)
