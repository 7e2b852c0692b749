"""What a worker says to the people at the driver: lines through the cluster's own key-value store, which is there when
the run's store is not. Workers' own stderr stays in Ray's logs."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from lmray.metrics.polling import looking
from lmray.on_ray.private import pop_messages, put_message
from lmray.storage.retry import log_line

POLL_S = 1.0
NAMESPACE = b"lmray"


def _prefix(run: str) -> str:
    return f"notice:{run}:"


def say_to_driver(run: str, text: str) -> None:
    """Says `text` of `run`: here, into the worker's log, and at the driver."""
    log_line(text)
    key = f"{_prefix(run)}{time.time():017.6f}-{secrets.token_hex(4)}"
    put_message(NAMESPACE, key, text)


def notices(run: str) -> list[str]:
    """What was said of `run` since the last call, in order."""
    return pop_messages(NAMESPACE, _prefix(run))


@contextmanager
def heard(run: str) -> Iterator[None]:
    """Prints on stderr what workers say of `run`, for the length of the block."""

    def listen() -> None:
        with suppress(Exception):  # the cluster is gone; the fit itself says so
            for text in notices(run):
                log_line(text)

    # A cluster that is gone may keep the last look waiting.
    with looking(listen, every_s=POLL_S, name="lmray-notices", wait_s=10 * POLL_S):
        yield
