"""Runs workers in the driver's working directory, so that relative paths resolve as they do for the user."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from lmray.on_ray.gpus import hide_unassigned_gpus


def call_in_workdir(folder: str, function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Calls `function` in `folder` if this node has it (else Ray's uploaded working directory), with its own GPUs."""
    hide_unassigned_gpus()
    with suppress(OSError):
        os.chdir(folder)
    return function(*arguments, **options)
