"""A worker's OOM ends its whole group, which waits for it in a collective; the driver then starts a new group. The
error is raised in the controller, so it does not count toward `resources.max_failures`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from ray.train import UserCallback

from lmray.errors import OutOfMemoryError
from lmray.launcher.failures import error_inside

T = TypeVar("T")


class EndsOutOfMemory(UserCallback):
    """Runs in the controller. Ray Train does not retry a callback's error: `fit` raises it."""

    def after_exception(self, run_context: Any, worker_exceptions: Mapping[int, BaseException]) -> None:
        for error in worker_exceptions.values():
            inner = error_inside(error)
            if isinstance(inner, OutOfMemoryError):
                raise inner


def with_new_workers(fit: Callable[[], T]) -> T:
    """Repeats `fit()` while the run folder holds a halved micro-batch size to try. Else raises OutOfMemoryError."""
    while True:
        try:
            return fit()
        except Exception as error:
            inner = error_inside(error)
            if not isinstance(inner, OutOfMemoryError):
                raise
            if inner.micro_batch is None:
                raise inner from None
