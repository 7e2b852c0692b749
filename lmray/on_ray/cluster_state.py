"""What a cluster says of its submissions and nodes over HTTP, as facts for `lmray.scheduling.queue`. Without Ray."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from lmray.scheduling.queue import Machine, Needs, read_needs

JOBS = "/api/jobs/"
NODES = "/api/v0/nodes?detail=true&limit=10000&filter_keys=state&filter_predicates=%3D&filter_values=ALIVE"
"""Without limit and filter Ray returns 100 nodes in arbitrary order, of which most may be dead."""
ACCELERATOR_PREFIX = "accelerator_type:"
"""Of the resource by which Ray marks a node's kind of GPU."""
ENDED = ("SUCCEEDED", "FAILED", "STOPPED")
RUNS_LMRAY = re.compile(r"\blmray\b|\bjobs/run\.py\b")
TELLS_WITHIN_MS = 60_000
"""So long a submission of plain Ray is given to say what it needs, which its parent finds out."""


def machines(answer: Mapping[str, Any]) -> tuple[Machine, ...]:
    """The nodes that are alive, of an answer to NODES."""
    alive = [node for node in answer["data"]["result"]["result"] if node["state"] == "ALIVE"]
    return tuple(to_machine(node["resources_total"], node.get("labels")) for node in alive)


def to_machine(resources: Mapping[str, float], labels: Mapping[str, str] | None = None) -> Machine:
    """A node, or a node type of the autoscaler, from Ray's resources and labels."""
    types = (name.removeprefix(ACCELERATOR_PREFIX) for name in resources if name.startswith(ACCELERATOR_PREFIX))
    sizes = (resources.get(name, 0.0) for name in ("CPU", "GPU", "memory"))
    # A placement group adds resources like `accelerator_type:L4_group_...`.
    return Machine(*sizes, accelerator_type=min(types, key=len, default=None), labels=dict(labels or {}))


def is_autoscaled(report: Mapping[str, Any] | None) -> bool:
    """Whether machines may come. Where none do, Ray's monitor, which writes that `report`, knows each node by its id
    only; an autoscaler that runs elsewhere, as KubeRay's does, need not write one."""
    kinds = {**(report or {}).get("nodeTypeMapping", {}), **(report or {}).get("node_type_mapping", {})}
    return not kinds or any(kind != f"node_{id}" for id, kind in kinds.items())


def before(own: str, records: Iterable[Mapping[str, Any]], *, now_ms: float) -> list[Needs | None]:
    """What those need that were submitted before `own` and have not ended, the earliest first, of an answer to JOBS.
    None of one of lmray's that is about to say it; what is not lmray's waits for nobody, and nobody for it."""
    jobs = {one["submission_id"]: one for one in records if one["submission_id"]}
    since = {id: (one["start_time"] or 0, id) for id, one in jobs.items()}
    earlier = [id for id in sorted(jobs, key=since.__getitem__) if since[id] < since.get(own, (now_ms, own))]
    return [_needs(jobs[id], now_ms) for id in earlier if jobs[id]["status"] not in ENDED]


def _needs(record: Mapping[str, Any], now_ms: float) -> Needs | None:
    told = read_needs(record["metadata"])
    is_new = now_ms - (record["start_time"] or 0) < TELLS_WITHIN_MS
    return None if told is None and is_new and RUNS_LMRAY.search(record["entrypoint"] or "") else told or Needs()
