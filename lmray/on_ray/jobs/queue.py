"""The supervisor's part in a Ray submission: it publishes the job's record, and waits in the queue.

No process holds the queue. Each waiting job polls the cluster's lists of jobs and nodes, and decides for itself, with
`lmray.scheduling.queue`, whether its turn has come.

This module imports neither Ray nor torch and reserves nothing, since twenty supervisors may wait on a small head node
without cores.
"""

from __future__ import annotations

import json
import os
import signal
import time
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from lmray.errors import CapacityError, RemoteError
from lmray.launcher.records import encode_record
from lmray.launcher.signals import treat_sigterm_as_interrupt
from lmray.launcher.spawn import call_in_subprocess
from lmray.launcher.state import JobRecord, Waiting
from lmray.launcher.supervised import SupervisedProcess
from lmray.launcher.supervisor import OOM_KILL_HINT, ExitInfo
from lmray.launcher.tracker import JobTracker, Reporter, get_reporter
from lmray.logs import get_logger
from lmray.on_ray.cluster_state import (
    JOBS_PATH,
    LOG_FILE,
    NODES_PATH,
    RECORD_FILE,
    add_published_metadata,
    list_requests_ahead,
    parse_nodes,
)
from lmray.on_ray.jobs.enqueue import QueueEntry, join_queue
from lmray.on_ray.private import JOB_CONFIG_VARIABLE
from lmray.scheduling.queue import (
    DEQUEUED_MESSAGE,
    SHARED_VARIABLE,
    WAIT_PREFIX,
    Cluster,
    ResourceRequest,
    describe_capacity,
    explain_misfit,
    find_wait_reason,
    parse_request,
)
from lmray.storage.files import write_atomic
from lmray.units import human_seconds

logger = get_logger(__name__)

RETRIES_KEY = "lmray.retries"
"""The key of a submission's metadata that says how often its driver is restarted."""
DEFAULT_RETRIES = 3
FIRST_PAUSE_S = 1.0
"""The pause between polls of the job that is next in line. Each waiting job ahead adds as much, up to MAX_PAUSE_S."""
MAX_PAUSE_S = 10.0
RESPONSE_TIMEOUT_S = 30.0
PAUSE_PER_RESPONSE_TIME = 20
"""A cluster with a long history responds slowly: pause at least this many times its response time."""
NODE_TIMEOUT_S = 1800.0
"""How long a job waits for nodes that the cluster lacks. For busy nodes it waits without limit."""
PUBLISH_INTERVAL_S = 1.0

_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))
"""Opens URLs without the environment's proxies, which cannot reach the cluster's nodes."""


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
    """Keeps a copy of the record beside the submission's log. From there the dashboard serves it to the other jobs and
    to clients, which may not see this job's store."""
    # The log's path is found through stderr: that of this process or, if it is redirected, that of the session's
    # leader. Ray starts a session whose output is the log.
    for pid in (os.getpid(), os.getsid(0)):
        with suppress(OSError):
            log = Path(f"/proc/{pid}/fd/2").readlink()
            if log.name == LOG_FILE.format(current.id):
                path = log.with_name(RECORD_FILE.format(current.id))
                tracker.copy_to(partial(_write_record, path), interval_s=PUBLISH_INTERVAL_S)
                return


def _write_record(path: Path, record: JobRecord) -> None:
    write_atomic(path, encode_record(record))


def wait_in_queue(current: Submission, config: str, overrides: Sequence[str], report: Reporter) -> None:
    """Blocks until the job in the file `config` may start, then prepares this process for starting its driver. Raises
    CapacityError if the job can never fit, and KeyboardInterrupt if it is stopped."""
    _enable_stop_signals()

    with treat_sigterm_as_interrupt():
        try:
            # Joining imports Ray. A subprocess gives that memory back before the wait begins.
            entry = call_in_subprocess(join_queue, current.metadata, config, tuple(overrides))
        except Exception as error:  # whatever Ray raises, maybe in another version, is no reason not to run
            logger.warning(f"starting without waiting in the queue: {error}")
        else:
            if entry.description is not None:
                report(entry.description)  # the jobs behind this one may have only the record to learn its request
            if not entry.holds_resources:  # an endpoint that runs already has its resources
                metadata_cache: dict[str, Any] = {}
                poll = partial(_poll, current.id, entry, metadata_cache)
                await_turn(QueuePosition(entry.request, poll), report=report)

    if SHARED_VARIABLE in os.environ:  # the job shares its machine with an endpoint, and reserves nothing on Ray
        _leave_cluster(parse_request(current.metadata) or ResourceRequest())
    signal.signal(signal.SIGUSR1, _forward_signal)


