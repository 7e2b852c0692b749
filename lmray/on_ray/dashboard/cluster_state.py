"""Parses the dashboard's HTTP responses about submissions and nodes for the job queue. Imports no Ray."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from lmray.launcher.records import decode_record
from lmray.launcher.state import JobRecord
from lmray.on_ray.private import HEAD_NODE_RESOURCE
from lmray.scheduling.queue import NodeSpec, ResourceRequest, parse_request

TERMINAL_STATUSES = ("SUCCEEDED", "FAILED", "STOPPED")
JOBS_PATH = "/api/jobs/"
NODES_PATH = "/api/v0/nodes?detail=true&limit=10000&filter_keys=state&filter_predicates=%3D&filter_values=ALIVE"
"""The query for a cluster's live nodes. Without limit and filter Ray returns 100 nodes in arbitrary order, of which
most may be dead."""
UNFINISHED_JOBS_PATH = "/api/v0/jobs?detail=true&limit=10000" + "".join(
    f"&filter_keys=status&filter_predicates=%21%3D&filter_values={status}" for status in TERMINAL_STATUSES
)
"""The query for the jobs of JOBS_PATH that have not ended, so that a poll does not download the cluster's history."""
ACCELERATOR_PREFIX = "accelerator_type:"
"""Prefix of the resource that marks a node's GPU type."""
LMRAY_ENTRYPOINT = re.compile(r"\blmray\b|\bjobs/run\.py\b")
PUBLISH_TIMEOUT_MS = 60_000
"""Time for a plain `ray job submit` to publish its resource request."""
LOG_FILE = "job-driver-{}.log"
"""Ray's log of a submission, by its id, in Ray's log folder on the submission's node."""
RECORD_FILE = "job-record-{}.json"
"""The supervisor's copy of the job record, beside that log."""
FIXED_FILE = "lmray-fixed-size.json"
"""Marks, in the head's log folder, a cluster that has no autoscaler; see `lmray.on_ray.dashboard.autoscaler`."""
Fetch = Callable[[str], Any]
"""GETs a path of the dashboard."""


def get_rows(response: Mapping[str, Any]) -> list[dict[str, Any]]:
    """The list in a response of Ray's state API, whose paths begin with `/api/v0`."""
    return response["data"]["result"]["result"]


def parse_nodes(response: Mapping[str, Any]) -> tuple[NodeSpec, ...]:
    alive = [node for node in get_rows(response) if node["state"] == "ALIVE"]
    return tuple(to_node_spec(node["resources_total"], node.get("labels")) for node in alive)


def to_node_spec(resources: Mapping[str, float], labels: Mapping[str, str] | None = None) -> NodeSpec:
    """A node, or a node type of the autoscaler, from Ray's resources and labels."""
    # A placement group adds resources like `accelerator_type:L4_group_...`.
    markers = [name for name in resources if name.startswith(ACCELERATOR_PREFIX) and "_group_" not in name]
    types = sorted(name.removeprefix(ACCELERATOR_PREFIX) for name in markers)
    return NodeSpec(
        cpus=resources.get("CPU", 0.0),
        gpus=resources.get("GPU", 0.0),
        memory_bytes=resources.get("memory", 0.0),
        accelerator_type=max(types, key=len, default=None),
        labels=dict(labels or {}),
        accelerator_types=frozenset(types),
        is_head=HEAD_NODE_RESOURCE in resources,
    )


def get_log_folder(node: Mapping[str, Any]) -> Path:
    """Ray's log folder on one of `ray.nodes()`. A node's session has the folders `sockets` and `logs`."""
    return Path(node["RayletSocketName"]).parent.with_name("logs")


def is_autoscaled(report: Mapping[str, Any] | None) -> bool:
    """Whether nodes may be added. On a static cluster Ray's monitor reports each node's type as `node_ID`; an external
    autoscaler, like KubeRay's, may write no report."""
    node_types = {**(report or {}).get("nodeTypeMapping", {}), **(report or {}).get("node_type_mapping", {})}
    return not node_types or any(node_type != f"node_{id}" for id, node_type in node_types.items())


def fetch_is_fixed(nodes: Mapping[str, Any], fetch: Fetch) -> bool:
    """Whether a process on the head has marked the cluster as fixed. `nodes` is a response to NODES_PATH."""
    for node in get_rows(nodes):
        if node["state"] == "ALIVE" and HEAD_NODE_RESOURCE in node["resources_total"]:
            query = urlencode({"node_id": node["node_id"], "filename": FIXED_FILE, "lines": -1})
            with suppress(OSError, ValueError):
                return fetch(f"/api/v0/logs/file?{query}") in (True, "true")  # a `Fetch` may or may not parse it
    return False


def fetch_record(submission_id: str, node_id: str | None, fetch: Fetch) -> JobRecord | None:
    """The record that a submission has published. None if the submission has not started or is not lmray's, or if
    its node is gone."""
    if node_id is None:
        return None
    query = urlencode({"node_id": node_id, "filename": RECORD_FILE.format(submission_id), "lines": -1})
    try:
        return decode_record(fetch(f"/api/v0/logs/file?{query}"))
    except (OSError, ValueError):
        return None


def add_published_metadata(
    jobs: Iterable[Mapping[str, Any]], fetch: Fetch, known: dict[str, Any] | None = None
) -> list[Mapping[str, Any]]:
    """A response to JOBS_PATH, completed from the records of unfinished jobs: a plain `ray job submit` has no metadata,
    and an updated endpoint has another request. `known`: a cache of the metadata that cannot change."""
    known = {} if known is None else known

    def complete(job: Mapping[str, Any]) -> Mapping[str, Any]:
        id = job["submission_id"]
        metadata = known.get(id) or job["metadata"] or {}
        is_unknown = parse_request(metadata) is None and LMRAY_ENTRYPOINT.search(job.get("entrypoint") or "")
        if id and job["status"] not in TERMINAL_STATUSES and (is_unknown or metadata.get("lmray.kind") == "serve"):
            record = fetch_record(id, job.get("driver_node_id"), fetch)
            if record is not None and record.resources:
                metadata = known[id] = {"lmray.kind": record.kind, "lmray.name": record.name, **record.resources}
        return {**job, "metadata": metadata}

    return [complete(job) for job in jobs]


def list_unfinished(records: Iterable[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """The unfinished submissions in a response to JOBS_PATH, oldest first."""
    jobs = [record for record in records if record["submission_id"] and record["status"] not in TERMINAL_STATUSES]
    return sorted(jobs, key=lambda job: (job["start_time"] or 0, job["submission_id"]))


def read_request(record: Mapping[str, Any], now_ms: float) -> ResourceRequest | None:
    """A submission's request. None for an lmray job that has yet to publish it; other programs' jobs request
    nothing."""
    request = parse_request(record["metadata"])
    if request is not None:
        return request

    is_new = now_ms - (record["start_time"] or 0) < PUBLISH_TIMEOUT_MS
    if is_new and LMRAY_ENTRYPOINT.search(record["entrypoint"] or ""):
        return None
    return ResourceRequest()
