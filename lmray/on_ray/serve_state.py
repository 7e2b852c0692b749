"""The endpoints of a cluster, from Ray Serve's details and the list of jobs. Imports no Ray.

An endpoint is the application `NAME`, which has its gateways and its route, and one application per model.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from lmray.config.endpoint import ROUTE_SEGMENTS
from lmray.errors import CapacityError, ConfigError
from lmray.on_ray.cluster_state import TERMINAL_STATUSES

if TYPE_CHECKING:
    from lmray.job import ServeJob

SERVE_PATH = "/api/serve/applications/"
# The names of an endpoint's deployments.
GATEWAY = "gateway"
ENGINE = "engine"
MODELS_KEY = "lmray.models"
"""The key in the gateways' `user_config` that holds each model's name -> its application (None: the gateways') and
deployment."""
RECORD_KEY = "endpoint/{}/record"
"""The key of an endpoint's record, which is in the cluster's key-value store from the first deployment until the
endpoint is stopped."""
ALL_INTERFACES = ("0.0.0.0", "::")
DEFAULT_HTTP = {"host": "127.0.0.1", "port": 8000}
"""Ray Serve's, which its details omit."""
Details = Mapping[str, Any]
"""A response to `SERVE_PATH`."""


@dataclass(frozen=True)
class DeploymentStatus:
    """The replicas of one model, or the gateways."""

    status: str
    """Ray Serve's, in lower case: `healthy`, `updating`, `upscaling`, `downscaling`, `unhealthy`, `deploy_failed`."""
    replicas: int = 0
    """The number of replicas that serve requests."""
    min_replicas: int = 0
    max_replicas: int = 0
    message: str = ""
    """Ray Serve's whole message, and why the model does not have the version of its stage."""
    version: str | None = None
    """The first 12 digits of the served artifact's version, or else of the digest of the weights."""
    phase: str | None = None
    """What new replicas are doing, such as `waiting for a node`, `downloading` or `loading`; None if none starts."""


@dataclass(frozen=True)
class EndpointStatus:
    """What `lmray endpoints` shows of an endpoint."""

    name: str
    status: str
    """`starting` until it has a route; then `running`, `deploying`, `unhealthy`, `deploy_failed` or `deleting`."""
    url: str | None
    driver: str | None
    """Id of the job that runs its driver; None if there is none."""
    gateways: DeploymentStatus | None
    models: Mapping[str, DeploymentStatus]
    has_serve_config: bool = False
    """Whether a RayService or `serve deploy` manages it."""


def list_endpoints(details: Details, jobs: Iterable[Mapping[str, Any]], *, host: str) -> list[EndpointStatus]:
    """The cluster's endpoints, sorted by name. `jobs`: a response to `JOBS_PATH`. `host`: the cluster's, if Ray Serve
    listens on all interfaces."""
    drivers = {name: ids[0] for name, ids in list_drivers(jobs).items()}
    found = {name: EndpointStatus(name, "starting", None, id, None, {}) for name, id in drivers.items()}
    applications = details.get("applications", {})
    for name, application in applications.items():
        if (places := _get_models(application)) is None:
            continue
        parts = {model: applications.get(own or name, {}) for model, (own, _) in places.items()}
        models = {model: _summarize(parts[model], deployment) for model, (_, deployment) in places.items()}
        statuses = [part.get("status", "UNHEALTHY").lower() for part in (application, *parts.values())]
        status = next((status for status in statuses if status != "running"), "running")
        http = DEFAULT_HTTP | details["http_options"]
        url = format_url(http["host"], http["port"], application["route_prefix"] or "/", local=host)
        gateways = _summarize(application, GATEWAY)
        is_declared = application["source"] == "declarative"
        found[name] = EndpointStatus(name, status, url, drivers.get(name), gateways, models, is_declared)
    return [found[name] for name in sorted(found)]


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
    return DeploymentStatus(deployment["status"].lower(), num_running, *bounds, deployment["message"])
