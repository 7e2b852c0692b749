"""The logs of an endpoint's processes, from the dashboard's responses. Imports no Ray."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import urlencode

from lmray.on_ray.dashboard.cluster_state import LOG_FILE, Fetch
from lmray.on_ray.dashboard.serve_state import ENGINE_LOG_FILE, GATEWAY, LOGS_PATH, Details, fetch_driver_report

NUM_STOPPED = 2
"""Stopped replicas of each deployment whose logs are shown: the last ones, which may have failed to start."""
NUM_FETCHERS = 8


@dataclass(frozen=True)
class ProcessLog:
    """The end of one process's log."""

    role: str
    """`driver`, `gateway` or `engine`."""
    source: str
    """The driver's job, or the replica's application, deployment and id."""
    state: str
    """Ray Serve's, in lower case, such as `starting`, `running` or `stopped`."""
    text: str | None
    """None if it cannot be read, as when its node is gone."""


@dataclass(frozen=True)
class ReplicaPlace:
    """Where a replica's logs are. The field names are keys in the driver's report."""

    application: str
    deployment: str
    state: str
    replica_id: str
    node_id: str
    actor_id: str
    log_file_path: str | None


def read_logs(
    name: str, details: Details, driver: Mapping[str, Any] | None, fetch: Fetch, *, num_lines: int
) -> list[ProcessLog]:
    """The last `num_lines` of each log file of the endpoint `name`: its driver's, its gateways', and its engines',
    including those that an update is starting or draining, or has failed to start. `driver`: its job, from the list of
    jobs."""

    def read_replica(replica: ReplicaPlace) -> ProcessLog:
        role = GATEWAY if replica.deployment == GATEWAY else "engine"
        text = _read_files(_list_files(replica, role), fetch, num_lines)
        source = f"{replica.application} {replica.deployment} {replica.replica_id}"
        return ProcessLog(role, source, replica.state.lower(), text)

    logs = []
    if driver is not None and driver.get("driver_node_id"):  # only a submission that has started has a log
        id = driver["submission_id"]
        file = {"node_id": driver["driver_node_id"], "filename": LOG_FILE.format(id)}
        logs.append(ProcessLog("driver", id, "running", _read_files([file], fetch, num_lines)))

    report = {} if driver is None else fetch_driver_report(name, driver, fetch)
    with ThreadPoolExecutor(NUM_FETCHERS) as pool:
        replicas = list(pool.map(read_replica, _list_endpoint_replicas(name, details, report)))
    return logs + sorted(replicas, key=lambda log: log.role != GATEWAY)


def list_replicas(name: str, application: Mapping[str, Any]) -> list[ReplicaPlace]:
    """The live and the last stopped replicas that have had a node, from the details of the application `name`."""
    places = []
    for deployment, state in application.get("deployments", {}).items():
        stopped = state.get("recent_dead_replicas", [])[-NUM_STOPPED:]
        for replica in (*stopped, *state.get("replicas", ())):
            if replica.get("node_id") and replica.get("actor_id"):
                ids = replica["replica_id"], replica["node_id"], replica["actor_id"]
                places.append(ReplicaPlace(name, deployment, replica["state"], *ids, replica.get("log_file_path")))
    return places


def _list_endpoint_replicas(name: str, details: Details, report: Mapping[str, Any]) -> list[ReplicaPlace]:
    """Those that Ray Serve knows, after those of failed updates that only the driver's `report` still has."""
    known = []
    for application, deployed in details.get("applications", {}).items():
        if application.partition(":")[0] == name:
            known += list_replicas(application, deployed)

    ids = {place.replica_id for place in known}
    failed = [ReplicaPlace(**one) for one in report.get("failed_replicas", ())]
    return [replace(place, state="STOPPED") for place in failed if place.replica_id not in ids] + known


def _list_files(replica: ReplicaPlace, role: str) -> list[dict[str, str]]:
    """The queries for a replica's files: its output, Ray Serve's log, and that of a server such as vLLM."""
    node = {"node_id": replica.node_id}
    files = [{"actor_id": replica.actor_id, "suffix": suffix} for suffix in ("out", "err")]
    if replica.log_file_path:
        files.append(node | {"filename": replica.log_file_path.lstrip("/")})
    if role != GATEWAY:
        files.append(node | {"filename": ENGINE_LOG_FILE.format(replica.actor_id)})
    return files


def _read_files(queries: Iterable[Mapping[str, str]], fetch: Fetch, num_lines: int) -> str | None:
    """The files' ends, one after the other. Ray Serve logs to two files, so lines of an earlier file are left out."""
    lines: list[str] = []
    is_readable = False
    for query in queries:
        text = fetch(f"{LOGS_PATH}?{urlencode({**query, 'lines': num_lines})}")
        if not isinstance(text, str):
            continue
        is_readable = True
        earlier = set(lines)
        lines += [line for line in text.splitlines() if line not in earlier and not _is_marker(line)]
    return "\n".join(lines) if is_readable else None


def _is_marker(line: str) -> bool:
    """Whether Ray wrote the line for its log monitor."""
    return line.startswith((":job_id:", ":actor_name:", ":task_name:", ":task_attempt_"))
