"""A cluster's GPUs by use, as far as Ray's dashboard tells. Imports no Ray.

Only a driver can read which GPUs are borrowed. So one driver counts all uses (`lmray.on_ray.metrics.GpuGauges`), and
leaves the counts in Ray's log folder, from which the dashboard serves them to a console on any machine.
"""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from urllib.parse import urlencode

from lmray.on_ray.dashboard.cluster_state import Fetch, get_rows
from lmray.on_ray.dashboard.queue_state import GROUPS_PATH, READ_ERRORS, SERVE_PATH, parse_endpoints
from lmray.store.storage.files import write_atomic

GPU_USE_FILE = "lmray-gpu-use.json"
MAX_AGE_S = 60.0
"""Older counts are those of a driver that was killed. This leaves room for clocks that differ."""


@dataclass(frozen=True)
class GpuUse:
    """Reserved GPUs, however busy they are. The four counts add up to the cluster's GPUs."""

    serving: float
    training: float
    """All other work, such as evaluation and other programs' tasks."""
    borrowed: float | None
    """A sweep's extra trials and an elastic job's extra workers. None if unknown: they then count as `training`."""
    idle: float


def split_gpus(*, total: float, used: float, serving: float, borrowed: float | None) -> GpuUse:
    """The arguments are read at different moments, so each is cut to what the ones before it leave."""
    used = min(used, total)
    serving = min(serving, used)
    of_jobs = round(used - serving, 4)  # Ray's precision for fractions of a GPU
    if borrowed is not None or not of_jobs:
        borrowed = min(borrowed or 0.0, of_jobs)
    return GpuUse(serving, of_jobs - (borrowed or 0.0), borrowed, total - used)


def count_serving_gpus(fetch: Fetch) -> float:
    """The GPUs of the replicas that have a node. Raises one of READ_ERRORS."""
    details = fetch(SERVE_PATH)
    if not isinstance(details, Mapping):
        raise ValueError("Ray's dashboard does not list the endpoints")
    if not details.get("applications"):
        return 0.0

    endpoints = parse_endpoints(details, get_rows(fetch(GROUPS_PATH)))
    replicas = [replica for endpoint in endpoints for replica in (*endpoint.replicas, *endpoint.extra)]
    return sum(replica.request.gpus for replica in replicas if replica.node_id)


def publish_gpu_use(use: GpuUse, log_folder: Path) -> None:
    write_atomic(log_folder / GPU_USE_FILE, json.dumps(asdict(use) | {"written_s": time.time()}))


def fetch_gpu_use(fetch: Fetch, head_id: str, *, total: float, used: float | None) -> GpuUse | None:
    """The counts that a driver on the head has published, or else those that the dashboard allows. `used` is that of
    Ray's monitor, if it reports. None if the uses cannot be told."""
    query = urlencode({"node_id": head_id, "filename": GPU_USE_FILE, "lines": -1})
    with suppress(*READ_ERRORS):  # there is no such file while no job runs
        content = fetch(f"/api/v0/logs/file?{query}")
        tree = json.loads(content) if isinstance(content, str) else content
        if abs(time.time() - tree["written_s"]) < MAX_AGE_S:
            return GpuUse(*(tree[field.name] for field in fields(GpuUse)))

    if used is None:
        return None
    try:
        serving = count_serving_gpus(fetch) if used else 0.0
    except READ_ERRORS:
        return None
    return split_gpus(total=total, used=used, serving=serving, borrowed=None)
