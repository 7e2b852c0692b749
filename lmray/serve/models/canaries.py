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
from lmray.scheduling.canary import Rule, Tally, objection, takes_canary
from lmray.serve.models.catalog import Line
from lmray.storage.store import Store

Arm = Literal["current", "canary"]
REMEMBERED = 10_000
"""Number of recent responses that can still be scored."""
APART_S = 10.0
"""Replica crashes count once per version in this interval: one crash fails all of the replica's requests."""
logger = get_logger(__name__)


@dataclass
class Comparison:
    """The current version and the canary of one adapter, since their first request."""

    current: str
    canary: str
    rule: Rule
    tallies: dict[Arm, Tally] = field(default_factory=lambda: {"current": Tally(), "canary": Tally()})
    taken_back: str | None = None
    """The reason why the canary was rolled back."""
    counted_s: dict[str, float] = field(default_factory=dict)
    """Version -> time of the last counted replica crash."""


class Canaries:
    """All comparisons of one endpoint."""

    def __init__(self, store: Store, endpoint: str):
        self._store, self._key = store, f"endpoints/{endpoint}/canaries.json"
        self._rollbacks: dict[str, str] = self._read()
        self._comparisons: dict[str, Comparison] = {}
        self._responses: OrderedDict[str, tuple[str, str]] = OrderedDict()
        self._writing: set[asyncio.Future[None]] = set()

    def choose(self, name: str, entry: Line, keys: dict[str, str]) -> tuple[Artifact, Comparison | None]:
        """Picks the version of `name` for a request, and its comparison. `keys`: routing key per `sticky` mode."""
        assert entry.current is not None
        if entry.canary is None or entry.settings is None:
            return entry.current, None
        comparison = self._get_comparison(name, entry.current.ref, entry.canary.ref, entry.settings)
        is_canary = takes_canary(f"{entry.canary.ref} {keys[entry.settings.sticky]}", entry.settings.share)
        if comparison.taken_back is None and is_canary:
            return entry.canary, comparison
        return entry.current, comparison

    def answered(self, comparison: Comparison, version: str, *, request_id: str, first_token_s: float) -> None:
        """Counts a request that got its first token."""
        self._responses[answer_of(request_id)] = (comparison.current, version)
        if len(self._responses) > REMEMBERED:
            self._responses.popitem(last=False)
        self._count(comparison, version, lambda stats: stats.answered(first_token_s))

    def failed(self, comparison: Comparison, version: str, *, answered: bool) -> None:
        """Counts a request that failed, before its first token or (`has_started`) after it."""
        self._count(comparison, version, lambda stats: stats.failed(answered=answered))

    def lost(self, comparison: Comparison, *, now_s: float) -> None:
        """Counts a canary request that no replica completed, after the current version did."""
        if self._is_new_crash(comparison, comparison.canary, now_s):
            self._count(comparison, comparison.canary, lambda stats: stats.lost_one())

    def broke_off(self, comparison: Comparison, version: str, *, now_s: float) -> None:
        """Counts a replica crash after the first token as a failure."""
        if self._is_new_crash(comparison, version, now_s):
            self.failed(comparison, version, answered=True)

    def score(self, response_id: str, score: float) -> None:
        """Records a score of a response; higher is better. Raises DataError if it is too old or not in a comparison."""
        current, version = self._responses.get(answer_of(response_id), ("", ""))
        comparison = next((each for each in self._comparisons.values() if each.current == current), None)
        if comparison is None or version not in (comparison.current, comparison.canary):
            problem = "is too old, or not from an adapter with a canary"
            raise DataError(f"response `{response_id}`", problem, allowed="the `id` of a recent response")
        self._count(comparison, version, lambda stats: stats.scored(score))

    def report(self) -> list[dict[str, Any]]:
        """All comparisons; JSON types."""
        return [
            {
                "name": name,
                "current": {"version": each.current, **each.tallies["current"].summary()},
                "canary": {"version": each.canary, **each.tallies["canary"].summary()},
                "taken_back": each.taken_back,
            }
            for name, each in sorted(self._comparisons.items())
        ]

    def _get_comparison(self, name: str, current: str, canary: str, settings: Canary) -> Comparison:
        comparison = self._comparisons.get(name)
        if comparison is None or (comparison.current, comparison.canary) != (current, canary):
            comparison = Comparison(current, canary, _to_rule(settings), taken_back=self._rollbacks.get(canary))
            self._comparisons[name] = comparison
        return comparison

    def _is_new_crash(self, comparison: Comparison, version: str, now_s: float) -> bool:
        if now_s - comparison.counted_s.get(version, -math.inf) < APART_S:
            return False
        comparison.counted_s[version] = now_s
        return True

    def _count(self, comparison: Comparison, version: str, change: Any) -> None:
        arm: Arm = "canary" if version == comparison.canary else "current"
        comparison.tallies[arm] = change(comparison.tallies[arm])
        if comparison.taken_back is None:
            comparison.taken_back = objection(
                comparison.rule, comparison.tallies["current"], comparison.tallies["canary"]
            )
            if comparison.taken_back is not None:
                self._rollbacks[comparison.canary] = comparison.taken_back
                logger.warning("canary `%s` was rolled back: %s", comparison.canary, comparison.taken_back)
                writing = asyncio.ensure_future(
                    asyncio.to_thread(self._write, comparison.canary, comparison.taken_back)
                )
                self._writing.add(writing)
                writing.add_done_callback(self._writing.discard)

    def _read(self) -> dict[str, str]:
        with contextlib.suppress(ValueError, TypeError, KeyError, AttributeError):
            return {
                version: record["why"] for version, record in json.loads(self._store.get(self._key) or b"{}").items()
            }
        raise ArtifactError(
            f"{self._store.place}/{self._key}", "is corrupt: not a valid canary record", hint="remove the file"
        )

    def _write(self, version: str, reason: str) -> None:
        while True:
            document = self._store.get(self._key)
            records = {**json.loads(document or b"{}"), version: {"why": reason, "time": round(time.time(), 3)}}
            content = (json.dumps(records, indent=2, ensure_ascii=False) + "\n").encode()
            if self._store.compare_and_swap(self._key, document, content):
                return


def _to_rule(settings: Canary) -> Rule:
    return Rule(
        settings.min_requests, settings.max_error_increase, settings.max_latency_increase, settings.max_score_drop
    )


def answer_of(request_id: str) -> str:
    """The response id that clients see; the engine requests of its completions append an index to it."""
    return "-".join(request_id.split("-")[:2])
