"""Runs workers in the driver's working directory, so that relative paths resolve as they do for the user."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from typing import ParamSpec, TypeVar

from lmray.on_ray.workers.gpus import hide_unassigned_gpus

P = ParamSpec("P")
T = TypeVar("T")


def call_in_workdir(folder: str, function: Callable[P, T], *arguments: P.args, **options: P.kwargs) -> T:
    """Calls `function` in `folder` if this node has it (else Ray's uploaded working directory), with its own GPUs."""
    hide_unassigned_gpus()
    with suppress(OSError):
        os.chdir(folder)
    return function(*arguments, **options)
