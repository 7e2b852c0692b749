"""The supervisor's part in a Ray submission: it publishes the job's record, and waits in the queue.

Imports neither Ray nor torch and reserves nothing, since twenty of these may wait on a small head without cores.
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

RETRIES_KEY, DEFAULT_RETRIES = "lmray.retries", 3
"""Metadata key and default of the number of driver restarts."""
FIRST_PAUSE_S = 1.0
MAX_PAUSE_S = 10.0
RESPONSE_TIMEOUT_S = 30.0
PAUSE_PER_RESPONSE_TIME = 20
"""A cluster with a long history responds slowly: pause at least this many times its response time."""
NODE_TIMEOUT_S = 1800.0
"""Timeout for nodes that the cluster lacks. For busy nodes a job waits without limit."""
PUBLISH_INTERVAL_S = 1.0


@dataclass(frozen=True)
class Submission:
    """The id and metadata of a Ray job."""

    id: str
    metadata: Mapping[str, str]

    @property
    def retries(self) -> int:
        text = self.metadata.get(RETRIES_KEY, "")
        return int(text) if text.isdecimal() else DEFAULT_RETRIES

    def make_error(self, exit_info: ExitInfo) -> RemoteError:
        """The error after the death of its last driver."""
        hint = f"{OOM_KILL_HINT}; " if exit_info.code == -signal.SIGKILL else ""
        hint += "submit it again to resume from the last checkpoint; `lmray submit --retries` allows more restarts"
        found = f"its driver ended by {exit_info.cause}, {self.retries + 1} time(s)"
        return RemoteError(f"run {self.id}", found, hint=hint)


def get_current_submission() -> Submission | None:
    """The submission that started this process; None if there is none, or in an already supervised driver."""
    try:
        metadata = json.loads(os.environ.get(JOB_CONFIG_VARIABLE, "{}")).get("metadata") or {}
    except ValueError:
        return None
    id = metadata.get("job_submission_id")
    return Submission(id, metadata) if id and SupervisedProcess.current is None else None


def publish_record(current: Submission, tracker: JobTracker) -> None:
    """Keeps a copy of the record beside the submission's log. From there the dashboard serves it to the other jobs and
    to clients, which may not see this job's store."""
    for pid in (os.getpid(), os.getsid(0)):  # Ray starts a session whose output is the log
        with suppress(OSError):
            log = Path(f"/proc/{pid}/fd/2").readlink()
            if log.name == LOG_FILE.format(current.id):
                path = log.with_name(RECORD_FILE.format(current.id))
                tracker.copy_to(partial(_write_record, path), interval_s=PUBLISH_INTERVAL_S)
                return


def _write_record(path: Path, record: JobRecord) -> None:
    write_atomic(path, encode_record(record))


def wait_in_queue(current: Submission, config: str, overrides: Sequence[str], report: Reporter) -> None:
    """Returns when the driver of the job in the file `config` may start, and prepares this process for it. Raises
    CapacityError if the job can never fit, and KeyboardInterrupt if it is stopped."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # the processes of a local Ray inherit it blocked
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:  # as in a shell's background job
        signal.signal(signal.SIGINT, signal.default_int_handler)
    with treat_sigterm_as_interrupt():
        try:
            entry = call_in_subprocess(join_queue, current.metadata, config, tuple(overrides))
        except Exception as error:  # whatever Ray raises, maybe in another version, is no reason not to run
            logger.warning(f"starting without waiting in the queue: {error}")
        else:
            if entry.description is not None:
                report(entry.description)
            if not entry.holds_resources:
                poll = partial(_poll, current.id, entry, {})
                await_turn(QueuePosition(entry.request, poll), report=report)
    if SHARED_VARIABLE in os.environ:
        _leave_cluster(parse_request(current.metadata) or ResourceRequest())
    signal.signal(signal.SIGUSR1, _forward_signal)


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
        """The wait reason and the pause in seconds; None once it may start. Raises CapacityError if it never can."""
        started = time.monotonic()
        try:
            ahead, cluster = self._poll()
        except (OSError, ValueError, LookupError) as error:
            return f"{WAIT_PREFIX}the cluster to list its jobs: {error}", MAX_PAUSE_S
        if not self._num_polls:  # later, a node may only be gone temporarily
            check_fits(self._request, cluster)
        self._num_polls += 1
        if explain_misfit(self._request, cluster) is not None:
            check_node_timeout(self._request, cluster, waited_s=self._missing_nodes_s)
            self._missing_nodes_s += MAX_PAUSE_S
            return f"{WAIT_PREFIX}nodes for {self._request.describe()}", MAX_PAUSE_S
        if (wait := find_wait_reason(self._request, ahead, cluster)) is None:
            return None
        pause = min(FIRST_PAUSE_S * (1 + wait.num_ahead), MAX_PAUSE_S)
        return str(wait), max(pause, (time.monotonic() - started) * PAUSE_PER_RESPONSE_TIME)


class WaitLog:
    """Tells the log and the job's record what the job waits for, whenever that changes. `over`: the line at the end."""

    def __init__(self, over: str, report: Reporter | None = None):
        self.reason = ""
        self._over = over
        self._report = report or get_reporter()

    def set(self, reason: str) -> None:
        """`reason` is empty when the wait is over."""
        if reason != self.reason:
            self.reason = reason
            self._report(Waiting(reason))
            logger.info(reason or self._over)


def await_turn(
    position: QueuePosition, *, report: Reporter | None = None, sleep: Callable[[float], None] = time.sleep
) -> None:
    """Blocks until the job may start."""
    log = WaitLog(DEQUEUED_MESSAGE, report)
    while (wait := position.check()) is not None:
        log.set(wait[0])
        sleep(wait[1])
    log.set("")


def check_fits(request: ResourceRequest, cluster: Cluster) -> None:
    if (found := explain_misfit(request, cluster)) is not None:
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


def _poll(id: str, entry: QueueEntry, known: dict[str, Any]) -> tuple[Sequence[ResourceRequest | None], Cluster]:
    def fetch(path: str) -> Any:
        request = urllib.request.Request(entry.url + path, headers=dict(entry.headers))
        with _DIRECT.open(request, timeout=RESPONSE_TIMEOUT_S) as response:
            return json.load(response)

    cluster = Cluster(parse_nodes(fetch(NODES_PATH)), entry.autoscaler.node_types, entry.autoscaler.is_autoscaled)
    jobs = add_published_metadata(fetch(JOBS_PATH), fetch, known)
    if SHARED_VARIABLE in os.environ:  # such jobs take turns on one machine
        jobs = [job for job in jobs if (job["metadata"] or {}).get("lmray.kind") != "serve"]
        cluster = Cluster(tuple(sorted(cluster.nodes, key=lambda node: (node.gpus, node.cpus))[-1:]))
    return list_requests_ahead(id, jobs, now_ms=time.time() * 1000), cluster


_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))
"""Bypasses proxies, which cannot reach the cluster's nodes."""


def _forward_signal(number: int, frame: Any) -> None:
    """Forwards SIGUSR1, on which an endpoint reloads its job, to the driver."""
    for pid in Path(f"/proc/self/task/{os.getpid()}/children").read_text(encoding="ascii").split():
        os.kill(int(pid), number)
