"""Reads the state of the job queue from Ray's dashboard: unfinished jobs, which of them have started, nodes and
endpoints. The number of requests grows with neither the cluster's history nor the length of the queue. Imports no Ray.
"""

from __future__ import annotations

import json
import time
import urllib.request
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from http.client import HTTPException
from typing import Any
from urllib.parse import urlencode

from lmray.launcher.records import PREEMPTED_KEY
from lmray.on_ray.dashboard.cluster_state import (
    LMRAY_ENTRYPOINT,
    NODES_PATH,
    UNFINISHED_JOBS_PATH,
    Fetch,
    add_published_metadata,
    get_rows,
    list_unfinished,
    parse_nodes,
    read_request,
)
from lmray.on_ray.dashboard.markers import PREEMPTED_FILE, STARTED_FILE, MarkerListing
from lmray.scheduling.admission import QueuedJob, QueueState
from lmray.scheduling.endpoints import LASTING_S, Endpoint, Replica
from lmray.scheduling.queue import HAD_TURN_KEY, SHARED_VARIABLE, Cluster, ResourceRequest, parse_request

GROUPS_PATH = (
    "/api/v0/placement_groups?detail=true&limit=10000&filter_keys=state&filter_predicates=%3D&filter_values=CREATED"
)
# As in `lmray.on_ray.dashboard.serve_state`, which imports more than a waiting job should.
SERVE_PATH = "/api/serve/applications/"
MODELS_KEY = "lmray.models"
RESPONSE_TIMEOUT_S = 30.0
READ_ERRORS = (OSError, HTTPException, ValueError, LookupError, TypeError)
"""What a read raises if there is no response, no JSON, or JSON of another shape."""

_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))
"""Opens URLs without the environment's proxies, which cannot reach the cluster's nodes."""


def make_fetch(url: str, headers: Mapping[str, str]) -> Fetch:
    """The function that GETs a path of the dashboard at `url` as JSON."""

    def fetch(path: str) -> Any:
        request = urllib.request.Request(url + path, headers=dict(headers))
        with _DIRECT.open(request, timeout=RESPONSE_TIMEOUT_S) as response:
            return json.load(response)

    return fetch


class QueueReader:
    """Reads the queue again and again, and keeps what cannot change. Of `autoscaler` the nodes are not used."""

    def __init__(self, fetch: Fetch, autoscaler: Cluster):
        self._fetch = fetch
        self._autoscaler = autoscaler
        self._metadata: dict[str, Any] = {}
        self._passed: dict[str, frozenset[str]] = {}
        """The content of each marker that lists passed jobs, by its name."""
        self._deployed: tuple[Endpoint, ...] = ()

    def read(self) -> QueueState:
        """Raises one of READ_ERRORS rather than take a started job for a waiting one."""
        nodes = self._fetch(NODES_PATH)
        cluster = replace(self._autoscaler, nodes=parse_nodes(nodes))
        live_node_ids = {node["node_id"] for node in get_rows(nodes) if node["state"] == "ALIVE"}

        submissions = list_unfinished(get_rows(self._fetch(UNFINISHED_JOBS_PATH)))
        submissions = add_published_metadata(submissions, self._fetch, self._metadata)
        markers = self._list_markers({job["driver_node_id"] for job in submissions} & live_node_ids)
        jobs = tuple(self._to_job(submission, markers) for submission in submissions)

        # Jobs must start while Ray Serve's controller is down. The endpoints' jobs then stand in for what it knows.
        with suppress(*READ_ERRORS):
            self._deployed = self._read_deployed()
        return QueueState(jobs, cluster, self._deployed)

    def _list_markers(self, node_ids: Iterable[str]) -> MarkerListing:
        names = set[str]()
        for node_id in node_ids:
            query = urlencode({"node_id": node_id, "glob": STARTED_FILE.format("*")})
            by_category = self._fetch(f"/api/v0/logs?{query}")["data"]["result"]
            names.update(*by_category.values())
        return MarkerListing(names)

    def _to_job(self, submission: Mapping[str, Any], markers: MarkerListing) -> QueuedJob:
        id = submission["submission_id"]
        metadata = submission["metadata"]
        request = read_request(submission, time.time() * 1000)
        is_published = parse_request(metadata) is not None

        has_started = markers.has(STARTED_FILE, id)
        if has_started and not is_published and LMRAY_ENTRYPOINT.search(submission["entrypoint"] or ""):
            request = None  # it holds something, and its record will say what

        num_workers = markers.count_workers(id)
        if request is not None and num_workers is not None:  # only the job's ending is left
            request = replace(request, workers=num_workers, max_workers=num_workers)

        variables = (submission["runtime_env"] or {}).get("env_vars") or {}
        return QueuedJob(
            id,
            request,
            metadata.get("lmray.name", ""),
            has_started,
            is_shared=SHARED_VARIABLE in variables,
            had_turn=HAD_TURN_KEY in metadata,
            was_preempted=PREEMPTED_KEY in metadata or markers.has(PREEMPTED_FILE, id),
            passed=self._read_passed(submission, markers) if has_started else frozenset(),
        )

    def _read_passed(self, submission: Mapping[str, Any], markers: MarkerListing) -> frozenset[str]:
        name = markers.find_passed_file(submission["submission_id"])
        if name is None:
            return frozenset()
        if name not in self._passed:
            query = urlencode({"node_id": submission["driver_node_id"], "filename": name, "lines": -1})
            content = self._fetch(f"/api/v0/logs/file?{query}")
            self._passed[name] = frozenset(json.loads(content) if isinstance(content, str) else content)
        return self._passed[name]

    def _read_deployed(self) -> tuple[Endpoint, ...]:
        details = self._fetch(SERVE_PATH)
        if not details.get("applications"):
            return ()
        return parse_endpoints(details, get_rows(self._fetch(GROUPS_PATH)))


