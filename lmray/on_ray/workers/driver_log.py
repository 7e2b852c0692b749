"""Relays the log messages of workers to their driver, so that a job on Ray says what a local run says.

Every kind of worker calls `relay_to_driver`, and its launcher runs it within `relay_worker_logs`. A driver and its
workers are one Ray job, and meet in Ray's key-value store, which works while the run's store is down. Ray's own
`log_to_driver` would print every line of every rank, and of every library.

An endpoint's replicas outlive their driver, and belong to the Ray job of Ray Serve's controller. So they meet the
driver by the endpoint's name, through `relay_to_endpoint` and `relay_replica_logs`.
"""

from __future__ import annotations

import json
import logging
import os
import queue
import secrets
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass

from lmray.common.logs import ROOT, get_logger
from lmray.common.redaction import redact
from lmray.launcher.failures import FAILURE_ATTRIBUTE
from lmray.launcher.state import WorkerFailed
from lmray.launcher.tracker import get_reporter, observing_messages
from lmray.on_ray import private
from lmray.on_ray.dashboard.worker_logs import WorkerPlace, record_worker
from lmray.store.metrics.polling import polling

logger = get_logger(__name__)

POLL_S = 1.0
SEND_TIMEOUT_S = 2.0
"""How long a worker waits for the head to take a message. After that, the message is sent in the background."""
MAX_MESSAGES_PER_MINUTE = 60
"""Of one line of code in one worker. A warning for each row, on each of many ranks, would flood the head. A limit for
the whole worker would let such a warning hide a rare one, such as that the saved model is not verified."""
MAX_QUEUED_MESSAGES = 100
"""Of a replica whose head does not answer. Further messages are only in the replica's own log."""
NAMESPACE = b"lmray"
_LISTENERS = "listener:{}:"
_MESSAGES = "message:{}:"
_WORKERS = "worker:{}:"
_ENDPOINT_LISTENER = "endpoint/{}/listener"
"""Holds the Ray job of the endpoint's driver. Like the messages, it is removed with the endpoint's record, so a driver
that was killed leaves nothing behind."""
_ENDPOINT_MESSAGES = "endpoint/{}/messages/"


@dataclass(frozen=True)
class WorkerMessage:
    """A worker's log record."""

    text: str
    level: int
    occurrence: int = 1
    """How often the worker has logged this text, this time included."""
    subject: str = ""
    """The trial or the site that the message is about, if the job has several."""
    failure: str = ""
    """The cause in one line, if the message reports a failed attempt."""


# The workers' side


def relay_to_driver(name: str, *, is_subject: bool = False) -> None:
    """From now on, this Ray worker's messages also reach its driver, if that driver listens.

    Args:
        name: What `lmray jobs logs --workers` calls this worker, such as `rank 0`.
        is_subject: Whether the name precedes each message, as that of a trial or a site does.
    """
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized():
        return

    context = ray.get_runtime_context()
    place = WorkerPlace(name, context.get_worker_id(), context.get_node_id(), ray.util.get_node_ip_address())
    handler = _RelayHandler(context.get_job_id(), subject=name if is_subject else "")
    _install(handler)
    handler.send(_WORKERS, place)


def relay_to_endpoint(endpoint: str, name: str) -> None:
    """From now on, this replica's messages also reach the driver of `endpoint`, whenever it has one. `name` precedes
    each message. Logging never waits for the head."""
    ray = sys.modules.get("ray")
    if ray is not None and ray.is_initialized():
        _install(_ReplicaHandler(endpoint, subject=name))


def flush_replica_messages(timeout_s: float) -> None:
    """Waits at most `timeout_s` until the head has this replica's messages. For a replica that is about to exit."""
    for handler in logging.getLogger().handlers:
        if isinstance(handler, _ReplicaHandler):
            handler.await_sent(timeout_s)


def _install(handler: _RelayHandler) -> None:
    # On the root logger, since a second handler of the `lmray` logger would keep messages out of the worker's own log.
    root = logging.getLogger()
    for earlier in [one for one in root.handlers if isinstance(one, _RelayHandler)]:
        root.removeHandler(earlier)
    root.addHandler(handler)


