"""The entrypoint of a submission: waits in the queue, then starts the driver and restarts it if it dies.

Imports neither Ray nor torch and reserves nothing, since twenty of these may wait on a small head without cores.
"""

from __future__ import annotations

import json
import os
import signal
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

from lmray.errors import CapacityError, RemoteError
from lmray.launcher.fork import fork_supervised, may_fork
from lmray.launcher.spawn import in_new_process
from lmray.launcher.supervised import Child
from lmray.launcher.supervisor import RAN_OUT, Began, Ending
from lmray.logs import get_logger
from lmray.on_ray.cluster_state import JOBS, NODES, before, machines
from lmray.on_ray.jobs.enqueue import Enrolled, enrol
from lmray.on_ray.private import JOB_CONFIG_VARIABLE
from lmray.scheduling.queue import TURN, WAITS, Cluster, Needs, offered, refusal, turn
from lmray.units import human_seconds

logger = get_logger(__name__)

RETRIES, DEFAULT_RETRIES = "lmray.retries", 3
"""Metadata key and default of the number of driver restarts."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 1.0, 10.0
ANSWER_TIMEOUT_S = 30.0
SPARES = 20
"""A cluster with a long history responds slowly: pause at least this many times its response time."""
NODE_TIMEOUT_S = 1800.0
"""Timeout for nodes that the cluster lacks. For busy nodes a job waits without limit."""


@dataclass(frozen=True)
class Submission:
    """The id and metadata of a Ray job."""

    id: str
    metadata: Mapping[str, str]

    @property
    def retries(self) -> int:
        text = self.metadata.get(RETRIES, "")
        return int(text) if text.isdecimal() else DEFAULT_RETRIES


def submission() -> Submission | None:
    """The submission that started this process; None if there is none, or in an already supervised driver."""
    try:
        metadata = json.loads(os.environ.get(JOB_CONFIG_VARIABLE, "{}")).get("metadata") or {}
    except ValueError:
        return None
    id = metadata.get("job_submission_id")
    return Submission(id, metadata) if id and Child.own is None and may_fork() else None


@contextmanager
def supervise_driver(
    current: Submission, config: str, overrides: Sequence[str], *, on_exit: Callable[[Ending], NoReturn]
) -> Iterator[int]:
    """Waits in the queue, then runs the block as the driver, with the attempt number: see `fork_supervised`. Raises
    CapacityError if the job in the file `config` can never fit."""
    _wait_in_queue(current, config, overrides)
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:  # as in a shell's background job
        signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGUSR1, _forward_signal)
    with fork_supervised(on_exit) as child:
        signal.signal(signal.SIGUSR1, signal.SIG_DFL)
        child.tell(Began(current.id, "", current.retries, saves=False, is_told=True))
        yield child.attempt


def _wait_in_queue(current: Submission, config: str, overrides: Sequence[str]) -> None:
    try:
        entry = in_new_process(enrol, current.id, current.metadata, config, tuple(overrides))
    except Exception as error:  # whatever Ray raises, maybe in another version, is no reason not to run
        logger.warning(f"starting without waiting in the queue: {error}")
        return
    await_turn(Line(entry.needs, lambda: _poll(current.id, entry)))


class Line:
    """A job's position in the queue. `poll` returns the requests ahead of it, and the cluster. Nodes that an autoscaler
    may add count as present: the driver requests them after preparing the job."""

    def __init__(self, request: Needs, poll: Callable[[], tuple[Sequence[Needs | None], Cluster]]):
        self._request, self._poll = request, poll
        self._num_polls, self._missing_nodes_s = 0, 0.0

    def waits(self) -> tuple[str, float] | None:
        """The wait reason and the pause in seconds; None once it may start. Raises CapacityError if it never can."""
        started = time.monotonic()
        try:
            ahead, cluster = self._poll()
        except (OSError, ValueError, LookupError) as error:
            return f"{WAITS}the cluster to list its jobs: {error}", LONGEST_PAUSE_S
        if not self._num_polls:  # later, a node may only be gone temporarily
            check_fits(self._request, cluster)
        self._num_polls += 1
        if refusal(self._request, cluster) is not None:
            check_node_timeout(self._request, cluster, waited_s=self._missing_nodes_s)
            self._missing_nodes_s += LONGEST_PAUSE_S
            return f"{WAITS}nodes for {self._request.describe()}", LONGEST_PAUSE_S
        if (wait := turn(self._request, ahead, cluster)) is None:
            return None
        pause = min(FIRST_PAUSE_S * (1 + wait.before), LONGEST_PAUSE_S)
        return str(wait), max(pause, (time.monotonic() - started) * SPARES)


def await_turn(position: Line, *, sleep: Callable[[float], None] = time.sleep) -> None:
    """Blocks until the job may start, and logs the wait reason whenever it changes."""
    reason = ""
    while (wait := position.waits()) is not None:
        if wait[0] != reason:
            reason = wait[0]
            logger.info(reason)
        sleep(wait[1])
    if reason:
        logger.info(TURN)


def check_fits(request: Needs, cluster: Cluster) -> None:
    """Raises CapacityError if `request` can never fit on `cluster`."""
    if (found := refusal(request, cluster)) is not None:
        hint = "lower `resources`, or add nodes to the cluster"
        if request.accelerator_type or request.label_selector:
            hint += "; an autoscaler's node type must declare its labels and the resource `accelerator_type:NAME`"
        raise CapacityError("resources", found, allowed=offered(cluster), hint=hint)


def check_node_timeout(request: Needs, cluster: Cluster, *, waited_s: float) -> None:
    """Raises CapacityError once a job has waited too long for nodes that the cluster lacks."""
    if waited_s >= NODE_TIMEOUT_S:
        found = f"no nodes arrived within {human_seconds(NODE_TIMEOUT_S)} for {request.describe()}"
        hint = "`ray status` shows what the autoscaler tried; it starts only node types that declare what is requested"
        raise CapacityError("resources", found, allowed=offered(cluster), hint=hint)


def died(current: Submission, exit_info: Ending) -> RemoteError:
    """The error for a driver that exceeded its retries."""
    hint = f"{RAN_OUT}; " if exit_info.code == -signal.SIGKILL else ""
    hint += "submit it again to resume from the last checkpoint; `lmray submit --retries` allows more restarts"
    found = f"its driver ended by {exit_info.by}, {current.retries + 1} time(s)"
    return RemoteError(f"run {current.id}", found, hint=hint)


def _poll(id: str, entry: Enrolled) -> tuple[Sequence[Needs | None], Cluster]:
    def fetch(path: str) -> Any:
        request = urllib.request.Request(entry.url + path, headers=dict(entry.headers))
        with _DIRECT.open(request, timeout=ANSWER_TIMEOUT_S) as response:
            return json.load(response)

    cluster = Cluster(machines(fetch(NODES)), entry.autoscaler.added, entry.autoscaler.grows)
    return before(id, fetch(JOBS), now_ms=time.time() * 1000), cluster


_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))
"""Bypasses proxies, which cannot reach the cluster's nodes."""


def _forward_signal(number: int, frame: Any) -> None:
    """Forwards SIGUSR1, on which an endpoint reloads its job, to the driver."""
    for pid in Path(f"/proc/self/task/{os.getpid()}/children").read_text(encoding="ascii").split():
        os.kill(int(pid), number)
