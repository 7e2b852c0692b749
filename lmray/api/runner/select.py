"""The choice between the local and the Ray launcher, and whether one process can plan and run a local job."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lmray.api.runner.kinds import JOB_KINDS, Launcher
from lmray.launcher.spawn import can_pickle
from lmray.on_ray.compatibility import check_installed_ray

DEVICES = Path("/dev")
"""Holds a device file for every GPU."""


def load_launcher(job: Any) -> Launcher:
    """Chooses and imports the launcher of `job`. A process that is already connected to Ray uses it."""
    kind = JOB_KINDS[job.kind]
    is_connected = "ray" in sys.modules and sys.modules["ray"].is_initialized()
    if kind.load_local_launcher is not None and not is_connected and can_run_locally(job):
        return kind.load_local_launcher()
    check_installed_ray(job.kind)  # before the launcher's imports can fail on an old Ray
    return kind.load_ray_launcher()


def can_run_locally(job: Any) -> bool:
    """Whether `job` can run without Ray."""
    resources = job.resources
    needs_ray = resources.rollout_workers or resources.selects_nodes
    return _is_local(job.kind, resources.workers.max, needs_ray) and can_pickle(job)


def can_run_in_driver(tree: Mapping[str, Any]) -> bool:
    """Whether an undecoded job file is local and one process may both plan and run it. It may not if it asks for no
    GPU on a machine that has one, or evaluates on an engine there: planning inspects all GPUs, and the worker must see
    only its own."""
    resources = tree.get("resources") or {}
    if not isinstance(resources, Mapping):
        return False
    has_gpus = os.environ.get("CUDA_VISIBLE_DEVICES") != "" and any(DEVICES.glob("nvidia[0-9]*"))
    evaluate = tree.get("evaluate") if tree.get("kind") == "evaluate" else None
    has_engine = isinstance(evaluate, Mapping) and evaluate.get("engine") is not None
    hides_gpus = has_gpus and (has_engine or not resources.get("gpus_per_worker"))
    ray_fields = ("rollout_workers", "answer_workers", "accelerator_type", "label_selector")
    needs_ray = any(resources.get(name) for name in ray_fields)
    return _is_local(tree.get("kind"), resources.get("workers", 1), needs_ray) and not hides_gpus


def _is_local(kind: Any, num_workers: Any, needs_ray: Any) -> bool:
    """Any RAY_ADDRESS asks for Ray, `local` included."""
    has_launcher = any(kind == name and row.load_local_launcher for name, row in JOB_KINDS.items())
    return has_launcher and num_workers == 1 and not needs_ray and not os.environ.get("RAY_ADDRESS")
