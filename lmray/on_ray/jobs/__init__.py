"""Job submission through the Ray Jobs API, and the queue and supervisor of submitted jobs.

The names of `submission` are bound here on first use: a queued job's supervisor must not import Ray.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from lmray.on_ray.jobs.submission import Run as Run
    from lmray.on_ray.jobs.submission import submit as submit

_NAMES = ("Run", "submit", "list_jobs", "find", "submission_stem", "last_result")
_NAMES += ("ENTRYPOINT", "STOP_WAIT_S", "POLL_S", "ENDED", "MAX_MISSED_POLLS")


def __getattr__(name: str) -> Any:
    if name in _NAMES:
        return getattr(import_module("lmray.on_ray.jobs.submission"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
