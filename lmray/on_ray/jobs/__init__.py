"""Job submission through the Ray Jobs API, and the queue and supervisor of submitted jobs.

`Run` and `submit` are bound on first use: a queued job's supervisor must not import Ray.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from lmray.on_ray.jobs.submission import Run as Run
    from lmray.on_ray.jobs.submission import submit as submit


def __getattr__(name: str) -> Any:
    if name in ("Run", "submit"):
        return getattr(import_module("lmray.on_ray.jobs.submission"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
