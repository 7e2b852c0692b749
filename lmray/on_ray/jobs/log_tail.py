"""Reads the progress of submissions from the tail of their logs, which is all that a client outside can see."""

from __future__ import annotations

import re
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from urllib.parse import urlencode

from ray.job_submission import JobDetails

from lmray.metrics.progress_state import ProgressState, parse_progress_line
from lmray.on_ray.jobs.client import connect, query_dashboard
from lmray.scheduling.queue import DEQUEUED_MESSAGE, PLACED_MESSAGE, is_wait_message

NUM_LINES = 40
"""Lines read per log; a finished run prints more after its last step."""
MAX_FINISHED = 20
"""Only the latest finished submissions are read, since each takes a request."""
MAX_CONCURRENT_REQUESTS = 8
_LOSS = re.compile(r"\bloss (\d+\.\d+)")


@dataclass(frozen=True)
class SubmissionStatus:
    """The state of one submission. `wait_reason` is empty unless it is waiting."""

    wait_reason: str = ""
    progress: ProgressState | None = None
    loss: float | None = None


def parse_log(text: str) -> SubmissionStatus:
    status = SubmissionStatus()
    for line in reversed(text.splitlines()):
        if status.progress is None and is_wait_message(line):
            return SubmissionStatus(wait_reason=line)
        if line in (DEQUEUED_MESSAGE, PLACED_MESSAGE):
            break
        if (progress := parse_progress_line(line)) is not None:
            loss = _LOSS.search(progress.facts)
            status = SubmissionStatus(progress=status.progress or progress, loss=float(loss[1]) if loss else None)
            if loss:
                break
    return status


def read_statuses(jobs: Iterable[JobDetails], address: str | None = None) -> dict[str, SubmissionStatus]:
    """By id, the status of the running and the most recently finished `jobs`."""
    client = connect(address)
    finished = [job for job in jobs if job.status.is_terminal()]
    selected = [job for job in jobs if not job.status.is_terminal()] + finished[-MAX_FINISHED:]

    def read(job: JobDetails) -> SubmissionStatus:
        if job.driver_node_id is None:  # not started yet
            return SubmissionStatus()
        query = {"node_id": job.driver_node_id, "filename": f"job-driver-{job.submission_id}.log", "lines": NUM_LINES}
        text = query_dashboard(client, f"/api/v0/logs/file?{urlencode(query)}")
        return parse_log(text) if isinstance(text, str) else SubmissionStatus()

    with ThreadPoolExecutor(MAX_CONCURRENT_REQUESTS) as pool:
        return {str(job.submission_id): status for job, status in zip(selected, pool.map(read, selected), strict=True)}
