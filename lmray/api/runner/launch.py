"""Queues, supervises and retries the driver of a job. It imports neither torch nor Ray."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from lmray.launcher.supervisor import Call, ExitInfo, supervise
from lmray.launcher.tracker import JobTracker

if TYPE_CHECKING:
    from lmray.launcher.state import Described
    from lmray.on_ray.jobs.queue import Submission


@dataclass(frozen=True)
class QueuedJob:
    """A submission, and the job file from which the queue reads what it needs."""

    submission: Submission
    config: str
    overrides: Sequence[str] = ()
    decoded: Described | None = None
    """What the job needs, if its file has been decoded already."""


def launch(driver: Call, tracker: JobTracker, queued: QueuedJob | None = None, *, is_one_job: bool = True) -> ExitInfo:
    """Runs `driver` in a new process, and again after it has died or was preempted, as often as its record allows.

    Args:
        queued: The job's submission, which waits for its turn first.
        is_one_job: False if the driver runs several jobs, each of which keeps its own record.

    Raises:
        LmrayError: The queue refuses the job, or its driver died unasked and without an outcome.
        KeyboardInterrupt: The job was stopped before its driver knew it.
    """
    if queued is None:
        exit_info = supervise(driver, tracker if is_one_job else None)
    else:
        exit_info = _supervise_in_turn(driver, tracker, queued)

    if exit_info.died and not exit_info.num_signals and tracker.record.outcome is None:
        if queued is None or exit_info.started:
            raise exit_info.make_error()
        raise queued.submission.make_error(exit_info)
    if exit_info.outcome is not None and exit_info.outcome.error is not None:
        raise exit_info.outcome.error
    return exit_info


def _supervise_in_turn(driver: Call, tracker: JobTracker, queued: QueuedJob) -> ExitInfo:
    # A job on this machine starts sooner without the modules of the queue.
    from lmray.on_ray.jobs.queue import wait_in_queue
    from lmray.on_ray.jobs.requeue import supervise_with_requeues
    from lmray.on_ray.jobs.tracking import raise_if_stopping

    wait_in_queue(queued.submission, queued.config, queued.overrides, tracker, queued.decoded)
    raise_if_stopping(tracker)
    attempt = partial(supervise, driver, tracker)
    return supervise_with_requeues(attempt, queued.submission, queued.config, queued.overrides, tracker)
