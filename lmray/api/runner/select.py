"""The choice between the local and the Ray launcher, and whether one process can plan and run a local job."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, cast

from lmray.job_kinds import JOB_KINDS, Launcher
from lmray.launcher.spawn import can_pickle
from lmray.on_ray.connection.compatibility import check_installed_ray

if TYPE_CHECKING:
    from lmray.data.caching.parallel import Pool
    from lmray.job import BatchJob, EvaluateJob, Job, TrainJob

DEVICES = Path("/dev")
"""Holds a device file for every GPU."""


def load_launcher(job: Job) -> Launcher:
    """Chooses and imports the launcher of `job`. A process that is already connected to Ray uses it."""
    kind = JOB_KINDS[job.kind]
    is_connected = "ray" in sys.modules and sys.modules["ray"].is_initialized()
    if kind.load_local_launcher is not None and not is_connected and can_run_locally(job):
        return kind.load_local_launcher()
    check_installed_ray()  # before the launcher's imports can fail on an old Ray
    return kind.load_ray_launcher()


def can_run_locally(job: Job) -> bool:
    """Whether `job` can run without Ray."""
    if JOB_KINDS[job.kind].load_local_launcher is None:
        return False

    resources = cast("BatchJob | EvaluateJob | TrainJob", job).resources
    needs_ray = resources.rollout_workers > 0 or resources.selects_nodes
    return _is_local(job.kind, resources.workers.max, needs_ray) and can_pickle(job)


def can_run_in_driver(tree: Mapping[str, object]) -> bool:
    """Whether the undecoded job file `tree` runs without Ray, and one process may both plan and run the job.

    On a machine with GPUs, two processes are needed if the job asks for no GPU or evaluates on an engine. Planning
    inspects all GPUs, while the worker must see only its own GPUs.
    """
    resources = tree.get("resources") or {}
    if not isinstance(resources, Mapping):
        return False

    kind = tree.get("kind")
    num_workers = resources.get("workers", 1)
    if not isinstance(kind, str) or not isinstance(num_workers, int):  # an elastic range, or an invalid value
        return False

    has_gpus = os.environ.get("CUDA_VISIBLE_DEVICES") != "" and any(DEVICES.glob("nvidia[0-9]*"))
    evaluate = tree.get("evaluate") if kind == "evaluate" else None
    has_engine = isinstance(evaluate, Mapping) and evaluate.get("engine") is not None
    hides_gpus = has_gpus and (has_engine or not resources.get("gpus_per_worker"))
    ray_fields = ("rollout_workers", "accelerator_type", "label_selector")
    needs_ray = any(resources.get(name) for name in ray_fields)
    return _is_local(kind, num_workers, needs_ray) and not hides_gpus


def _is_local(kind: str, num_workers: int, needs_ray: bool) -> bool:
    """Whether the local launcher runs such a job. Any RAY_ADDRESS asks for Ray, even `local`."""
    has_launcher = kind in JOB_KINDS and JOB_KINDS[kind].load_local_launcher is not None
    return has_launcher and num_workers == 1 and not needs_ray and not os.environ.get("RAY_ADDRESS")


def open_data_pool(job: Job) -> AbstractContextManager[Pool]:
    """Opens the pool that prepares the large data of `job`; see `lmray.data.caching.parallel`.

    On a machine with one core and no RAY_ADDRESS, the data is prepared in this process, without Ray.
    """
    if os.cpu_count() == 1 and not os.environ.get("RAY_ADDRESS"):
        return nullcontext(map)
    from lmray.on_ray.programs.data_pool import open_pool

    return open_pool(job)
