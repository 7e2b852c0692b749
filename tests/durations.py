"""How long tests take: the seconds in `durations.json`, or a default."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

DURATIONS = Path(__file__).with_name("durations.json")
DEFAULT_SLOW_S = 30.0
"""About the mean of the slow tests that have been measured."""


def read_durations() -> dict[str, float]:
    return json.loads(DURATIONS.read_text(encoding="utf-8"))


def estimate_durations(node_ids: Iterable[str], default_s: float) -> dict[str, float]:
    recorded = read_durations()
    return {node_id: recorded.get(node_id, default_s) for node_id in node_ids}


def group_by_file(durations: dict[str, float]) -> dict[str, dict[str, float]]:
    files: dict[str, dict[str, float]] = {}
    for node_id, seconds in durations.items():
        path = node_id.partition("::")[0]
        files.setdefault(path, {})[node_id] = seconds
    return files