def _enable_stop_signals() -> None:
    """Lets SIGTERM and SIGINT reach this process, whatever it has inherited."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # the processes of a local Ray inherit it blocked
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:  # as in a shell's background job
        signal.signal(signal.SIGINT, signal.default_int_handler)


def _leave_cluster(request: ResourceRequest) -> None:
    """Makes the driver run its job on this machine, as if there were no cluster."""
    os.environ.pop("RAY_ADDRESS", None)
    if not request.gpus:
        os.environ["CUDA_VISIBLE_DEVICES"] = ""


class QueuePosition:
    """A job's position in the queue. `poll` returns the requests ahead of it, and the cluster. Nodes that an autoscaler
    may add count as present: the driver requests them after preparing the job."""

    def __init__(self, request: ResourceRequest, poll: Callable[[], tuple[Sequence[ResourceRequest | None], Cluster]]):
        self._request = request
        self._poll = poll
        self._num_polls = 0
        self._missing_nodes_s = 0.0

    def check(self) -> tuple[str, float] | None:
        """Polls the cluster once. Returns why the job must wait and the seconds until the next poll, or None if it may
        start. Raises CapacityError if it never can."""
        started = time.monotonic()
        try:
            ahead, cluster = self._poll()
        except (OSError, ValueError, LookupError) as error:  # no response, no JSON, or JSON of another shape
            return f"{WAIT_PREFIX}the cluster to list its jobs: {error}", MAX_PAUSE_S

        # A cluster that is too small fails the job at once only at the first poll. Later, a node may come back.
        if not self._num_polls:
            check_fits(self._request, cluster)
        self._num_polls += 1
        if explain_misfit(self._request, cluster) is not None:
            check_node_timeout(self._request, cluster, waited_s=self._missing_nodes_s)
            self._missing_nodes_s += MAX_PAUSE_S
            return f"{WAIT_PREFIX}nodes for {self._request.describe()}", MAX_PAUSE_S

        reason = find_wait_reason(self._request, ahead, cluster)
        if reason is None:
            return None

        pause_s = min(FIRST_PAUSE_S * (1 + reason.num_ahead), MAX_PAUSE_S)
        response_s = time.monotonic() - started
        return str(reason), max(pause_s, response_s * PAUSE_PER_RESPONSE_TIME)


class WaitLog:
    """Tells the log and the job's record what the job waits for, whenever that changes. `end_message` is the line to
    log when the wait is over."""

    def __init__(self, end_message: str, report: Reporter | None = None):
        self.reason = ""
        self._end_message = end_message
        self._report = report or get_reporter()

    def set(self, reason: str) -> None:
        """Reports `reason` if it is new. An empty one ends the wait."""
        if reason != self.reason:
            self.reason = reason
            self._report(Waiting(reason))
            logger.info(reason or self._end_message)


def await_turn(
    position: QueuePosition, *, report: Reporter | None = None, sleep: Callable[[float], None] = time.sleep
) -> None:
    """Blocks until the job may start."""
    log = WaitLog(DEQUEUED_MESSAGE, report)
    while True:
        wait = position.check()
        if wait is None:
            break
        reason, pause_s = wait
        log.set(reason)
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


def _poll(
    submission_id: str, entry: QueueEntry, metadata_cache: dict[str, Any]
) -> tuple[Sequence[ResourceRequest | None], Cluster]:
    """Asks Ray's dashboard for the requests of the jobs ahead of `submission_id`, and for the cluster's nodes."""

    def fetch(path: str) -> Any:
        request = urllib.request.Request(entry.url + path, headers=dict(entry.headers))
        with _DIRECT.open(request, timeout=RESPONSE_TIMEOUT_S) as response:
            return json.load(response)

    nodes = parse_nodes(fetch(NODES_PATH))
    cluster = Cluster(nodes, entry.autoscaler.node_types, entry.autoscaler.is_autoscaled)
    jobs = add_published_metadata(fetch(JOBS_PATH), fetch, metadata_cache)

    if SHARED_VARIABLE in os.environ:
        # Such jobs run beside the endpoints, so they do not wait for those. They take turns on one machine, for which
        # the largest node stands.
        jobs = [job for job in jobs if (job["metadata"] or {}).get("lmray.kind") != "serve"]
        by_size = sorted(nodes, key=lambda node: (node.gpus, node.cpus))
        cluster = Cluster(tuple(by_size[-1:]))

    return list_requests_ahead(submission_id, jobs, now_ms=time.time() * 1000), cluster


def _forward_signal(number: int, frame: Any) -> None:
    """Forwards SIGUSR1, on which an endpoint reloads its job, to the driver."""
    children = Path(f"/proc/self/task/{os.getpid()}/children").read_text(encoding="ascii")
    for pid in children.split():
        os.kill(int(pid), number)
