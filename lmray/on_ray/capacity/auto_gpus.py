"""Resolves `gpus_per_worker: auto` where a job runs.

Ray and torch are imported on demand: a local run loads no Ray, and an endpoint's driver loads no torch.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from lmray.common.logs import get_logger
from lmray.job import Job
from lmray.launcher.supervised import SupervisedProcess
from lmray.on_ray import private
from lmray.on_ray.connection.compatibility import check_installed_ray
from lmray.on_ray.dashboard.autoscaler import read_autoscaler
from lmray.on_ray.dashboard.cluster_state import NODES_PATH, parse_nodes
from lmray.on_ray.dashboard.queue_state import make_fetch
from lmray.on_ray.jobs.enqueue import find_dashboard_url
from lmray.scheduling.queue import Cluster, NodeSpec

logger = get_logger(__name__)
JobT = TypeVar("JobT", bound=Job)
DEVICES = Path("/dev")
GPU_DEVICE_PATTERNS = ("nvidia[0-9]*", "kfd", "dxg")
"""The device files of NVIDIA's GPUs, of AMD's, and of any GPU under WSL."""


def resolve_auto_gpus(job: JobT, *, on_cluster: bool) -> JobT:
    """`job` with each `gpus_per_worker: auto` resolved for the cluster at RAY_ADDRESS, or else for this machine."""
    if not job.has_auto_gpus:
        return job
    if not on_cluster:
        return job.resolve_gpus(Cluster((NodeSpec(cpus=1, gpus=count_local_gpus()),)))

    check_installed_ray(warn=False)  # before an import can fail on an old Ray
    cluster = _read_cluster()
    if any(node.gpus for node in cluster.list_possible_nodes()):
        return job.resolve_gpus(cluster)

    # After a failure, the nodes with the job's GPUs may have yet to come back. The job must not go on without them.
    process = SupervisedProcess.current
    if process is not None and process.had_gpus:
        return job.resolve_gpus(Cluster(()))

    resolved = job.resolve_gpus(cluster)
    if cluster.has_unknown_node_types and not resolved.request_resources().gpus:
        found = "no node has a GPU, and the autoscaler does not say what it can add"
        logger.info(f"note: this job runs on CPUs: {found}; `gpus_per_worker: 1` asks it for a GPU")
    return resolved


def _read_cluster() -> Cluster:
    """The cluster at RAY_ADDRESS. A submitted job reads it as the queue does, which starts no driver of Ray."""
    if private.JOB_CONFIG_VARIABLE in os.environ and ":" in os.environ.get("RAY_ADDRESS", ""):
        with suppress(Exception):  # the connection below says what is wrong, or works without the dashboard
            return _ask_dashboard()

    from lmray.on_ray.cluster import connect_ray, read_cluster

    with connect_ray(runtime_env={}):  # no worker starts, so nothing is uploaded
        return read_cluster()


def _ask_dashboard() -> Cluster:
    gcs = private.connect_gcs(os.environ["RAY_ADDRESS"])
    fetch = make_fetch(find_dashboard_url(gcs), private.get_auth_headers())
    return replace(read_autoscaler(gcs), nodes=parse_nodes(fetch(NODES_PATH)))


def count_local_gpus() -> int:
    """The GPUs that PyTorch can use on this machine."""
    has_devices = any(any(DEVICES.glob(pattern)) for pattern in GPU_DEVICE_PATTERNS)
    if not has_devices and "torch" not in sys.modules:
        return 0

    import torch

    return torch.cuda.device_count()
