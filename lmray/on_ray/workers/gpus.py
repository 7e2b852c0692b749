"""Hides the GPUs from workers that requested none: libraries would allocate on the first, which is another job's."""

from __future__ import annotations

import os

import ray

HIDE_GPUS_VARIABLE = "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO"
"""`1` makes Ray hide them from the start; on a cluster started without it, the worker must do so."""


def hide_unassigned_gpus() -> None:
    """Hides the GPUs if Ray assigned this process none. Call it before CUDA is initialized."""
    if not ray.get_gpu_ids():
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