def parse_endpoints(details: Mapping[str, Any], groups: Sequence[Mapping[str, Any]] = ()) -> tuple[Endpoint, ...]:
    """What Ray Serve's applications hold and wait for, from the responses to SERVE_PATH and GROUPS_PATH."""
    bundles = {group["name"]: group["bundles"] for group in groups}
    deployments = defaultdict[str, list[Mapping[str, Any]]](list)
    for name, application in list_lasting_applications(details["applications"]):
        deployments[name] += application["deployments"].values()

    current = defaultdict[str, list[Replica]](list)
    old = defaultdict[str, list[Replica]](list)
    for name, deployment in list_deployments(details):
        if any(read_replica_request(deployment).size):
            current[name] += _list_current_replicas(deployment, bundles)
            old[name] += _list_old_replicas(deployment, bundles)

    endpoints = []
    for name, own in sorted(deployments.items()):
        reserving = [deployment for deployment in own if any(read_replica_request(deployment).size)]
        replicas = [replica for deployment in reserving for replica in _list_min_replicas(deployment, bundles)]
        spare = max(map(read_replica_request, reserving), key=lambda request: request.size, default=None)
        extra = Counter(current[name]) - Counter(replicas)
        lasting = Counter(old[name]) - Counter(replicas)
        endpoints.append(Endpoint(name, tuple(replicas), spare, tuple(extra.elements()), tuple(lasting.elements())))
    return tuple(endpoints)


def list_deployments(details: Mapping[str, Any]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """All deployments in a response to SERVE_PATH, also those that come or go, each with the name of its endpoint."""
    for name, application in details.get("applications", {}).items():
        endpoint = name.partition(":")[0] if application["route_prefix"] is None else name
        for deployment in application["deployments"].values():
            yield endpoint, deployment


def list_lasting_applications(applications: Mapping[str, Any]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """The applications that are to stay, each with the name of its endpoint. A model's application is called
    `ENDPOINT:...`; during an update there are two of them, and the one that the gateways use counts."""
    applications = {name: one for name, one in applications.items() if one["status"] != "DELETING"}
    for name, application in applications.items():
        endpoint = name.partition(":")[0]
        is_model = name != endpoint and application["route_prefix"] is None
        if not is_model:
            yield name, application
        elif endpoint in applications and name in _list_model_applications(applications[endpoint]):
            yield endpoint, application


def _list_model_applications(gateways: Mapping[str, Any]) -> list[str]:
    """The names of the applications to which an endpoint's own application sends requests."""
    names = []
    for deployment in gateways["deployments"].values():
        user_config = deployment["deployment_config"].get("user_config")
        if isinstance(user_config, Mapping):
            names += [place[0] for place in user_config.get(MODELS_KEY, {}).values()]
    return names


def _list_min_replicas(deployment: Mapping[str, Any], bundles: Mapping[str, Any]) -> list[Replica]:
    """The replicas that a deployment keeps when it is idle: its oldest, and any that it lacks. `bundles` has those of
    each placement group; a replica that spans nodes has one of its own name."""
    scaling = deployment["deployment_config"].get("autoscaling_config") or {}
    count = scaling.get("min_replicas", deployment["target_num_replicas"])
    request = read_replica_request(deployment)

    placed = [one for one in deployment["replicas"] if one["state"] != "STOPPING" and one.get("node_id")]
    oldest = sorted(placed, key=lambda one: one["start_time_s"])[:count]
    replicas = [part for one in oldest for part in list_replica_parts(one, request, bundles)]
    return replicas + [Replica(request)] * (count - len(oldest))


def _list_current_replicas(deployment: Mapping[str, Any], bundles: Mapping[str, Any]) -> list[Replica]:
    """The replicas that hold resources, as one that drains still does, and those that wait for them."""
    request = read_replica_request(deployment)
    current = [one for one in deployment["replicas"] if one.get("node_id") or one["state"] != "STOPPING"]
    return [part for one in current for part in list_replica_parts(one, request, bundles)]


def _list_old_replicas(deployment: Mapping[str, Any], bundles: Mapping[str, Any]) -> list[Replica]:
    """The replicas that have run for LASTING_S."""
    request = read_replica_request(deployment)
    running = [one for one in deployment["replicas"] if one["state"] == "RUNNING"]
    old = [one for one in running if time.time() - one["start_time_s"] >= LASTING_S]
    return [part for one in old for part in list_replica_parts(one, request, bundles)]


def list_replica_parts(
    replica: Mapping[str, Any], request: ResourceRequest, bundles: Mapping[str, Any]
) -> list[Replica]:
    """What one replica holds on each of its nodes."""
    own_bundles = bundles.get(replica.get("actor_name") or "")
    if own_bundles:
        return [Replica(to_worker_request(part["unit_resources"]), part["node_id"]) for part in own_bundles]
    return [Replica(request, replica.get("node_id"))]


def read_replica_request(deployment: Mapping[str, Any]) -> ResourceRequest:
    options = deployment["deployment_config"].get("ray_actor_options") or {}
    request = to_worker_request(deployment["required_resources"])
    selector = options.get("label_selector") or {}
    return replace(request, accelerator_type=options.get("accelerator_type"), label_selector=selector)


def to_worker_request(resources: Mapping[str, Any]) -> ResourceRequest:
    """One worker that holds these resources of Ray's."""
    return ResourceRequest(
        workers=1,
        max_workers=1,
        cpus=resources.get("CPU", 0),
        gpus=resources.get("GPU", 0),
        memory_bytes=int(resources.get("memory", 0)),
    )
