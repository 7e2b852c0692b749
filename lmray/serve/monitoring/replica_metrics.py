"""Prometheus metrics of the engine replicas, labeled by replica.

Each has its own series: a sum would drop when a replica stops, which Prometheus reads as a counter reset.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from lmray.errors import LmrayError
from lmray.logs import get_logger
from lmray.serve.monitoring.metrics import build_family

logger = get_logger(__name__)
Stats = Mapping[str, Any]
STAT_READERS: dict[str, Callable[[Stats], float | None]] = {
    "lmray_serve_engine_failed": lambda stats: stats.get("failure") is not None,
    "lmray_serve_engine_running_requests": lambda stats: stats.get("running"),
    "lmray_serve_engine_waiting_requests": lambda stats: stats.get("waiting"),
    "lmray_serve_engine_waiting_tokens": lambda stats: stats.get("waiting_tokens"),
    "lmray_serve_engine_generated_tokens_total": lambda stats: stats.get("generated_tokens"),
    "lmray_serve_kv_blocks": lambda stats: stats.get("num_blocks"),
    "lmray_serve_kv_blocks_used": lambda stats: _used_blocks(stats),
    "lmray_serve_preemptions_total": lambda stats: stats.get("preemptions"),
    "lmray_serve_prefix_hit_tokens_total": lambda stats: stats.get("prefix_hit_tokens"),
    "lmray_serve_adapter_cache_adapters": lambda stats: len(_cached_adapters(stats)),
    "lmray_serve_adapter_cache_bytes": lambda stats: sum(adapter["num_bytes"] for adapter in _cached_adapters(stats)),
    "lmray_serve_adapter_cache_hits_total": lambda stats: _section(stats, "cache").get("hits"),
    "lmray_serve_adapter_cache_loads_total": lambda stats: _section(stats, "cache").get("loads"),
    "lmray_serve_adapter_cache_evictions_total": lambda stats: _section(stats, "cache").get("evictions"),
    "lmray_serve_adapter_cache_failures_total": lambda stats: _section(stats, "cache").get("failures"),
    "lmray_serve_speculation_proposed_tokens_total": lambda stats: _section(stats, "speculation").get("proposed"),
    "lmray_serve_speculation_accepted_tokens_total": lambda stats: _section(stats, "speculation").get("accepted"),
    "lmray_serve_speculation_gain": lambda stats: _section(stats, "speculation").get("gain"),
    "lmray_serve_speculation_active": lambda stats: _section(stats, "speculation").get("active"),
    "lmray_serve_server_running_requests": lambda stats: _section(stats, "server").get("running"),
    "lmray_serve_server_waiting_requests": lambda stats: _section(stats, "server").get("waiting"),
    "lmray_serve_server_kv_cache_fraction": lambda stats: _section(stats, "server").get("kv_cache_fraction"),
    "lmray_serve_server_preemptions_total": lambda stats: _section(stats, "server").get("preemptions"),
    "lmray_serve_server_prefix_hit_tokens_total": lambda stats: _section(stats, "server").get("prefix_hit_tokens"),
    "lmray_serve_server_prompt_tokens_total": lambda stats: _section(stats, "server").get("prompt_tokens"),
    "lmray_serve_server_generated_tokens_total": lambda stats: _section(stats, "server").get("generated_tokens"),
}
"""Metric name -> its value from a replica's stats; None if the engine does not report it."""


class ReplicaMetrics(Collector):
    """Exports the latest stats of all replicas."""

    def __init__(self, fetch: Callable[[], Awaitable[Sequence[Stats]]], *, models: Sequence[str] = ()):
        """`fetch` returns the stats of every replica, must be fast, and may raise LmrayError. `models`: the names
        of the base models."""
        self._fetch, self._models = fetch, models
        self._stats: Sequence[Stats] = []

    async def refresh(self) -> None:
        """Fetches the stats for the next scrape. Replicas that do not respond are omitted."""
        try:
            self._stats = await self._fetch()
        except LmrayError as error:
            self._stats = []
            logger.warning("replica stats are unavailable: %s", error)

    def collect(self) -> Iterator[Metric]:
        yield build_family("lmray_serve_replicas", (), [((), len(self._stats))])
        counts = Counter(stats.get("model") for stats in self._stats)
        yield build_family("lmray_serve_model_replicas", ["model"], [((name,), counts[name]) for name in self._models])
        for name, read in STAT_READERS.items():
            values = [((str(stats.get("replica", index)),), read(stats)) for index, stats in enumerate(self._stats)]
            yield build_family(name, ["replica"], [(labels, value) for labels, value in values if value is not None])


def _used_blocks(stats: Stats) -> float | None:
    return stats["num_blocks"] - stats["free_blocks"] if "num_blocks" in stats else None


def _section(stats: Stats, name: str) -> Mapping[str, Any]:
    return stats.get(name) or {}


def _cached_adapters(stats: Stats) -> list[Mapping[str, Any]]:
    return _section(stats, "cache").get("held", [])
