"""Joins the queue: finds the Jobs API and the autoscaler's node types, and reads the job's description.

This module loads Ray, so it runs in a short-lived process. It loads as little else as it can, since twenty such
processes may run at once.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from lmray.errors import ConfigError, RemoteError
from lmray.job_kinds import is_endpoint
from lmray.launcher.state import Described
from lmray.launcher.tracker import describe_job
from lmray.on_ray import private
from lmray.on_ray.dashboard.autoscaler import read_autoscaler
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
    description: Described | None = None
    holds_resources: bool = False
    """The job is an endpoint that runs already, so its new driver does not wait."""


def join_queue(
    metadata: Mapping[str, str], config: str, overrides: tuple[str, ...], decoded: Described | None = None
) -> QueueEntry:
    """Collects what a submission needs to wait in the queue. `read_description` explains the arguments.

    Raises RemoteError if the cluster has no Jobs API. Ray's own errors pass through.
    """
    gcs = private.connect_gcs(os.environ["RAY_ADDRESS"])
    url = find_dashboard_url(gcs)
    job = read_description(metadata, config, overrides, decoded)
    request = parse_request(job.resources) or ResourceRequest()
    entry = QueueEntry(request, url, private.get_auth_headers(), read_autoscaler(gcs), job)
    if not is_endpoint(job.kind):
        return entry
    from lmray.on_ray.dashboard.serve_state import RECORD_KEY
    from lmray.on_ray.workers.driver_log import NAMESPACE

    return replace(entry, holds_resources=gcs.internal_kv_exists(RECORD_KEY.format(job.name).encode(), NAMESPACE))


def find_dashboard_url(gcs: private.Gcs) -> str:
    """The address of the Jobs API, as seen from this node. Raises RemoteError if the cluster has none."""
    address = private.read_dashboard_address(gcs)
    if address is None:
        raise RemoteError("the cluster", "has no Jobs API address")
    return f"http://{address}"


def read_description(
    metadata: Mapping[str, str], config: str, overrides: tuple[str, ...], decoded: Described | None = None
) -> Described:
    """Describes the job in the file `config`: its kind, name, resource request and store.

    The file is decoded only if neither `decoded` nor `metadata` has the request, as after a plain `ray job submit`. An
    invalid file requests nothing, and its driver reports the error.

    Args:
        metadata: The metadata of the submission.
        overrides: The `key=value` overrides from the command line.
        decoded: The description, if the supervisor has decoded the job already.
    """
    request = parse_request(metadata)
    if decoded is not None:
        # Prefer the metadata's request, which the other jobs see. For a resumed job, it has the GPUs the job ran on.
        return decoded if request is None else replace(decoded, resources=request.to_metadata())

    from lmray.config import read_document

    kind, name = (metadata.get(key, "") for key in ("lmray.kind", "lmray.name"))
    try:
        if request is not None:
            return describe_job(kind, name, request, read_document(config).tree.get("storage"))
        from lmray.job import load

        job = load(config, *overrides)
    except ConfigError:
        return describe_job(kind, name, ResourceRequest(), None)
    return describe_job(job.kind, job.name, job.request_resources(), job.storage)
