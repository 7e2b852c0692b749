"""Workers work in the folder in which the command was given, so that relative paths lead where they do for people."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from lmray.on_ray.gpus import keep_to_own_gpus


def in_folder(folder: str, function: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
    """`function` called in `folder`, where this machine has it: a folder that a job was submitted with lies on every
    machine, and its workers begin in it. It sees the GPUs that it was given, and no others."""
    keep_to_own_gpus()
    with suppress(OSError):
        os.chdir(folder)
    return function(*arguments, **named)
