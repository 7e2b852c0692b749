"""Resolves `gpus_per_worker: auto` where a job runs, and tells a job on CPUs of idle GPUs.

Ray and torch are imported on demand: a local run loads no Ray, and an endpoint's driver loads no torch.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TypeVar

from lmray.job import FederateJob, Job, PipelineJob, ServeJob, SweepJob
from lmray.launcher.supervised import SupervisedProcess
from lmray.logs import get_logger
from lmray.on_ray.compatibility import check_installed_ray
from lmray.scheduling.queue import Cluster, NodeSpec

logger = get_logger(__name__)
JobT = TypeVar("JobT", bound=Job)
DEVICES = Path("/dev")
GPU_DEVICE_PATTERNS = ("nvidia[0-9]*", "kfd", "dxg")
"""The device files of NVIDIA's GPUs, of AMD's, and of any GPU under WSL."""


def is_on_cluster() -> bool:
    """Whether the jobs of this process run on a Ray that it has joined or will join."""
    is_connected = "ray" in sys.modules and sys.modules["ray"].is_initialized()
    return is_connected or os.environ.get("RAY_ADDRESS", "") not in ("", "local")


def resolve_auto_gpus(job: JobT, *, on_cluster: bool) -> JobT:
    """`job` with each `gpus_per_worker: auto` resolved for the cluster at RAY_ADDRESS, or else for this machine."""
    if not job.has_auto_gpus:
        return job
    if not on_cluster:
        return job.resolve_gpus(Cluster((NodeSpec(cpus=1, gpus=count_local_gpus()),)))

    check_installed_ray(job.kind, warn=False)  # before the next import can fail on an old Ray
    from lmray.on_ray.cluster import connect_ray, read_cluster

    with connect_ray(runtime_env={}):  # no worker starts, so nothing is uploaded
        cluster = read_cluster()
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


def count_local_gpus() -> int:
    """The GPUs that PyTorch can use on this machine."""
    has_devices = any(any(DEVICES.glob(pattern)) for pattern in GPU_DEVICE_PATTERNS)
    if not has_devices and "torch" not in sys.modules:
        return 0

    import torch

    return torch.cuda.device_count()


def warn_of_unused_gpus(job: Job, num_gpus: float, *, place: str) -> None:
    """Logs a warning if `job` computes on CPUs, although `place` has `num_gpus` that it could use."""
    request = job.request_resources()
    engine = getattr(job, "engine", None)
    is_remote = engine is not None and not engine.loads_job_model
    # A label selector has chosen the job's nodes, and the sites of a federation have hardware of their own.
    has_chosen_nodes = bool(request.label_selector) or isinstance(job, FederateJob)
    if num_gpus < 1 or request.gpus or not request.workers or is_remote or has_chosen_nodes:
        return

    settings = " ".join(f"{key}=auto" for key in _list_gpu_keys(job))
    logger.warning(f"`{job.name}` runs on CPUs, although {place} has {int(num_gpus)} GPU(s): set `{settings}`")


def _list_gpu_keys(job: Job) -> list[str]:
    """The dotted keys that give the workers of `job` their GPUs."""
    key = "resources.gpus_per_worker"
    if isinstance(job, SweepJob | FederateJob):
        return [f"job.{key}"]
    if isinstance(job, ServeJob):
        return [key, *(f"models.{index}.{key}" for index, model in enumerate(job.models) if model.resources)]
    if isinstance(job, PipelineJob):
        jobs = {name: step.job for name, step in job.steps.items() if step.job is not None}
        return [f"steps.{name}.job.{inner}" for name, step_job in jobs.items() for inner in _list_gpu_keys(step_job)]
    return [key]
