"""Requests that wait for an adapter to load, by replica. The gateway counts them for the router in its process."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

COUNTS: Counter[str] = Counter()
"""Replica -> requests that wait there for an adapter."""


@dataclass(frozen=True)
class PendingLoad:
    """A replica's first message for a request whose adapter is not loaded. Until the request's first token, its batch
    slot is free for another."""

    replica: str


def add_pending_load(replica: str) -> None:
    COUNTS[replica] += 1


def remove_pending_load(replica: str | None) -> None:
    """Does nothing for None."""
    if replica is not None:
        COUNTS[replica] -= 1
        if COUNTS[replica] <= 0:  # replicas come and go
            del COUNTS[replica]