class _RelayHandler(logging.Handler):
    """Sends the driver what a local run would print: lmray's messages, and the warnings of plug-ins and libraries that
    have no handler of their own."""

    def __init__(self, job_id: str, *, subject: str):
        super().__init__()
        self._job_id = job_id
        self._subject = subject
        self._occurrences = Counter[int]()
        """By the hash of a text, since a long run may log many."""
        self._minute_started = time.monotonic()
        self._num_in_minute = Counter[tuple[str, int]]()
        """By the file and the line that have logged."""
        self._sender: threading.Thread | None = None
        self._full_logs_command = "lmray jobs logs ID --workers"

    def emit(self, record: logging.LogRecord) -> None:
        if record.name.partition(".")[0] != ROOT:
            if record.levelno < logging.WARNING or _has_own_handler(record.name):
                return
            if logging.getLogger().handlers == [self] and logging.lastResort is not None:
                logging.lastResort.handle(record)  # Python does that only for a record without any handler
        if record.levelno < logging.INFO or _STATE.num_listeners:  # a driver has printed the message itself
            return

        try:
            message = self._make_message(record)
        except Exception:
            self.handleError(record)
            return
        if message is not None:
            self.send(_MESSAGES, message)

    def _make_message(self, record: logging.LogRecord) -> WorkerMessage | None:
        """Returns None if the record's line of code has sent too many messages in this minute."""
        if time.monotonic() - self._minute_started >= 60:
            self._minute_started = time.monotonic()
            self._num_in_minute.clear()
        origin = (record.pathname, record.lineno)
        self._num_in_minute[origin] += 1
        if self._num_in_minute[origin] == MAX_MESSAGES_PER_MINUTE + 1:
            text = f"a worker logs too much to show it all here; `{self._full_logs_command}` has every message"
            return WorkerMessage(text, logging.WARNING, subject=self._subject)
        if self._num_in_minute[origin] > MAX_MESSAGES_PER_MINUTE:
            return None

        text = redact(self.format(record))  # here, since only this process knows its node's secrets
        failure = getattr(record, FAILURE_ATTRIBUTE, "")
        return WorkerMessage(text, record.levelno, self._count_occurrence(text), self._subject, failure)

    def _count_occurrence(self, text: str) -> int:
        self._occurrences[hash(text)] += 1
        return self._occurrences[hash(text)]

    def send(self, prefix: str, content: WorkerMessage | WorkerPlace) -> None:
        """Waits for the head only briefly, since a step must not stall while the head restarts. It does wait, since a
        worker may exit right after its last message."""
        key = _make_key(prefix.format(self._job_id))

        def put() -> None:
            with suppress(Exception):  # the cluster is gone, which the job itself reports
                # Nobody would remove the messages of a trial in a user's own Tuner.
                if private.list_keys(NAMESPACE, _LISTENERS.format(self._job_id)):
                    private.put_message(NAMESPACE, key, json.dumps(asdict(content)))

        is_head_slow = self._sender is not None and self._sender.is_alive()
        self._sender = threading.Thread(target=put, name="lmray-relay", daemon=True)
        self._sender.start()
        if not is_head_slow:
            self._sender.join(SEND_TIMEOUT_S)


class _ReplicaHandler(_RelayHandler):
    """Sends from one thread of its own, since a replica logs on the event loop that serves its requests."""

    def __init__(self, endpoint: str, *, subject: str):
        super().__init__("", subject=subject)
        self._endpoint = endpoint
        self._full_logs_command = f"lmray endpoints logs {endpoint}"
        self._queue = queue.Queue[WorkerMessage | WorkerPlace | threading.Event](MAX_QUEUED_MESSAGES)
        """Messages, and events that are set once the messages before them are sent."""
        threading.Thread(target=self._send_queued, name="lmray-relay", daemon=True).start()

    def format(self, record: logging.LogRecord) -> str:
        """The first line, and the type of an exception. The store keeps the driver's log, and an exception's message
        or an engine's output may quote a prompt."""
        text, has_more, _ = record.getMessage().partition("\n")
        error = record.exc_info[1] if record.exc_info else None
        if error is not None:
            text += f" ({type(error).__name__})"
        if has_more or error is not None:
            text += f"; `{self._full_logs_command}` has the rest"
        return text

    def _count_occurrence(self, text: str) -> int:
        """A replica may run for months, so it keeps no count. The driver leaves out repeats by their time."""
        return 1

    def send(self, prefix: str, content: WorkerMessage | WorkerPlace) -> None:
        with suppress(queue.Full):
            self._queue.put_nowait(content)

    def await_sent(self, timeout_s: float) -> None:
        sent = threading.Event()
        with suppress(queue.Full):  # the head does not answer, so a wait would be in vain
            self._queue.put_nowait(sent)
            sent.wait(timeout_s)

    def _send_queued(self) -> None:
        while True:
            content = self._queue.get()
            if isinstance(content, threading.Event):
                content.set()
                continue

            with suppress(Exception):  # the head is unavailable, and the message stays in the replica's own log
                # A driver that was killed has left its key, and would never remove the messages.
                driver = private.read_value(NAMESPACE, _ENDPOINT_LISTENER.format(self._endpoint))
                if driver and private.is_driver_alive(driver.decode()):
                    key = _make_key(_ENDPOINT_MESSAGES.format(self._endpoint))
                    private.put_message(NAMESPACE, key, json.dumps(asdict(content)))


def _make_key(prefix: str) -> str:
    """A new key that sorts by its time."""
    return f"{prefix}{time.time():017.6f}-{secrets.token_hex(4)}"


def _has_own_handler(name: str) -> bool:
    """Whether the logger `name`, or one between it and the root logger, has a handler."""
    current = logging.getLogger(name)
    while current.parent is not None:
        if current.handlers:
            return True
        current = current.parent
    return False


# The driver's side


