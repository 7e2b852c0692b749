"""The supervisor's loop for a submission: wait in the queue, run, and wait again after each preemption."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import replace

from lmray.launcher.records import PREEMPTED_KEY
from lmray.launcher.state import JobRecord
from lmray.launcher.supervisor import ExitInfo
from lmray.launcher.tracker import JobTracker
from lmray.on_ray.jobs import queue
from lmray.on_ray.jobs.tracking import raise_if_stopping
from lmray.scheduling.queue import OPTIONAL_GPU_KEY, SHARED_VARIABLE


def supervise_with_requeues(
    supervise: Callable[..., ExitInfo],
    current: queue.Submission,
    config: str,
    overrides: Sequence[str],
    tracker: JobTracker,
) -> ExitInfo:
    """Calls `supervise(has_queue=...)` for a job whose turn has come. After each preemption, waits for another turn and
    calls `supervise` again. Raises the errors of `wait_in_queue`."""
    while True:
        exit_info = supervise(has_queue=SHARED_VARIABLE not in os.environ)
        if not (tracker.record.preempted_by and tracker.record.may_launch):
            return exit_info
        queue.wait_in_queue(_mark_preempted(current, tracker.record), config, overrides, tracker, is_requeued=True)
        raise_if_stopping(tracker)


def _mark_preempted(current: queue.Submission, record: JobRecord) -> queue.Submission:
    """Returns the submission, marked as preempted and with the resources that the job ran with. A job that had GPUs
    must not resume without GPUs."""
    metadata = {key: value for key, value in current.metadata.items() if key != OPTIONAL_GPU_KEY}
    metadata |= {"lmray.kind": record.kind, "lmray.name": record.name, PREEMPTED_KEY: record.preempted_by}
    return replace(current, metadata=metadata | dict(record.resources))
