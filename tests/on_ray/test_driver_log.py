"""Workers' messages reach the driver's `lmray` logger."""

from __future__ import annotations

import logging
import threading
from logging.handlers import BufferingHandler

import pytest
import ray

from lmray.launcher.failures import log_failure
from lmray.launcher.state import WorkerFailed
from lmray.launcher.tracker import reporting_to
from lmray.on_ray import private
from lmray.on_ray.workers import driver_log
from lmray.on_ray.workers.driver_log import (
    flush_replica_messages,
    relay_replica_logs,
    relay_to_driver,
    relay_to_endpoint,
    relay_worker_logs,
    skip_repeated_messages,
)
from lmray.testing.waiting import wait_until


@pytest.fixture
def messages():
    handler = BufferingHandler(1000)
    logging.getLogger("lmray").addHandler(handler)
    yield lambda: [(one.levelname, one.getMessage()) for one in handler.buffer]
    logging.getLogger("lmray").removeHandler(handler)


def log_in_worker(name, *lines, is_subject=False):
    """Logs each of `lines`, a logger's name, a level and a text, in a Ray task."""

    def work():
        relay_to_driver(name, is_subject=is_subject)
        logging.getLogger("quiet_library").addHandler(logging.NullHandler())
        for logger, level, text in lines:
            if logger == "failure":
                log_failure(text, "its traceback")
            else:
                logging.getLogger(logger).log(level, text)

    ray.get(ray.remote(work).remote())


def warn(text):
    return "lmray.train", logging.WARNING, text


def test_a_job_says_what_one_process_would_say(ray_cluster, messages):
    with skip_repeated_messages():
        logging.getLogger("lmray.data").warning("unused column")
        with relay_worker_logs():
            for rank in range(2):
                log_in_worker(
                    f"rank {rank}",
                    warn("unused column"),
                    ("lmray.store", logging.INFO, "saved"),
                    warn("no reward"),
                    warn("no reward"),
                    ("my_plugin", logging.WARNING, "odd row"),
                    ("my_plugin", logging.INFO, "detail"),
                    ("quiet_library", logging.WARNING, "retrying"),
                )
            for trial in ("trial 0", "trial 1"):
                log_in_worker(trial, warn("unused column"), warn("not verified"), is_subject=True)

    assert messages() == [
        ("WARNING", "unused column"),
        ("INFO", "saved"),
        ("WARNING", "no reward"),
        ("WARNING", "no reward"),
        ("WARNING", "odd row"),
        ("WARNING", "trial 0: not verified"),
        ("WARNING", "trial 1: not verified"),
    ]


def test_every_failed_attempt_reaches_the_log_and_the_record(ray_cluster, messages):
    events = []
    with reporting_to(events.append), relay_worker_logs():
        for _ in range(2):
            log_in_worker("controller", ("failure", 0, "rank 1 failed"))
    assert messages() == [("WARNING", "rank 1 failed\nits traceback")] * 2
    assert events == [WorkerFailed("rank 1 failed")] * 2


def test_a_flood_hides_no_other_message(ray_cluster, messages):
    with relay_worker_logs():
        log_in_worker("rank 0", *(warn(f"row {number}") for number in range(100)), ("failure", 0, "rank 0 failed"))
    assert messages()[-1] == ("WARNING", "rank 0 failed\nits traceback")


def test_a_flood_is_cut_with_a_note_and_nothing_is_left_on_the_head(ray_cluster, messages):
    with relay_worker_logs():
        log_in_worker("rank 0", *(warn(f"row {number}") for number in range(500)))
    assert len(messages()) == driver_log.MAX_MESSAGES_PER_MINUTE + 1 and "--workers" in messages()[-1][1]

    log_in_worker("rank 0", warn("nobody listens"))
    for prefix in ("message:", "worker:", "listener:"):
        assert private.list_keys(driver_log.NAMESPACE, prefix) == []


def warn_in_replica(endpoint, *texts):
    def work():
        relay_to_endpoint(endpoint, "gateway")
        for text in texts:
            logging.getLogger("lmray.serve").warning(text)
        flush_replica_messages(60)

    ray.get(ray.remote(max_calls=1)(work).remote())


@pytest.mark.slow
def test_replicas_reach_only_the_living_driver_of_their_endpoint(ray_cluster, messages):
    with relay_replica_logs("api", "ffffffff"):  # the key of a driver that is dead
        warn_in_replica("api", "nobody listens")
        with relay_replica_logs("api", ray.get_runtime_context().get_job_id()):
            warn_in_replica("api", "no store", "no store")
            warn_in_replica("api", "no store", "no keys")
            warn_in_replica("other", "not ours")

    assert messages() == [("WARNING", "gateway: no store"), ("WARNING", "gateway: no keys")]
    assert private.list_keys(driver_log.NAMESPACE, "endpoint/api/") == []


def test_a_replica_neither_waits_nor_fails_if_the_head_hangs_and_then_fails(monkeypatch):
    is_asked = threading.Event()
    may_answer = threading.Event()
    callers = []
    earlier_threads = set(threading.enumerate()) - {threading.current_thread()}

    def read_value(namespace, key):
        if threading.current_thread() in earlier_threads:  # the listener of an earlier test may still poll
            raise ConnectionError
        callers.append(threading.current_thread())
        is_asked.set()
        may_answer.wait(60)
        raise ConnectionError

    def warn_from(line):
        handler.handle(logging.LogRecord("lmray.serve", logging.WARNING, "file.py", line, "no store", (), None))

    monkeypatch.setattr(private, "read_value", read_value)
    handler = driver_log._ReplicaHandler("api", subject="gateway")
    warn_from(0)
    assert is_asked.wait(60)
    for line in range(2 * driver_log.MAX_QUEUED_MESSAGES):
        warn_from(line)
    assert len(callers) == 1

    may_answer.set()
    wait_until(lambda: len(callers) == 1 + driver_log.MAX_QUEUED_MESSAGES, "the messages that were queued")
    assert len(set(callers)) == 1 and threading.current_thread() not in callers


def test_a_replica_relays_neither_the_text_of_an_exception_nor_the_output_of_its_engine():
    error = ValueError("a private prompt")
    message = "the engine has failed\na private prompt"
    record = logging.LogRecord("asyncio", logging.ERROR, "file.py", 1, message, (), (ValueError, error, None))
    text = driver_log._ReplicaHandler("api", subject="gateway")._make_message(record).text
    assert text.startswith("the engine has failed (ValueError)") and "lmray endpoints logs api" in text
    assert "private" not in text
