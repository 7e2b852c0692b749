"""Which jobs run without Ray: told of a job, and of a file's content before anything heavy is there to decode it."""

from __future__ import annotations

import os
import pickle
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lmray.programs import PROGRAMS

DEVICES = Path("/dev")
"""Where Linux has a file for every GPU."""


def names_no_ray() -> bool:
    """Whether nothing asks for Ray: RAY_ADDRESS names a cluster, or by `local` a Ray of this machine's own."""
    return not os.environ.get("RAY_ADDRESS")


def runs_alone(job: Any) -> bool:
    """Whether `job` needs no Ray: it has one worker, and no part of it is defined in a script, which only Ray sends."""
    if job.kind not in PROGRAMS or not names_no_ray():
        return False
    if job.resources.workers.max != 1 or job.resources.answer_workers or job.resources.selects_nodes:
        return False
    try:
        return b"__main__" not in pickle.dumps(job)
    except (pickle.PicklingError, AttributeError, TypeError):
        return False


def runs_in_fork(tree: Mapping[str, Any]) -> bool:
    """Whether the job that a file describes runs alone, and may be planned by the process that does it: a worker that
    asked for no GPU is to see none, and a plan looks at them."""
    resources = tree.get("resources") or {}
    if tree.get("kind") not in PROGRAMS or not names_no_ray() or not isinstance(resources, Mapping):
        return False
    there = os.environ.get("CUDA_VISIBLE_DEVICES") != "" and any(DEVICES.glob("nvidia[0-9]*"))
    hides = there and not resources.get("gpus_per_worker")
    needs_ray = any(resources.get(name) for name in ("answer_workers", "accelerator_type", "label_selector"))
    return resources.get("workers", 1) == 1 and not needs_ray and not hides
