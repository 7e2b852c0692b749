"""Checks before submission: whether the cluster's versions are supported, and whether the job can ever fit."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from ray.job_submission import JobSubmissionClient

from lmray.errors import RemoteError
from lmray.job import ServeJob
from lmray.logs import get_logger
from lmray.on_ray.cluster_state import JOBS_PATH, NODES_PATH, is_autoscaled, parse_nodes
from lmray.on_ray.jobs.client import query_dashboard
from lmray.on_ray.jobs.supervisor import check_fits
from lmray.on_ray.serve_state import SERVE_PATH, check_address, list_drivers, make_running_error
from lmray.scheduling.queue import Cluster, ResourceRequest

logger = get_logger(__name__)
VERSIONS_PATH, STATUS_PATH = "/api/v0/cluster_metadata", "/api/cluster_status"
MIN_VERSIONS = {"Python": ("pythonVersion", "3.11"), "Ray": ("rayVersion", "2.60")}
"""Minimum versions on the cluster, where the job runs; they need not match this machine's."""
NEWEST_RAY = "2.61"  # the newest that is tested


def check_cluster(client: JobSubmissionClient, needs: ResourceRequest) -> None:
    """Raises RemoteError if the cluster is too old, CapacityError if the job can never fit; skips unreported facts."""
    where = client.get_address()
    if (response := query_dashboard(client, VERSIONS_PATH)) is not None:
        check_versions(where, response["data"])
    nodes, status = query_dashboard(client, NODES_PATH), query_dashboard(client, STATUS_PATH) or {}
    report = ((status.get("data") or {}).get("clusterStatus") or {}).get("autoscalerReport")
    if nodes is not None and not is_autoscaled(report):  # else the job's supervisor knows more
        check_fits(needs, Cluster(parse_nodes(nodes)))


def check_endpoint(client: JobSubmissionClient, job: ServeJob) -> None:
    """Raises as `check_address`, and CapacityError if another job serves under this name; skips unreported facts. The
    driver checks again, but may first wait in the queue for what the other endpoint holds."""
    if job.name in list_drivers(query_dashboard(client, JOBS_PATH) or ()):
        raise make_running_error(job.name)
    check_address(job, query_dashboard(client, SERVE_PATH) or {})


def check_versions(where: str, versions: Mapping[str, Any]) -> None:
    """Raises RemoteError for an unsupported version; warns of an untested Ray."""
    if _parse_version(version := versions.get("rayVersion", NEWEST_RAY)) > _parse_version(NEWEST_RAY):
        logger.warning(f"{where} runs Ray {version}; lmray is tested with {MIN_VERSIONS['Ray'][1]} to {NEWEST_RAY}")
    for name, (key, oldest) in MIN_VERSIONS.items():
        if _parse_version(versions.get(key, oldest)) < _parse_version(oldest):
            hint = "the job runs there with the cluster's own packages: update them, or submit to another cluster"
            raise RemoteError(where, f"runs {name} {versions[key]}", allowed=f"{name} {oldest} or later", hint=hint)


def _parse_version(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", version)[:2])
