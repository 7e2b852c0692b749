"""Forwards workers' messages to the driver through Ray's key-value store, which works while the run's store is down."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from lmray.on_ray.private import WORKER_NOTICES, pop_messages, put_message
from lmray.store.metrics.polling import polling
from lmray.store.storage.retry import log_line

POLL_S = 1.0
NAMESPACE = b"lmray"
_PREFIX = "notice:{}:"


def log_to_driver(run: str, text: str) -> None:
    """Logs `text` in this worker and in the driver of `run`."""
    log_line(text)
    if WORKER_NOTICES.is_available():
        put_message(NAMESPACE, f"{_PREFIX.format(run)}{time.time():017.6f}-{secrets.token_hex(4)}", text)


@contextmanager
def relay_worker_logs(run: str) -> Iterator[None]:
    if not WORKER_NOTICES.is_available():
        yield
        return

    def listen() -> None:
        with suppress(Exception):  # the cluster is gone, which the job itself reports
            for text in pop_messages(NAMESPACE, _PREFIX.format(run)):
                log_line(text)

    # The last poll may block if the cluster is gone.
    with polling(listen, interval_s=POLL_S, name="lmray-notices", wait_s=10 * POLL_S):
        yield
