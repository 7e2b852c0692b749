"""The statistics of a canary and the current version of its adapter, to which all gateways add."""

from __future__ import annotations

import hashlib
import math
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal

from lmray.common.logs import get_logger
from lmray.scheduling.canary import RollbackRule, VersionStats, find_rollback_reason
from lmray.serve.models.rollbacks import Rollbacks
from lmray.serve.shared import SharedDocument, run_in_store_thread
from lmray.store.storage.store import Store

Arm = Literal["current", "canary"]
ARMS: tuple[Arm, ...] = ("current", "canary")
MAX_SCORABLE_RESPONSES = 10_000
"""Number of a comparison's recent responses that can still be scored."""
CRASH_WINDOW_S = 10.0
"""Replica crashes count once per version in this interval: one crash fails all of the replica's requests."""
_MARKS: dict[Arm, str] = {"current": "-", "canary": "+"}
_ENTRY_CHARS = 14
"""A response in `ComparisonRecord.responses`: a space, 12 digits of its id's hash, and its arm's mark."""
logger = get_logger(__name__)


def _make_empty_stats() -> dict[Arm, VersionStats]:
    return {arm: VersionStats() for arm in ARMS}


@dataclass(frozen=True)
class _Crash:
    arm: Arm
    stats: VersionStats
    time: float


@dataclass
class ComparisonRecord:
    """What is stored of a comparison."""

    current: VersionStats = field(default_factory=VersionStats)
    canary: VersionStats = field(default_factory=VersionStats)
    crashes: dict[Arm, tuple[str, float]] = field(default_factory=dict)
    """The gateway that counted the last replica crash, and when."""
    responses: str = ""
    """The recent responses, in one string because that is parsed fastest."""

    def add(self, arm: Arm, stats: VersionStats) -> None:
        setattr(self, arm, getattr(self, arm) + stats)

    def add_crash(self, crash: _Crash, gateway: str) -> None:
        """Leaves out a crash that another gateway has counted."""
        counted_by, counted_s = self.crashes.get(crash.arm, (gateway, 0.0))
        if counted_by == gateway or abs(crash.time - counted_s) >= CRASH_WINDOW_S:
            self.crashes[crash.arm] = (gateway, crash.time)
            self.add(crash.arm, crash.stats)


class CanaryComparison(SharedDocument[ComparisonRecord]):
    """The current version and the canary of one adapter, since their first request."""

    def __init__(self, store: Store, rollbacks: Rollbacks, *, current: str, canary: str, rule: RollbackRule):
        key = f"endpoints/{rollbacks.endpoint}/canaries/{canary}-{current.partition('@')[2]}.json"
        super().__init__(store, key, ComparisonRecord)
        self.current = current
        self.canary = canary
        self.rule = rule
        self._rollbacks = rollbacks
        self.stats = _make_empty_stats()
        """All gateways' as of the last sync, plus this gateway's since."""
        self._counted_s: dict[str, float] = {}
        """Version -> time of the last replica crash that this gateway counted."""
        self._writing = _make_empty_stats()
        self._unsynced = _make_empty_stats()
        self._crashes: list[_Crash] = []
        self._responses: deque[str] = deque(maxlen=MAX_SCORABLE_RESPONSES)

    @property
    def rollback_reason(self) -> str | None:
        return self._rollbacks.reasons.get(self.canary)

    def count(self, version: str, change: Callable[[VersionStats], VersionStats]) -> None:
        arm = self._get_arm(version)
        self.stats[arm] = change(self.stats[arm])
        self._unsynced[arm] = change(self._unsynced[arm])
        self.schedule_sync(now=self._check_rule())

    def count_crash(self, version: str, stats: VersionStats, *, now_s: float) -> None:
        """Counts `stats` from the next sync on, unless this gateway or another has counted the same replica crash."""
        if now_s - self._counted_s.get(version, -math.inf) >= CRASH_WINDOW_S:
            self._counted_s[version] = now_s
            self._crashes.append(_Crash(self._get_arm(version), stats, time.time()))
            self.schedule_sync(now=True)

    def add_response(self, response_id: str, version: str) -> None:
        entry = _hash_response(response_id) + _MARKS[self._get_arm(version)]
        if not self._responses or self._responses[-1] != entry:  # a response may have many completions
            self._responses.append(entry)

    def find_version(self, response_id: str) -> str | None:
        """The version that gave a recent response."""
        responses = self.state.responses + "".join(self._responses)
        if (start := responses.rfind(_hash_response(response_id))) < 0:
            return None
        return self.canary if responses[start + _ENTRY_CHARS - 1] == _MARKS["canary"] else self.current

    def _get_arm(self, version: str) -> Arm:
        return "canary" if version == self.canary else "current"

    def _check_rule(self) -> bool:
        """Whether the canary was rolled back just now."""
        if self.rollback_reason is not None:
            return False
        stats = dict(self.stats)
        if self.is_offline:
            for crash in self._crashes:
                stats[crash.arm] += crash.stats
        if (reason := find_rollback_reason(self.rule, stats["current"], stats["canary"])) is not None:
            self._rollbacks.reasons[self.canary] = reason
            logger.warning("canary `%s` was rolled back: %s", self.canary, reason)
        return reason is not None

    async def _exchange(self) -> None:
        self._writing = written = {arm: self._writing[arm] + self._unsynced[arm] for arm in ARMS}
        self._unsynced = _make_empty_stats()
        crashes = list(self._crashes)
        responses = list(self._responses)

        def merge(record: ComparisonRecord) -> None:
            for arm in ARMS:
                record.add(arm, written[arm])
            for crash in crashes:
                record.add_crash(crash, self._writer)
            record.responses = (record.responses + "".join(responses))[-_ENTRY_CHARS * MAX_SCORABLE_RESPONSES :]

        await self._update(merge)
        self._writing = _make_empty_stats()
        stored = set(responses)
        del self._crashes[: len(crashes)]
        self._responses = deque((each for each in self._responses if each not in stored), MAX_SCORABLE_RESPONSES)
        self.stats = {arm: getattr(self.state, arm) + self._unsynced[arm] for arm in ARMS}
        self._check_rule()
        reason = self.rollback_reason
        self._rollbacks.reasons |= await run_in_store_thread(lambda: self._rollbacks.sync(self.canary, reason))


def _hash_response(response_id: str) -> str:
    return " " + hashlib.blake2b(response_id.encode(errors="replace"), digest_size=6).hexdigest()
