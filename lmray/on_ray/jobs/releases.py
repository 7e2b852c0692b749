"""Reads which versions of lmray run on a cluster, and refuses a new job beside another release. Imports no Ray.

The process that is to run a job makes the check, since only that process knows its version for sure. A client that
sends its own lmray along makes the check too, so that it fails before it has uploaded or claimed anything.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import lmray
from lmray.common.logs import get_logger
from lmray.errors import RemoteError
from lmray.job_kinds import is_endpoint
from lmray.on_ray.connection.compatibility import COMMAND_KIND
from lmray.on_ray.dashboard.cluster_state import LMRAY_ENTRYPOINT, UNFINISHED_JOBS_PATH, Fetch, fetch_record, get_rows
from lmray.on_ray.dashboard.queue_state import MODELS_KEY, READ_ERRORS, SERVE_PATH, list_lasting_applications
from lmray.scheduling.releases import VERSION_KEY, Workload, explain_other_releases

logger = get_logger(__name__)


def check_release(fetch: Fetch, *, where: str = "the cluster") -> None:
    """Raises RemoteError if the cluster has a job or an endpoint of another release than this process.

    What the dashboard does not report is not checked.
    """
    try:
        jobs = get_rows(fetch(UNFINISHED_JOBS_PATH))
    except READ_ERRORS as error:
        logger.debug(f"the releases of the cluster's jobs are unknown: {error}")
        jobs = []
    workloads = [workload for job in jobs if (workload := _read_job(job, fetch)) is not None]

    # An endpoint serves on after its driver has died, and an endpoint of a Serve config never has a driver.
    try:
        endpoints = _list_deployed(fetch(SERVE_PATH) or {})
    except READ_ERRORS as error:  # jobs must start while Ray Serve's controller is down
        logger.debug(f"the releases of the cluster's endpoints are unknown: {error}")
        endpoints = []
    labels = {workload.label for workload in workloads}
    workloads += [endpoint for endpoint in endpoints if endpoint.label not in labels]

    found = explain_other_releases(lmray.__version__, workloads)
    if found is not None:
        hint = "wait for them, stop them, or submit with their release; docs/upgrading.md has the steps of an upgrade"
        raise RemoteError(where, found, allowed="one release on a cluster", hint=hint)


def _read_job(job: Mapping[str, Any], fetch: Fetch) -> Workload | None:
    """Returns None for a short command, for another program's job, and for a job whose lmray has yet to start."""
    metadata = job["metadata"] or {}
    kind = metadata.get("lmray.kind", "")
    name = metadata.get("lmray.name", "")
    id = job["submission_id"]
    if kind == COMMAND_KIND:
        return None
    if not id:  # the driver of `lmray run` with RAY_ADDRESS, if it has a kind
        return Workload(_make_label(kind, name, name), metadata.get(VERSION_KEY, "")) if kind else None

    # The metadata has the version of the client, which sends its lmray along unless the job has an image.
    has_image = bool((job["runtime_env"] or {}).get("image_uri"))
    if VERSION_KEY in metadata and not has_image:
        return Workload(_make_label(kind, name, id), metadata[VERSION_KEY])

    if not LMRAY_ENTRYPOINT.search(job["entrypoint"] or ""):
        return None
    record = fetch_record(id, job["driver_node_id"], fetch)
    if record is None:
        return None
    return Workload(_make_label(record.kind, record.name, id), record.lmray_version)


def _list_deployed(details: Mapping[str, Any]) -> list[Workload]:
    """The endpoints in a response to SERVE_PATH."""
    endpoints = []
    for name, application in list_lasting_applications(details.get("applications", {})):
        for deployment in application["deployments"].values():
            user_config = deployment["deployment_config"].get("user_config")
            if isinstance(user_config, Mapping) and MODELS_KEY in user_config:
                endpoints.append(Workload(f"endpoint `{name}`", user_config.get(VERSION_KEY, "")))
    return endpoints


def _make_label(kind: str, name: str, id: str) -> str:
    """Names an endpoint as `lmray endpoints stop` takes it, and a job as `lmray jobs stop` does."""
    return f"endpoint `{name}`" if is_endpoint(kind) else f"job `{id}`"
