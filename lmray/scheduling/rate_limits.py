"""Rate limits that several gateways enforce together. Standard library only.

Each gateway may use a limit's *slack*, a tenth of it, without the others' knowledge. The gateway that synced last has
then seen all usage but the others' slack, so G gateways overshoot a limit by at most G - 1 times its slack.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

NUM_SLOTS = 60
SLACK_DIVISOR = 10
LEASE_STEP_S = 5.0
LEASE_STEPS = 3
"""How many steps of LEASE_STEP_S a lease lasts. It is renewed every step, so it has 10 to 15 s left."""


def compute_slack(limit: int) -> int:
    return math.ceil(limit / SLACK_DIVISOR)


def drop_expired(slots: Mapping[int, int], span_s: float, now_s: float) -> dict[int, int]:
    """Returns the usage by time slot, without the slots that have left the window of the last `span_s` seconds."""
    first = int(now_s // (span_s / NUM_SLOTS)) - NUM_SLOTS
    return {slot: amount for slot, amount in slots.items() if slot >= first}


class SlidingWindow:
    """Sums usage over the last `span_s` seconds, in 60 time slots. The sum is the usage of all gateways as of the last
    sync, plus this gateway's usage since that sync."""

    def __init__(self, limit: int, span_s: float):
        self.limit = limit
        self._span_s = span_s
        self._slot_s = span_s / NUM_SLOTS
        self._slots: Counter[int] = Counter()
        self.unsynced: Counter[int] = Counter()
        """Usage by slot that other gateways cannot see yet."""
        self.has_synced = False

    @property
    def slack_used(self) -> float:
        """Unsynced usage as a fraction of the slack."""
        return self.unsynced.total() / compute_slack(self.limit)

    def add(self, now_s: float, amount: int) -> None:
        slot = int(now_s // self._slot_s)
        if slot not in self._slots:
            self._expire(now_s)
        self._slots[slot] += amount
        self.unsynced[slot] += amount

    def rebase(self, stored: Mapping[int, int], written: Counter[int]) -> None:
        """Adopts the usage of all gateways after a sync.

        Args:
            stored: The usage in the store, by slot.
            written: The part of this gateway's unsynced usage that `stored` now includes.
        """
        self.unsynced -= written
        self._slots = Counter(stored) + self.unsynced
        self.has_synced = True

    def wait_s(self, now_s: float, amount: int = 1) -> float:
        """Returns the seconds until `amount` fits within the limit, or 0 if it fits now.

        `amount` must not exceed the limit.
        """
        excess = self._slots.total() + amount - self.limit
        if excess <= 0:
            return 0.0
        for slot in sorted(self._slots):
            excess -= self._slots[slot]
            if excess <= 0:
                return max(0.0, (slot + 1) * self._slot_s + self._span_s - now_s)
        return 0.0

    def _expire(self, now_s: float) -> None:
        self._slots = Counter(drop_expired(self._slots, self._span_s, now_s))
        self.unsynced = Counter(drop_expired(self.unsynced, self._span_s, now_s))


@dataclass(frozen=True)
class Lease:
    """One gateway's part of a concurrency limit, beyond its slack. All leases together hold at most the *pool*: the
    limit minus one slack."""

    needed: int
    """Requests that run or wait."""
    held: int
    expires_s: float


def compute_lease_target(pool: int, needed: int, others: Mapping[str, Lease]) -> int:
    """Returns how much of the `pool` a gateway tries to hold: its need, plus an equal part of what nobody needs."""
    spare = pool - needed - sum(lease.needed for lease in others.values())
    return min(pool, needed + max(spare, 0) // (1 + len(others)))


def grant_lease(pool: int, needed: int, target: int, others: Mapping[str, Lease], now_s: float) -> Lease:
    """Returns a gateway's new lease, which holds as much of `target` as the other gateways leave of the `pool`."""
    free = max(pool - sum(lease.held for lease in others.values()), 0)
    return Lease(needed, min(target, free), (now_s // LEASE_STEP_S + LEASE_STEPS) * LEASE_STEP_S)
