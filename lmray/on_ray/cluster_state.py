"""Parses the dashboard's HTTP responses about submissions and nodes for the job queue. Imports no Ray."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from lmray.scheduling.queue import Machine, Needs, read_needs

JOBS = "/api/jobs/"
NODES = "/api/v0/nodes?detail=true&limit=10000&filter_keys=state&filter_predicates=%3D&filter_values=ALIVE"
"""Without limit and filter Ray returns 100 nodes in arbitrary order, of which most may be dead."""
ACCELERATOR_PREFIX = "accelerator_type:"
"""Prefix of the resource that marks a node's GPU type."""
ENDED = ("SUCCEEDED", "FAILED", "STOPPED")
RUNS_LMRAY = re.compile(r"\blmray\b|\bjobs/run\.py\b")
TELLS_WITHIN_MS = 60_000
"""Time for a plain `ray job submit` to publish its resource request."""


def machines(response: Mapping[str, Any]) -> tuple[Machine, ...]:
    """The live nodes in a response to NODES."""
    alive = [node for node in response["data"]["result"]["result"] if node["state"] == "ALIVE"]
    return tuple(to_machine(node["resources_total"], node.get("labels")) for node in alive)


def to_machine(resources: Mapping[str, float], labels: Mapping[str, str] | None = None) -> Machine:
    """A node, or a node type of the autoscaler, from Ray's resources and labels."""
    types = (name.removeprefix(ACCELERATOR_PREFIX) for name in resources if name.startswith(ACCELERATOR_PREFIX))
    sizes = (resources.get(name, 0.0) for name in ("CPU", "GPU", "memory"))
    # A placement group adds resources like `accelerator_type:L4_group_...`.
    return Machine(*sizes, accelerator_type=min(types, key=len, default=None), labels=dict(labels or {}))


def is_autoscaled(report: Mapping[str, Any] | None) -> bool:
    """Whether nodes may be added. On a static cluster Ray's monitor reports each node's type as `node_ID`; an external
    autoscaler, like KubeRay's, may write no report."""
    node_types = {**(report or {}).get("nodeTypeMapping", {}), **(report or {}).get("node_type_mapping", {})}
    return not node_types or any(node_type != f"node_{id}" for id, node_type in node_types.items())


def before(submission_id: str, records: Iterable[Mapping[str, Any]], *, now_ms: float) -> list[Needs | None]:
    """Requests of the unfinished submissions ahead of `submission_id`, oldest first, from a response to JOBS. None for
    an lmray job that has yet to publish its request; other programs' jobs request nothing."""
    jobs = {record["submission_id"]: record for record in records if record["submission_id"]}
    since = {id: (record["start_time"] or 0, id) for id, record in jobs.items()}
    submitted = since.get(submission_id, (now_ms, submission_id))
    earlier = [id for id in sorted(jobs, key=since.__getitem__) if since[id] < submitted]
    return [_read_request(jobs[id], now_ms) for id in earlier if jobs[id]["status"] not in ENDED]


def _read_request(record: Mapping[str, Any], now_ms: float) -> Needs | None:
    request = read_needs(record["metadata"])
    is_new = now_ms - (record["start_time"] or 0) < TELLS_WITHIN_MS
    return None if request is None and is_new and RUNS_LMRAY.search(record["entrypoint"] or "") else request or Needs()
