"""Reads the progress of submissions from the tail of their logs, which is all that a client outside can see."""

from __future__ import annotations

import re
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from urllib.parse import urlencode

from ray.job_submission import JobDetails

from lmray.metrics.progress_state import Standing, read_line
from lmray.on_ray.jobs.client import ask, connect
from lmray.scheduling.queue import PLACED, TURN, is_waiting

NUM_LINES = 40
"""Lines read per log; a finished run prints more after its last step."""
MAX_ENDED = 20
"""Only the latest finished submissions are read, since each takes a request."""
AT_ONCE = 8
_LOSS = re.compile(r"\bloss (\d+\.\d+)")


@dataclass(frozen=True)
class Said:
    """The state of one submission. `wait_reason` is empty unless it is waiting."""

    waits: str = ""
    standing: Standing | None = None
    loss: float | None = None


def read_log(text: str) -> Said:
    """Parses the tail of a log, latest line first."""
    status = Said()
    for line in reversed(text.splitlines()):
        if status.standing is None and is_waiting(line):
            return Said(waits=line)
        if line in (TURN, PLACED):
            break
        if (standing := read_line(line)) is not None:
            loss = _LOSS.search(standing.facts)
            status = Said(standing=status.standing or standing, loss=float(loss[1]) if loss else None)
            if loss:
                break
    return status


def said(jobs: Iterable[JobDetails], address: str | None = None) -> dict[str, Said]:
    """By id, the status of the running and the most recently finished `jobs`."""
    client = connect(address)
    finished = [job for job in jobs if job.status.is_terminal()]
    selected = [job for job in jobs if not job.status.is_terminal()] + finished[-MAX_ENDED:]

    def read(job: JobDetails) -> Said:
        if job.driver_node_id is None:  # not started yet
            return Said()
        query = {"node_id": job.driver_node_id, "filename": f"job-driver-{job.submission_id}.log", "lines": NUM_LINES}
        text = ask(client, f"/api/v0/logs/file?{urlencode(query)}")
        return read_log(text) if isinstance(text, str) else Said()

    with ThreadPoolExecutor(AT_ONCE) as pool:
        return {str(job.submission_id): status for job, status in zip(selected, pool.map(read, selected), strict=True)}
