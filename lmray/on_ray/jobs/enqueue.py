"""Joins the queue: finds the Jobs API and the autoscaler's node types, and publishes the job's resource request.

Runs in a short-lived process because it loads Ray, and loads no more than it must: twenty may run at once.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from lmray.errors import ConfigError, RemoteError
from lmray.on_ray import private
from lmray.on_ray.autoscaler import read_autoscaler
from lmray.scheduling.queue import Cluster, ResourceRequest, parse_request


@dataclass(frozen=True)
class QueueEntry:
    """The facts that a submission needs to wait in the queue."""

    request: ResourceRequest
    url: str
    """Address of the Jobs API, as seen from this node."""
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    """HTTP headers with the cluster's token, if it requires one."""
    autoscaler: Cluster = field(default_factory=lambda: Cluster(()))
    holds_resources: bool = False
    """The job is an endpoint that runs already, so its new driver does not wait."""


def join_queue(id: str, metadata: Mapping[str, str], config: str, overrides: tuple[str, ...]) -> QueueEntry:
    """Raises RemoteError if the cluster has no Jobs API; Ray's own errors pass through."""
    gcs = private.connect_gcs(os.environ["RAY_ADDRESS"])
    if (address := private.read_dashboard_address(gcs)) is None:
        raise RemoteError("the cluster", "has no Jobs API address")
    request = parse_request(metadata) or publish_request(gcs, id, config, overrides)
    entry = QueueEntry(request, f"http://{address}", private.get_auth_headers(), read_autoscaler(gcs))
    if metadata.get("lmray.kind") != "serve":
        return entry
    from lmray.on_ray.driver_log import NAMESPACE
    from lmray.on_ray.serve_state import RECORD_KEY

    is_deployed = gcs.internal_kv_exists(RECORD_KEY.format(metadata["lmray.name"]).encode(), NAMESPACE)
    return replace(entry, holds_resources=is_deployed)


def publish_request(gcs: Any, id: str, config: str, overrides: tuple[str, ...]) -> ResourceRequest:
    """Adds the metadata that `lmray submit` sets to a plain `ray job submit`, from the job file `config`. An invalid
    file requests nothing: its driver reports the error."""
    from lmray.job import load

    try:
        job = load(config, *overrides)
    except ConfigError:
        return ResourceRequest()
    request = job.request_resources()
    private.update_job_metadata(gcs, id, {"lmray.kind": job.kind, "lmray.name": job.name, **request.to_metadata()})
    return request
