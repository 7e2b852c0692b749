"""Canary deployments of adapters: traffic split, statistics and rollback.

Rollbacks are recorded in the store, so that a restarted endpoint does not try the same canary again.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import time
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Any, Literal

from lmray.artifacts.artifact import Artifact
from lmray.artifacts.served import Canary
from lmray.errors import ArtifactError, DataError
from lmray.logs import get_logger
from lmray.scheduling.canary import RollbackRule, VersionStats, find_rollback_reason, routes_to_canary
from lmray.serve.models.catalog import CatalogEntry
from lmray.storage.store import Store

Arm = Literal["current", "canary"]
MAX_SCORABLE_RESPONSES = 10_000
"""Number of recent responses that can still be scored."""
CRASH_WINDOW_S = 10.0
"""Replica crashes count once per version in this interval: one crash fails all of the replica's requests."""
logger = get_logger(__name__)


@dataclass
class CanaryComparison:
    """The current version and the canary of one adapter, since their first request."""

    current: str
    canary: str
    rule: RollbackRule
    stats: dict[Arm, VersionStats] = field(
        default_factory=lambda: {"current": VersionStats(), "canary": VersionStats()}
    )
    rollback_reason: str | None = None
    counted_s: dict[str, float] = field(default_factory=dict)
    """Version -> time of the last counted replica crash."""


class Canaries:
    """All comparisons of one endpoint."""

    def __init__(self, store: Store, endpoint: str):
        self._store, self._key = store, f"endpoints/{endpoint}/canaries.json"
        self._rollbacks: dict[str, str] = self._read()
        self._comparisons: dict[str, CanaryComparison] = {}
        self._responses: OrderedDict[str, tuple[str, str]] = OrderedDict()
        self._writing: set[asyncio.Future[None]] = set()

    def choose(self, name: str, entry: CatalogEntry, keys: dict[str, str]) -> tuple[Artifact, CanaryComparison | None]:
        """Picks the version of `name` for a request, and its comparison. `keys`: routing key per `sticky` mode."""
        assert entry.current is not None
        if entry.canary is None or entry.settings is None:
            return entry.current, None
        comparison = self._get_comparison(name, entry.current.ref, entry.canary.ref, entry.settings)
        is_canary = routes_to_canary(f"{entry.canary.ref} {keys[entry.settings.sticky]}", entry.settings.share)
        if comparison.rollback_reason is None and is_canary:
            return entry.canary, comparison
        return entry.current, comparison

    def record_first_token(
        self, comparison: CanaryComparison, version: str, *, request_id: str, first_token_s: float
    ) -> None:
        self._responses[to_response_id(request_id)] = (comparison.current, version)
        if len(self._responses) > MAX_SCORABLE_RESPONSES:
            self._responses.popitem(last=False)
        self._count(comparison, version, lambda stats: stats.with_success(first_token_s))

    def record_failure(self, comparison: CanaryComparison, version: str, *, has_started: bool) -> None:
        """Counts a request that failed, before its first token or (`has_started`) after it."""
        self._count(comparison, version, lambda stats: stats.with_failure(has_started=has_started))

    def record_lost(self, comparison: CanaryComparison, *, now_s: float) -> None:
        """Counts a canary request that no replica completed, after the current version did."""
        if self._is_new_crash(comparison, comparison.canary, now_s):
            self._count(comparison, comparison.canary, lambda stats: stats.with_lost())

    def record_crash(self, comparison: CanaryComparison, version: str, *, now_s: float) -> None:
        """Counts a replica crash after the first token as a failure."""
        if self._is_new_crash(comparison, version, now_s):
            self.record_failure(comparison, version, has_started=True)

    def record_score(self, response_id: str, score: float) -> None:
        """Records a score of a response; higher is better. Raises DataError if it is too old or not in a comparison."""
        current, version = self._responses.get(to_response_id(response_id), ("", ""))
        comparison = next((each for each in self._comparisons.values() if each.current == current), None)
        if comparison is None or version not in (comparison.current, comparison.canary):
            problem = "is too old, or not from an adapter with a canary"
            raise DataError(f"response `{response_id}`", problem, allowed="the `id` of a recent response")
        self._count(comparison, version, lambda stats: stats.with_score(score))

    def report(self) -> list[dict[str, Any]]:
        """All comparisons; JSON types."""
        return [
            {
                "name": name,
                "current": {"version": each.current, **each.stats["current"].summary()},
                "canary": {"version": each.canary, **each.stats["canary"].summary()},
                "taken_back": each.rollback_reason,
            }
            for name, each in sorted(self._comparisons.items())
        ]

    def _get_comparison(self, name: str, current: str, canary: str, settings: Canary) -> CanaryComparison:
        comparison = self._comparisons.get(name)
        if comparison is None or (comparison.current, comparison.canary) != (current, canary):
            rule = RollbackRule(
                settings.min_requests,
                settings.max_error_increase,
                settings.max_latency_increase,
                settings.max_score_drop,
            )
            comparison = CanaryComparison(current, canary, rule, rollback_reason=self._rollbacks.get(canary))
            self._comparisons[name] = comparison
        return comparison

    def _is_new_crash(self, comparison: CanaryComparison, version: str, now_s: float) -> bool:
        if now_s - comparison.counted_s.get(version, -math.inf) < CRASH_WINDOW_S:
            return False
        comparison.counted_s[version] = now_s
        return True

    def _count(self, comparison: CanaryComparison, version: str, change: Any) -> None:
        stats = comparison.stats
        arm: Arm = "canary" if version == comparison.canary else "current"
        stats[arm] = change(stats[arm])
        if comparison.rollback_reason is not None:
            return
        if (reason := find_rollback_reason(comparison.rule, stats["current"], stats["canary"])) is not None:
            comparison.rollback_reason = self._rollbacks[comparison.canary] = reason
            logger.warning("canary `%s` was rolled back: %s", comparison.canary, reason)
            writing = asyncio.ensure_future(asyncio.to_thread(self._write, comparison.canary, reason))
            self._writing.add(writing)
            writing.add_done_callback(self._writing.discard)

    def _read(self) -> dict[str, str]:
        with contextlib.suppress(ValueError, TypeError, KeyError, AttributeError):
            records = json.loads(self._store.get(self._key) or b"{}")
            return {version: record["why"] for version, record in records.items()}
        where = f"{self._store.location}/{self._key}"
        raise ArtifactError(where, "is corrupt: not a valid canary record", hint="remove the file")

    def _write(self, version: str, reason: str) -> None:
        while True:
            document = self._store.get(self._key)
            records = {**json.loads(document or b"{}"), version: {"why": reason, "time": round(time.time(), 3)}}
            content = (json.dumps(records, indent=2, ensure_ascii=False) + "\n").encode()
            if self._store.compare_and_swap(self._key, document, content):
                return


def to_response_id(request_id: str) -> str:
    """The response id that clients see; the engine requests of its completions append an index to it."""
    return "-".join(request_id.split("-")[:2])
