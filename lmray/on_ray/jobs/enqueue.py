"""A submission takes its place in the line: learns where the Jobs API is, and which machines may come.

Runs in a process that ends with that, for it brings in Ray; and no more than it needs, for twenty may run at once.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from importlib import import_module

from lmray.errors import RemoteError
from lmray.on_ray import private
from lmray.on_ray.autoscaler import read_autoscaler
from lmray.on_ray.jobs.supervisor import Enrolled
from lmray.scheduling.queue import read_needs


def enrol(id: str, metadata: Mapping[str, str], config: str, overrides: tuple[str, ...]) -> Enrolled:
    """Raises RemoteError where the cluster has no Jobs API, and what Ray raises."""
    gcs = private.connect_gcs(os.environ["RAY_ADDRESS"])
    if (address := private.read_dashboard_address(gcs)) is None:
        raise RemoteError("the cluster", "names no Jobs API")
    own = read_needs(metadata)
    if own is None:
        own = import_module("lmray.on_ray.jobs.metadata").tell_needs(gcs, id, config, overrides)
    cluster = read_autoscaler(gcs)
    return Enrolled(own, f"http://{address}", private.get_auth_headers(), cluster.grows, cluster.added)
