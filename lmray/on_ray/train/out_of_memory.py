"""A worker's OOM ends its whole group, which waits for it in a collective; the driver then starts a new group,
which does not count toward `resources.max_failures`. The error is raised in the controller. Any other failure is logged
there, since only the controller hears of a rank that has died."""

from __future__ import annotations

from collections.abc import Mapping

from ray.train import UserCallback

from lmray.errors import OutOfMemoryError
from lmray.launcher.failures import find_lmray_error, format_report, log_rank_failures
from lmray.on_ray.workers.driver_log import relay_to_driver


class AbortOnOom(UserCallback):
    """Runs in the controller. Ray Train does not retry a callback's error: `fit` raises it."""

    def after_exception(self, run_context: object, worker_exceptions: Mapping[int, BaseException]) -> None:
        for error in worker_exceptions.values():
            if isinstance(inner := find_lmray_error(error), OutOfMemoryError):
                raise inner


class LogFailures(UserCallback):
    """Runs in the controller, after `AbortOnOom`. Tells the driver why an attempt has failed."""

    def after_exception(self, run_context: object, worker_exceptions: Mapping[int, BaseException]) -> None:
        relay_to_driver("controller")
        log_rank_failures({rank: format_report(error) for rank, error in worker_exceptions.items()})
