"""Canary deployments of adapters: traffic split, statistics and rollback, shared by all gateways of an endpoint."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

from lmray.errors import DataError
from lmray.scheduling.canary import RollbackRule, VersionStats, routes_to_canary
from lmray.serve.models.catalog import AdapterCatalog, CatalogEntry
from lmray.serve.models.comparison import CanaryComparison
from lmray.serve.models.rollbacks import Rollbacks
from lmray.serve.shared import SYNC_INTERVAL_S
from lmray.store.artifacts.artifact import Artifact
from lmray.store.artifacts.served import Canary
from lmray.store.storage.store import Store

RESPONSE_POLLS_S = (0.0, SYNC_INTERVAL_S / 2, SYNC_INTERVAL_S / 2, SYNC_INTERVAL_S)
"""Pauses before each look for a response that another gateway may not have synced yet."""


class Canaries:
    """All comparisons of one endpoint."""

    def __init__(self, store: Store, endpoint: str):
        self._store = store
        self._rollbacks = Rollbacks(store, endpoint)
        self._comparisons: dict[str, CanaryComparison] = {}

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
        comparison.add_response(to_response_id(request_id), version)
        comparison.count(version, lambda stats: stats.with_success(first_token_s))

    def record_failure(self, comparison: CanaryComparison, version: str, *, has_started: bool) -> None:
        """Counts a request that failed, before its first token or (`has_started`) after it."""
        comparison.count(version, lambda stats: stats.with_failure(has_started=has_started))

    def record_lost(self, comparison: CanaryComparison, *, now_s: float) -> None:
        """Counts a canary request that no replica completed, after the current version did."""
        comparison.count_crash(comparison.canary, VersionStats().with_lost(), now_s=now_s)

    def record_crash(self, comparison: CanaryComparison, version: str, *, now_s: float) -> None:
        """Counts a replica crash after the first token as a failure."""
        comparison.count_crash(version, VersionStats().with_failure(has_started=True), now_s=now_s)

    def record_score(self, response_id: str, score: float) -> None:
        """Records a score of a response; higher is better. Raises DataError if it is too old or not in a comparison."""
        if (found := self._find_response(response_id)) is None:
            problem = "is too old, or not from an adapter with a canary"
            raise DataError(f"response `{response_id}`", problem, allowed="the `id` of a recent response")
        comparison, version = found
        comparison.count(version, lambda stats: stats.with_score(score))

    async def submit_score(self, response_id: str, score: float, catalogs: Iterable[AdapterCatalog]) -> None:
        """Records a score as `record_score` does, but for a response of any gateway."""
        catalogs = list(catalogs)
        for pause_s in RESPONSE_POLLS_S:
            if self._find_response(response_id) is not None or (pause_s and not self._comparisons):
                break
            await asyncio.sleep(pause_s)
            await self.refresh(catalogs)
        self.record_score(response_id, score)

    async def refresh(self, catalogs: Iterable[AdapterCatalog] = ()) -> None:
        """Syncs all comparisons, including those of `catalogs` for which this gateway has had no request."""
        for catalog in catalogs:
            await catalog.poll()
            for name in catalog.names:
                entry = catalog.get_entry(name)
                if entry and entry.current and entry.canary and entry.settings:
                    self._get_comparison(name, entry.current.ref, entry.canary.ref, entry.settings)
        await asyncio.gather(*(comparison.sync() for comparison in self._comparisons.values()))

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

    def _find_response(self, response_id: str) -> tuple[CanaryComparison, str] | None:
        """The comparison of a recent response, and the version that gave it."""
        for comparison in self._comparisons.values():
            if (version := comparison.find_version(to_response_id(response_id))) is not None:
                return comparison, version
        return None

    def _get_comparison(self, name: str, current: str, canary: str, settings: Canary) -> CanaryComparison:
        comparison = self._comparisons.get(name)
        if comparison is None or (comparison.current, comparison.canary) != (current, canary):
            rule = RollbackRule(
                settings.min_requests,
                settings.max_error_increase,
                settings.max_latency_increase,
                settings.max_score_drop,
            )
            comparison = CanaryComparison(self._store, self._rollbacks, current=current, canary=canary, rule=rule)
            self._comparisons[name] = comparison
        return comparison


def to_response_id(request_id: str) -> str:
    """The response id that clients see; the engine requests of its completions append an index to it."""
    return "-".join(request_id.split("-")[:2])
