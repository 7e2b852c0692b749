"""The endpoints of a cluster, from Ray Serve's details and the list of jobs. Imports no Ray.

An endpoint is the application `NAME`, which has its gateways and its route, and one application per model.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from lmray.config.endpoint import ROUTE_SEGMENTS
from lmray.errors import CapacityError, ConfigError
from lmray.on_ray.dashboard.cluster_state import LMRAY_ENTRYPOINT, TERMINAL_STATUSES, Fetch, fetch_record
from lmray.scheduling.releases import VERSION_KEY

if TYPE_CHECKING:
    from lmray.job import ServeJob

SERVE_PATH = "/api/serve/applications/"
LOGS_PATH = "/api/v0/logs/file"
# The names of an endpoint's deployments.
GATEWAY = "gateway"
ENGINE = "engine"
MODELS_KEY = "lmray.models"
"""The key in the gateways' `user_config` that holds each model's name -> its application (None: the gateways') and
deployment."""
VERSIONS_KEY = "lmray.versions"
"""Likewise: each model's name -> the version that these gateways serve."""
STAGES_KEY = "lmray.stages"
"""Likewise: the `NAME@STAGE` that any of the models was taken from."""
ENGINES_KEY = "lmray.engines"
"""Likewise: the engine that each model runs on."""
UNAVAILABLE_KEY = "lmray.unavailable"
"""Likewise: each model that a resumed endpoint started without -> the cause."""
GATEWAY_FILE = "lmray-gateway-{}.json"
"""A gateway's adapters, by its replica's id, in Ray's log folder on its node."""
ENGINE_LOG_FILE = "lmray-engine-{}.log"
"""Likewise, by its actor's id, the output of the server that an engine replica runs, such as vLLM."""
WAITING = "waiting for a node"
"""The phase of a replica whose process Ray has not started yet."""
CLOCK_SKEW_S = 60.0
_COLORS = re.compile(r"\x1b\[[\d;]*m")
"""The terminal escapes in Ray's tracebacks."""
RECORD_KEY = "endpoint/{}/record"
"""The key of an endpoint's record, which is in the cluster's key-value store from the first deployment until the
endpoint is stopped."""
START_FAILURE_TEXT = "failed to start"
"""In a deployment's message from a replica's failed start until the deployment is healthy."""
ALL_INTERFACES = ("0.0.0.0", "::")
DEFAULT_HTTP = {"host": "127.0.0.1", "port": 8000}
"""Ray Serve's, which its details omit."""
Details = Mapping[str, Any]
"""A response to `SERVE_PATH`."""


@dataclass(frozen=True)
class DeploymentStatus:
    """The replicas of one model, or the gateways."""

    status: str
    """Ray Serve's, in lower case: `healthy`, `updating`, `upscaling`, `downscaling`, `unhealthy`, `deploy_failed`. Or
    `starved`: the model has no replica, nothing can give way to one, and no node will come."""
    replicas: int = 0
    """The number of replicas that serve requests."""
    min_replicas: int = 0
    max_replicas: int = 0
    message: str = ""
    """Ray Serve's whole message, why the model does not have the version of its stage, and who holds the resources
    that a replica waits for."""
    version: str | None = None
    """The first 12 digits of the served artifact's version, or else of the digest of the weights."""
    phase: str | None = None
    """What is being done for its new replicas: `preparing` (the driver fetches and checks the model), `waiting for a
    node`, `starting`, `downloading` or `loading`. None if none is on its way."""
    engine: str | None = None
    """The engine that a model's replicas run, such as `vllm`."""


@dataclass(frozen=True)
class WaitStatus:
    """What a driver reports of an application whose replicas wait for resources."""

    model: str | None
    """None for the gateways, and for a new endpoint that has deployed nothing yet."""
    message: str
    num_starved: int = 0
    """The number of waiting replicas, if nothing can give way to them and no node will come; else 0."""


@dataclass(frozen=True)
class AdapterStatus:
    """An adapter that shares its base model's replicas."""

    version: str
    """The first 12 digits of the served version; empty if none is served."""
    message: str = ""
    """Why the version of its stage, or its canary, is not served."""


@dataclass(frozen=True)
class EndpointStatus:
    """What `lmray endpoints` shows of an endpoint."""

    name: str
    status: str
    """`starting` until it has a route; then `running`, `deploying`, `unhealthy`, `deploy_failed`, `deleting`, or
    `starved` if a model is."""
    url: str | None
    driver: str | None
    """Id of the job that runs its driver; None if there is none."""
    gateways: DeploymentStatus | None
    models: Mapping[str, DeploymentStatus]
    has_serve_config: bool = False
    """Whether a RayService or `serve deploy` manages it."""
    phase: str | None = None
    """What its start or update is doing, such as `router: loading`; None if there is none."""
    adapters: Mapping[str, AdapterStatus] = field(default_factory=dict)
    lmray_version: str | None = None
    """The lmray that its driver runs; None if that is unknown."""


def list_endpoints(
    details: Details, jobs: Iterable[Mapping[str, Any]], *, host: str, fetch: Fetch | None = None
) -> list[EndpointStatus]:
    """The cluster's endpoints, sorted by name. `jobs`: a response to `JOBS_PATH`. `host`: the cluster's, if Ray Serve
    listens on all interfaces. With `fetch`, they also have what only their drivers and gateways know: the exact phase,
    failed promotions, and adapters."""
    jobs = list(jobs)
    drivers = {name: ids[0] for name, ids in list_drivers(jobs).items()}
    found = {name: EndpointStatus(name, "starting", None, id, None, {}) for name, id in drivers.items()}
    applications = details.get("applications", {})
    for name, application in applications.items():
        if _get_models(application) is not None:
            found[name] = _describe_endpoint(name, details, drivers.get(name), host)

    if fetch is not None:
        jobs_by_id = {job["submission_id"] or job["job_id"]: job for job in jobs}
        for name, endpoint in found.items():
            if endpoint.driver is not None:
                endpoint = _add_driver_report(endpoint, jobs_by_id[endpoint.driver], fetch, applications)
                endpoint = replace(endpoint, lmray_version=_fetch_version(jobs_by_id[endpoint.driver], fetch))
            adapters = _fetch_adapters(applications.get(name, {}), fetch)
            if endpoint.status == "running" and not all(adapter.version for adapter in adapters.values()):
                endpoint = replace(endpoint, status="unhealthy")
            found[name] = replace(endpoint, adapters=adapters)
    return [found[name] for name in sorted(found)]


def find_failure(name: str, jobs: Iterable[Mapping[str, Any]], fetch: Fetch) -> tuple[str, str] | None:
    """The id of the endpoint's last submission and the cause of its failure; None unless it has failed."""
    submissions = [job for job in jobs if job["submission_id"]]
    for job in sorted(submissions, key=lambda job: job["start_time"] or 0, reverse=True):
        read_record = partial(fetch_record, job["submission_id"], job.get("driver_node_id"), fetch)
        metadata = job["metadata"] or {}
        identity = metadata.get("lmray.kind"), metadata.get("lmray.name")
        is_plain = "lmray.kind" not in metadata and LMRAY_ENTRYPOINT.search(job.get("entrypoint") or "")
        if is_plain and (record := read_record()) is not None:  # `ray job submit` sends no metadata
            identity = record.kind, record.name
        if identity != ("serve", name):
            continue
        if job["status"] != "FAILED":
            return None

        record = read_record()
        error = None if record is None else (record.outcome or {}).get("error")
        return job["submission_id"], error or _COLORS.sub("", job.get("message") or "Ray gives no cause")
    return None


def _describe_endpoint(name: str, details: Details, driver: str | None, host: str) -> EndpointStatus:
    applications = details["applications"]
    application = applications[name]
    config = application["deployments"][GATEWAY]["deployment_config"]["user_config"]
    is_declared = application["source"] == "declarative"

    statuses = [application["status"].lower()]
    models = {}
    for model, (own, deployment) in config[MODELS_KEY].items():
        part = applications.get(own or name, {})
        statuses.append(part.get("status", "UNHEALTHY").lower())
        version = config.get(VERSIONS_KEY, {}).get(model)
        engine = config.get(ENGINES_KEY, {}).get(model)
        models[model] = replace(_summarize(part, deployment), version=version, engine=engine)
        stage = config.get(STAGES_KEY, {}).get(model)
        if is_declared and stage is not None:
            models[model] = _add_message(models[model], f"follows no promotion of {stage}: a Serve config deploys it")

    for model, cause in config.get(UNAVAILABLE_KEY, {}).items():
        message = f"is not served; it is tried again after `lmray endpoints update`:\n{cause}"
        models[model] = DeploymentStatus("unhealthy", message=message)

    statuses += [one.status for one in models.values() if one.status == "unhealthy"]
    status = next((status for status in statuses if status != "running"), "running")
    phase = next((format_phase(one.phase, model) for model, one in models.items() if one.phase), None)
    http = DEFAULT_HTTP | details["http_options"]
    url = format_url(http["host"], http["port"], application["route_prefix"] or "/", local=host)
    return EndpointStatus(name, status, url, driver, _summarize(application, GATEWAY), models, is_declared, phase)


def _add_driver_report(
    endpoint: EndpointStatus, job: Mapping[str, Any], fetch: Fetch, applications: Mapping[str, Any]
) -> EndpointStatus:
    """`endpoint` with what its driver has published. `job`: the driver's, from the list of jobs."""
    report = fetch_driver_report(endpoint.name, job, fetch)
    waits = read_waits(report)
    if endpoint.gateways is None and job["submission_id"]:
        record = fetch_record(job["submission_id"], job.get("driver_node_id"), fetch)
        if record is not None and record.wait_reason:  # in the queue, or for nodes
            return _add_waits(replace(endpoint, phase=record.wait_reason), waits, applications)

    if not report:
        return endpoint
    return _add_waits(_add_phase_and_errors(endpoint, report), waits, applications)


def _add_phase_and_errors(endpoint: EndpointStatus, report: Mapping[str, Any]) -> EndpointStatus:
    models = dict(endpoint.models)
    for model, message in (*report["errors"].items(), *report.get("warnings", {}).items()):
        if model in models:
            models[model] = _add_message(models[model], message)
    if report["phase"] is None:
        return replace(endpoint, models=models)

    if report["model"] in models:
        models[report["model"]] = replace(models[report["model"]], phase=report["phase"])
    status = "deploying" if endpoint.status == "running" else endpoint.status  # Ray Serve knows of no update yet
    return replace(endpoint, status=status, models=models, phase=format_phase(report["phase"], report["model"]))


def _add_waits(
    endpoint: EndpointStatus, waits: Mapping[str, WaitStatus], applications: Mapping[str, Any]
) -> EndpointStatus:
    """`endpoint` with the reasons for which its replicas wait. `waits` are by application."""
    may_starve = not is_draining(endpoint.name, {name: one["status"] for name, one in applications.items()})
    for application, wait in waits.items():
        deployments = applications.get(application, {}).get("deployments", {})
        replicas = [replica for deployment in deployments.values() for replica in deployment["replicas"]]
        is_unplaced = any(replica["state"] == "STARTING" and not replica.get("node_id") for replica in replicas)
        if application and not is_unplaced:  # the report is out of date, as while the driver restarts
            continue
        if wait.model is None or wait.model not in endpoint.models:  # the gateways, or a model that is new
            endpoint = replace(endpoint, phase=format_phase(wait.message, wait.model))
            continue

        # In an update, the model's running replicas may be those of another application.
        model = _add_message(endpoint.models[wait.model], wait.message)
        are_all_starved = sum(replica["state"] != "STOPPING" for replica in replicas) <= wait.num_starved
        if may_starve and are_all_starved and model.replicas == 0 and model.status != "unhealthy":
            model = replace(model, status="starved")
            if endpoint.status in ("running", "deploying"):
                endpoint = replace(endpoint, status="starved")
        endpoint = replace(endpoint, models={**endpoint.models, wait.model: model})
    return endpoint


def read_waits(report: Mapping[str, Any]) -> dict[str, WaitStatus]:
    """The waits in a driver's report, by application. The name is empty while a new endpoint waits for nodes."""
    waits = report.get("waits", {})
    return {name: WaitStatus(one["model"], one["message"], one["num_starved"]) for name, one in waits.items()}


def _fetch_version(job: Mapping[str, Any], fetch: Fetch) -> str | None:
    """The lmray that runs `job`, by its record; else the one that has submitted it."""
    if job["submission_id"]:
        record = fetch_record(job["submission_id"], job.get("driver_node_id"), fetch)
        if record is not None and record.lmray_version:
            return record.lmray_version
    return (job["metadata"] or {}).get(VERSION_KEY)


def fetch_driver_report(name: str, job: Mapping[str, Any], fetch: Fetch) -> dict[str, Any]:
    """What the `PhaseReporter` of the endpoint's driver, which runs in `job`, has published; else empty."""
    if job.get("driver_node_id"):
        node = {"node_id": job["driver_node_id"]}
    elif job.get("driver_info"):  # it was not submitted
        node = {"node_ip": job["driver_info"]["node_ip_address"]}
    else:
        return {}

    report = _fetch_json(node, get_driver_file(name), fetch)
    is_current = report.get("time", 0.0) >= (job["start_time"] or 0) / 1000 - CLOCK_SKEW_S  # or an earlier job's
    return report if is_current else {}


def _fetch_adapters(application: Mapping[str, Any], fetch: Fetch) -> dict[str, AdapterStatus]:
    """As the first running gateway has them."""
    for replica in application.get("deployments", {}).get(GATEWAY, {}).get("replicas", ()):
        if replica["state"] == "RUNNING" and replica.get("node_id"):
            adapters = _fetch_json({"node_id": replica["node_id"]}, GATEWAY_FILE.format(replica["replica_id"]), fetch)
            return {name: AdapterStatus(one["version"], one["message"]) for name, one in adapters.items()}
    return {}


def _fetch_json(node: Mapping[str, str], filename: str, fetch: Fetch) -> dict[str, Any]:
    """A file of a node's log folder; empty if it cannot be read."""
    with suppress(OSError, ValueError, TypeError):
        value = json.loads(fetch(f"{LOGS_PATH}?{urlencode({**node, 'filename': filename, 'lines': -1})}"))
        if isinstance(value, dict):
            return value
    return {}


def _add_message(status: DeploymentStatus, message: str) -> DeploymentStatus:
    return replace(status, message=f"{status.message.strip()}\n{message}".strip())


def get_driver_file(name: str) -> str:
    """The file in Ray's log folder to which the driver of the endpoint `name` reports."""
    return f"lmray-endpoint-{hashlib.sha256(name.encode()).hexdigest()[:16]}.json"


def format_phase(phase: str, model: str | None) -> str:
    return phase if model is None else f"{model}: {phase}"


def find_phase(deployment: Mapping[str, Any], read_phase: Callable[[str], str]) -> str | None:
    """What the starting replicas in the details of a deployment are doing; None if there is none. `read_phase` gives
    the phase of one that has a node, by its actor's id."""
    starting = [replica for replica in deployment.get("replicas", ()) if replica["state"] == "STARTING"]
    for replica in starting:
        if replica.get("node_id"):
            return read_phase(replica["actor_id"])
    return WAITING if starting else None


def has_failed_to_start(message: str, *, is_running: bool) -> bool:
    """Whether a deployment with this message is down because its last replicas did not start."""
    return not is_running and START_FAILURE_TEXT in message


def is_draining(name: str, statuses: Mapping[str, str]) -> bool:
    """Whether an update is removing one of the endpoint's applications, given the status of each. Ray Serve no longer
    lists the replicas of such an application, so a replica that waits for their resources only seems starved."""
    return any(other.startswith(f"{name}:") and status == "DELETING" for other, status in statuses.items())


def list_drivers(jobs: Iterable[Mapping[str, Any]]) -> dict[str, list[str]]:
    """Endpoint -> the ids of its unfinished jobs, oldest first."""
    drivers: dict[str, list[str]] = {}
    for job in sorted(jobs, key=lambda job: job["start_time"] or 0):
        metadata = job["metadata"] or {}
        if metadata.get("lmray.kind") == "serve" and job["status"] not in TERMINAL_STATUSES:
            drivers.setdefault(metadata["lmray.name"], []).append(job["submission_id"] or job["job_id"])
    return drivers


def format_url(host: str, port: int, route_prefix: str, *, local: str | None = None) -> str:
    """The address of an endpoint. If it listens on all interfaces, the host is `local`, or else loopback."""
    if host in ALL_INTERFACES:
        host = local or ("::1" if host == "::" else "127.0.0.1")
    return f"http://{f'[{host}]' if ':' in host else host}:{port}{route_prefix.rstrip('/')}"


def is_deployed(name: str, details: Details) -> bool:
    """Whether the endpoint has a route, and is not being stopped."""
    application = details.get("applications", {}).get(name)
    return application is not None and _get_models(application) is not None and application["status"] != "DELETING"


def check_address(job: ServeJob, details: Details) -> None:
    """Raises CapacityError if the cluster's Ray Serve has another address, or the job's name or route is taken, and
    ConfigError if an endpoint of this name has another route."""
    if details.get("http_options") is None:
        return
    http = {"host": job.http.host, "port": job.http.port} | details["http_options"]  # the driver learns the defaults
    applications = dict(details["applications"])
    prefix = job.http.route_prefix
    if (own := applications.pop(job.name, None)) is not None:
        _check_own_application(job, own)
    routes = {name: one["route_prefix"] for name, one in applications.items() if one["status"] != "DELETING"}
    owner = next((name for name, route in routes.items() if route and _hides(route, prefix)), None)
    reroute = f" http.route_prefix={_suggest_prefix(job.name, routes.values())}" if owner else ""
    if (http["host"], http["port"]) != (job.http.host, job.http.port):
        found = f"Ray Serve listens at {http['host']}:{http['port']}, and a cluster has one such address"
        hint = f"set `http.host={http['host']} http.port={http['port']}{reroute}`"
        raise CapacityError(f"http {job.http.host}:{job.http.port}", found, hint=hint)
    if owner is not None:
        kind = "Ray Serve application" if _get_models(applications[owner]) is None else "endpoint"
        found = f"`{prefix}` is taken: the {kind} `{owner}` has the route `{routes[owner]}`"
        raise CapacityError("http.route_prefix", found, hint=f"set `{reroute.strip()}`")


def suggest_address(name: str, details: Details) -> tuple[str, int, str] | None:
    """A host, port and route prefix that `check_address` accepts for the endpoint `name`; None without Ray Serve."""
    if details.get("http_options") is None:
        return None
    http = DEFAULT_HTTP | details["http_options"]
    applications = details["applications"]
    routes = {other: one["route_prefix"] for other, one in applications.items() if one["status"] != "DELETING"}

    prefix = "/"
    if is_deployed(name, details):
        prefix = routes[name]
    elif any(route and _hides(route, prefix) for route in routes.values()):
        prefix = _suggest_prefix(name, routes.values())
    return str(http["host"]), int(http["port"]), prefix


def make_running_error(name: str) -> CapacityError:
    hint = f"`lmray endpoints update CONFIG` changes it, `lmray endpoints stop {name}` stops it; or set another `name`"
    return CapacityError(f"endpoint `{name}`", "is already running on this cluster", hint=hint)


def _check_own_application(job: ServeJob, application: Mapping[str, Any]) -> None:
    if _get_models(application) is None or application["source"] == "declarative":
        found = "is taken by a Ray Serve application that no lmray job has started"
        raise CapacityError(f"name `{job.name}`", found, hint="set another `name`")
    if application["status"] != "DELETING" and (route := application["route_prefix"]) != job.http.route_prefix:
        found = f"is `{job.http.route_prefix}`, but the endpoint `{job.name}` runs at `{route}`"
        hint = f"set `http.route_prefix={route}` or another `name`, or run `lmray endpoints stop {job.name}` first"
        raise ConfigError("http.route_prefix", found, hint=hint)


def _hides(route: str, prefix: str) -> bool:
    """Whether `route` gets requests for an endpoint at `prefix`: the longest match wins."""
    return route == prefix or any(f"{route}/".startswith(f"{prefix.rstrip('/')}/{own}/") for own in ROUTE_SEGMENTS)


def _suggest_prefix(name: str, routes: Iterable[str | None]) -> str:
    stem = re.sub(r"[^A-Za-z0-9]+", "-", name).strip("-") or "endpoint"
    taken = set(routes)
    candidates = [f"/{stem}", *(f"/{stem}-{number}" for number in range(2, len(taken) + 3))]
    return next(prefix for prefix in candidates if prefix not in taken and prefix[1:] not in ROUTE_SEGMENTS)


def _get_models(application: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """The models of a Ray Serve application; None if it is not an endpoint."""
    user_config = application["deployments"].get(GATEWAY, {}).get("deployment_config", {}).get("user_config")
    return user_config.get(MODELS_KEY) if isinstance(user_config, Mapping) else None


def _summarize(application: Mapping[str, Any], name: str) -> DeploymentStatus:
    if (deployment := application.get("deployments", {}).get(name)) is None:
        return DeploymentStatus("unhealthy", message="it is not deployed")
    scaling = deployment["deployment_config"].get("autoscaling_config") or {}
    target = deployment["target_num_replicas"]
    num_running = sum(replica["state"] == "RUNNING" for replica in deployment["replicas"])
    bounds = scaling.get("min_replicas", target), scaling.get("max_replicas", target)
    phase = find_phase(deployment, lambda actor: "starting")
    message = _COLORS.sub("", deployment["message"])

    status = deployment["status"].lower()
    if status in ("upscaling", "downscaling") and has_failed_to_start(message, is_running=num_running > 0):
        status = "unhealthy"  # Ray Serve says so only after several attempts, each of which may take minutes
    return DeploymentStatus(status, num_running, *bounds, message, phase=phase)
