"""Exclusive claims in the cluster's key-value store, which end with the driver that holds them.

The store can create a key atomically but cannot compare and swap, so a claim is a chain: the key named after one holder
has the next, and only one process can create it. The last in the chain holds the claim while it lives.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager

import ray

from lmray.errors import RemoteError
from lmray.on_ray import private
from lmray.on_ray.workers.driver_log import NAMESPACE

POLL_S = 0.2
_ENDPOINTS = "endpoint/"


class Claim:
    """One attempt to hold `subject`."""

    def __init__(self, subject: str):
        self._subject = subject
        self._prefix = f"claim/{subject}/"
        self._token = f"{get_driver_id()}-{secrets.token_hex(4)}"

    @classmethod
    def of_endpoint(cls, name: str) -> Claim:
        """The claim of an endpoint's driver."""
        return cls(_ENDPOINTS + name)

    def find_holder(self) -> str | None:
        """The id of the live driver that holds it."""
        driver = self._read_last().partition("-")[0]
        return driver if driver and private.is_driver_alive(driver) else None

    def is_held(self) -> bool:
        """Whether this attempt holds it."""
        return self._read_last() == self._token

    def acquire(self, *, wait_s: float = 0.0) -> bool:
        """False if a live driver still holds it after `wait_s`."""
        deadline = time.monotonic() + wait_s
        while True:
            last = self._read_last()
            if not last or not private.is_driver_alive(last.partition("-")[0]):
                private.write_value(NAMESPACE, self._prefix + last, self._token.encode(), overwrite=False)
                if self.is_held():  # the chain may have been removed and begun again meanwhile
                    return True
            elif time.monotonic() >= deadline:
                return False
            else:
                time.sleep(POLL_S)

    def release(self) -> None:
        """Does nothing unless this attempt holds it."""
        if self.is_held():
            private.delete_values(NAMESPACE, self._prefix)

    @contextmanager
    def hold(self, *, wait_s: float) -> Iterator[None]:
        """A lock. Raises RemoteError if another driver holds it for `wait_s`."""
        if not self.acquire(wait_s=wait_s):
            found = f"is still locked by the Ray job {self.find_holder()} after {wait_s:.0f} s"
            raise RemoteError(self._subject, found, hint="try again, or stop that job")
        try:
            yield
        finally:
            self.release()

    def _read_last(self) -> str:
        token = ""
        while (following := private.read_value(NAMESPACE, self._prefix + token)) is not None:
            token = following.decode()
        return token


def has_endpoint_drivers() -> bool:
    """Whether any endpoint has a live driver, which may be about to deploy it."""
    names = {key.split("/")[2] for key in private.list_keys(NAMESPACE, f"claim/{_ENDPOINTS}")}
    return any(Claim.of_endpoint(name).find_holder() for name in names)


def get_driver_id() -> str:
    return ray.get_runtime_context().get_job_id()
