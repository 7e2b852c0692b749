"""What Ray starts for a submission: a light process that waits for the job's turn, then starts its driver, and another
where that dies without a word.

Brings in neither Ray nor torch, and reserves nothing: twenty of them wait on a small head, which may offer no core.
What needs Ray is done by processes of its own that end before (`lmray.on_ray.jobs.enqueue`).
"""

from __future__ import annotations

import json
import os
import signal
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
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
"""In a submission's metadata: how often another driver follows one that died without a word."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 1.0, 10.0
ANSWER_TIMEOUT_S = 30.0
SPARES = 20
"""A cluster with a long history takes a while to answer: it is left alone for so many times that."""
NODE_TIMEOUT_S = 1800.0
"""How long a job waits for nodes that the cluster does not have. For busy nodes it waits without limit."""


@dataclass(frozen=True)
class Submission:
    """What Ray knows this process by."""

    id: str
    metadata: Mapping[str, str]

    @property
    def retries(self) -> int:
        told = self.metadata.get(RETRIES, "")
        return int(told) if told.isdecimal() else DEFAULT_RETRIES


def submission() -> Submission | None:
    """The one that this process was started for; None where it was not, and in a driver that has a parent already."""
    try:
        metadata = json.loads(os.environ.get(JOB_CONFIG_VARIABLE, "{}")).get("metadata") or {}
    except ValueError:
        return None
    id = metadata.get("job_submission_id")
    return Submission(id, metadata) if id and Child.own is None and may_fork() else None


@contextmanager
def supervise_driver(
    own: Submission, config: str, overrides: Sequence[str], *, on_exit: Callable[[Ending], NoReturn]
) -> Iterator[int]:
    """Waits in the queue, then runs the block as the driver, with the attempt number: see `fork_supervised`. Raises
    CapacityError if the job in the file `config` can never fit."""
    _stand_in_line(own, config, overrides)
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:  # as of what a shell runs in the background
        signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGUSR1, _pass_on)
    with fork_supervised(on_exit) as child:
        signal.signal(signal.SIGUSR1, signal.SIG_DFL)
        child.tell(Began(own.id, "", own.retries, saves=False, is_told=True))
        yield child.attempt


def _stand_in_line(own: Submission, config: str, overrides: Sequence[str]) -> None:
    """Returns when the job may begin."""
    try:
        enrolled = in_new_process(enrol, own.id, own.metadata, config, tuple(overrides))
    except Exception as error:  # whatever Ray raises, which may be another one: it is no reason not to run
        logger.warning(f"begins without waiting for its turn: {error}")
        return
    await_turn(Line(enrolled.needs, lambda: _look(own.id, enrolled)))


class Line:
    """Where a job stands that needs `own`. `look` gives the needs of those before it, and the cluster. Nodes that an
    autoscaler may add count as there: the driver asks for them, after it has prepared the job."""

    def __init__(self, own: Needs, look: Callable[[], tuple[Sequence[Needs | None], Cluster]]):
        self.own, self._look = own, look
        self._num_looks, self._lacked_s = 0, 0.0

    def waits(self) -> tuple[str, float] | None:
        """For what it waits, and how many seconds until it looks again; None once it may begin. Raises CapacityError
        for what can never run there."""
        began = time.monotonic()
        try:
            earlier, cluster = self._look()
        except (OSError, ValueError, LookupError) as error:
            return f"{WAITS}the cluster to say what runs: {error}", LONGEST_PAUSE_S
        if not self._num_looks:  # later a machine may only have gone for a while
            check_fits(self.own, cluster)
        self._num_looks += 1
        if refusal(self.own, cluster) is not None:
            check_node_timeout(self.own, cluster, waited_s=self._lacked_s)
            self._lacked_s += LONGEST_PAUSE_S
            return f"{WAITS}nodes for {self.own.describe()}", LONGEST_PAUSE_S
        if (waits := turn(self.own, earlier, cluster)) is None:
            return None
        pause = min(FIRST_PAUSE_S * (1 + waits.before), LONGEST_PAUSE_S)
        return str(waits), max(pause, (time.monotonic() - began) * SPARES)


def await_turn(line: Line, *, sleep: Callable[[float], None] = time.sleep) -> None:
    """Returns once the job may begin; says what it waits for whenever that changes."""
    told = ""
    while (waits := line.waits()) is not None:
        if waits[0] != told:
            told = waits[0]
            logger.info(told)
        sleep(waits[1])
    if told:
        logger.info(TURN)


def check_fits(own: Needs, cluster: Cluster) -> None:
    """Raises CapacityError where what needs `own` can never run on `cluster`."""
    if (found := refusal(own, cluster)) is not None:
        hint = "lower `resources`, or add machines to the cluster"
        if own.accelerator_type or own.label_selector:
            hint += "; an autoscaler's node type must declare its labels and the resource `accelerator_type:NAME`"
        raise CapacityError("resources", found, allowed=offered(cluster), hint=hint)


def check_node_timeout(own: Needs, cluster: Cluster, *, waited_s: float) -> None:
    """Raises CapacityError once a job has waited too long for nodes that the cluster does not have."""
    if waited_s >= NODE_TIMEOUT_S:
        found = f"no nodes came in {human_seconds(NODE_TIMEOUT_S)} for {own.describe()}"
        hint = "`ray status` shows what the autoscaler tried; it starts only node types that declare what is asked for"
        raise CapacityError("resources", found, allowed=offered(cluster), hint=hint)


def died(own: Submission, ending: Ending) -> RemoteError:
    """What to raise of a driver that died once too often."""
    hint = f"{RAN_OUT}; " if ending.code == -signal.SIGKILL else ""
    hint += "submitted again, it goes on from what is saved; `lmray submit --retries` allows more"
    return RemoteError(f"run {own.id}", f"its driver ended by {ending.by}, {own.retries + 1} time(s)", hint=hint)


def _look(id: str, enrolled: Enrolled) -> tuple[Sequence[Needs | None], Cluster]:
    def ask(path: str) -> Any:
        request = urllib.request.Request(enrolled.url + path, headers=dict(enrolled.headers))
        with _DIRECT.open(request, timeout=ANSWER_TIMEOUT_S) as answer:
            return json.load(answer)

    cluster = replace(enrolled.autoscaler, machines=machines(ask(NODES)))
    return before(id, ask(JOBS), now_ms=time.time() * 1000), cluster


_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))
"""A proxy for the outside knows no machine of the cluster."""


def _pass_on(number: int, frame: Any) -> None:
    """To the driver: at a SIGUSR1 an endpoint reads its job anew."""
    for pid in Path(f"/proc/self/task/{os.getpid()}/children").read_text(encoding="ascii").split():
        os.kill(int(pid), number)
