"""What can be known of a cluster before a job is sent there: whether lmray runs on it, and the job ever fits."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from ray.job_submission import JobSubmissionClient

from lmray.errors import RemoteError
from lmray.on_ray.cluster_state import NODES, is_autoscaled, machines
from lmray.on_ray.jobs.client import ask
from lmray.on_ray.jobs.supervisor import check_fits
from lmray.scheduling.queue import Cluster, Needs
from lmray.storage.retry import say_on_stderr

VERSIONS, STATUS = "/api/v0/cluster_metadata", "/api/cluster_status"
OLDEST = {"Python": ("pythonVersion", "3.11"), "Ray": ("rayVersion", "2.60")}
"""That lmray runs on. Sent are the job and the package, which run with what the cluster has: its versions need not be
those of this machine."""

NEWEST_RAY = "2.61"
"""The newest minor version that is tested."""


def check_cluster(client: JobSubmissionClient, needs: Needs) -> None:
    """Raises RemoteError for a cluster that is too old, CapacityError for a job that can never run there. What the
    cluster does not tell is not checked here."""
    where = client.get_address()
    if (found := ask(client, VERSIONS)) is not None:
        check_versions(where, found["data"])
    nodes, status = ask(client, NODES), ask(client, STATUS) or {}
    report = ((status.get("data") or {}).get("clusterStatus") or {}).get("autoscalerReport")
    if nodes is not None and not is_autoscaled(report):  # else the job's parent there knows more
        check_fits(needs, Cluster(machines(nodes)))


def check_versions(where: str, found: Mapping[str, Any]) -> None:
    """Raises RemoteError where lmray does not run with what the cluster has; warns of a Ray that is not tested."""
    if _number(version := found.get("rayVersion", NEWEST_RAY)) > _number(NEWEST_RAY):
        say_on_stderr(f"warning: {where} runs Ray {version}; lmray is tested with {OLDEST['Ray'][1]} to {NEWEST_RAY}")
    for name, (key, oldest) in OLDEST.items():
        if _number(found.get(key, oldest)) < _number(oldest):
            hint = "the job runs there with the cluster's own packages: update them, or submit to another cluster"
            raise RemoteError(where, f"runs {name} {found[key]}", allowed=f"{name} {oldest} or later", hint=hint)


def _number(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", version)[:2])