class _DriverState:
    """What this process has logged. The jobs of its threads share it, as they share one Ray job and its messages."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.reading = threading.Lock()
        """Held by the listener that takes messages from the head."""
        self.num_jobs = 0
        self.num_listeners = 0
        self.num_logged = Counter[int]()
        """By the hash of a text."""
        self.observer = ExitStack()

    def count(self, record: logging.LogRecord) -> bool:
        with suppress(TypeError, ValueError, KeyError):  # the handler reports arguments that do not fit their format
            self.num_logged[hash(record.getMessage())] += 1
        return True


_STATE = _DriverState()


@contextmanager
def skip_repeated_messages() -> Iterator[None]:
    """Within the block, a worker's message is left out if the driver or another worker has logged it as often.

    A launcher is decorated with this, because its driver prepares the job, and warns, before the workers do the same.
    """
    with _STATE.lock:
        if not _STATE.num_jobs:
            _STATE.observer.enter_context(observing_messages(_STATE.count))
        _STATE.num_jobs += 1
    try:
        yield
    finally:
        with _STATE.lock:
            _STATE.num_jobs -= 1
            if not _STATE.num_jobs:
                _STATE.observer.close()
                _STATE.num_logged.clear()


@contextmanager
def relay_worker_logs() -> Iterator[None]:
    """Logs the messages of this Ray job's workers within the block, and tells the job's record of failed attempts.

    The process must be connected to Ray.
    """
    import ray

    if not ray.is_initialized():
        yield
        return

    job_id = ray.get_runtime_context().get_job_id()
    own_key = f"{_LISTENERS.format(job_id)}{secrets.token_hex(4)}"
    report = get_reporter()
    has_ended = False

    def report_failure(record: logging.LogRecord) -> bool:
        if cause := getattr(record, FAILURE_ATTRIBUTE, ""):
            with suppress(OSError):  # the supervisor is gone
                report(WorkerFailed(cause))
        return True

    def listen() -> None:
        with suppress(Exception), _STATE.reading:  # the cluster is gone, which the job itself reports
            if has_ended:
                private.delete_values(NAMESPACE, own_key)
            for text in filter(None, private.pop_messages(NAMESPACE, _WORKERS.format(job_id))):
                record_worker(WorkerPlace(**json.loads(text)), os.environ)
            for text in filter(None, private.pop_messages(NAMESPACE, _MESSAGES.format(job_id))):
                log_worker_message(WorkerMessage(**json.loads(text)))

    private.put_message(NAMESPACE, own_key, "")
    with (
        skip_repeated_messages(),
        _count_listener(),
        observing_messages(report_failure),
        polling(listen, interval_s=POLL_S, name="lmray-notices", wait_s=10 * POLL_S),  # the last poll may block
    ):
        try:
            yield
        finally:
            has_ended = True


@contextmanager
def relay_replica_logs(endpoint: str, driver: str) -> Iterator[None]:
    """Logs the messages of the gateways and engines of `endpoint` within the block, also of those that an earlier
    driver has started. A message that several replicas log, or one replica repeats, is logged once a minute.

    Only the holder of the endpoint's claim may listen. `driver` is the id of its Ray job.
    """
    import ray

    if not ray.is_initialized():
        yield
        return

    own_key = _ENDPOINT_LISTENER.format(endpoint)
    logged_at: dict[str, float] = {}
    has_ended = False

    def log_once(message: WorkerMessage) -> None:
        text = f"{message.subject}: {message.text}"
        if text not in logged_at:
            logged_at[text] = time.monotonic()
            logger.log(message.level, text)

    def listen() -> None:
        for text in [text for text, moment in logged_at.items() if time.monotonic() - moment >= 60]:
            del logged_at[text]

        with suppress(Exception):  # the head is unavailable; the next poll may succeed
            # A program may disconnect and leave its endpoint running, for another driver to adopt.
            if not ray.is_initialized() or private.read_value(NAMESPACE, own_key) != driver.encode():
                return
            if has_ended:
                private.delete_values(NAMESPACE, own_key)
            for text in filter(None, private.pop_messages(NAMESPACE, _ENDPOINT_MESSAGES.format(endpoint))):
                log_once(WorkerMessage(**json.loads(text)))

    private.write_value(NAMESPACE, own_key, driver.encode())
    with polling(listen, interval_s=POLL_S, name="lmray-replica-notices", wait_s=10 * POLL_S):
        try:
            yield
        finally:
            has_ended = True


@contextmanager
def _count_listener() -> Iterator[None]:
    with _STATE.lock:
        _STATE.num_listeners += 1
    try:
        yield
    finally:
        with _STATE.lock:
            _STATE.num_listeners -= 1


def log_worker_message(message: WorkerMessage) -> None:
    """Logs `message` once for all ranks. A message that one worker repeats is repeated, as in a local run."""
    text = f"{message.subject}: {message.text}" if message.subject else message.text
    num_logged = max(_STATE.num_logged[hash(text)], _STATE.num_logged[hash(message.text)])
    if message.failure or message.occurrence > num_logged:
        logger.log(message.level, text, extra={FAILURE_ATTRIBUTE: message.failure})
