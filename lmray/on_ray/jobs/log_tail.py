"""What submissions say of themselves: the last lines of their logs, which is all that a client outside the cluster sees
of a run."""

from __future__ import annotations

import re
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from urllib.parse import urlencode

from ray.job_submission import JobDetails

from lmray.metrics.progress_state import Standing, read_line
from lmray.on_ray.jobs.client import ask, connect
from lmray.scheduling.queue import PLACED, TURN, is_waiting

NUM_LINES = 40
"""Of each log: a run that has ended says more after its last step."""
MAX_ENDED = 20
"""So many of those that have ended are asked, the latest; each is a request to the cluster."""
AT_ONCE = 8
_LOSS = re.compile(r"\bloss (\d+\.\d+)")


@dataclass(frozen=True)
class Said:
    """Of one submission."""

    waits: str = ""
    """What it waits for, where it does."""
    standing: Standing | None = None
    """How far it is with what it does."""
    loss: float | None = None


def read_log(text: str) -> Said:
    """What the last lines of a log say, the latest first."""
    found = Said()
    for line in reversed(text.splitlines()):
        if found.standing is None and is_waiting(line):
            return Said(waits=line)
        if line in (TURN, PLACED):
            break
        if (standing := read_line(line)) is not None:
            loss = _LOSS.search(standing.facts)
            found = replace(found, standing=found.standing or standing, loss=float(loss[1]) if loss else None)
            if loss:
                break
    return found


def said(jobs: Iterable[JobDetails], address: str | None = None) -> dict[str, Said]:
    """By id, what those of `jobs` say that run, and that ended last."""
    client = connect(address)
    ended = [one for one in jobs if one.status.is_terminal()]
    asked = [one for one in jobs if not one.status.is_terminal()] + ended[-MAX_ENDED:]

    def read(one: JobDetails) -> Said:
        if one.driver_node_id is None:  # it has not begun
            return Said()
        where = {"node_id": one.driver_node_id, "filename": f"job-driver-{one.submission_id}.log", "lines": NUM_LINES}
        text = ask(client, f"/api/v0/logs/file?{urlencode(where)}")
        return read_log(text) if isinstance(text, str) else Said()

    with ThreadPoolExecutor(AT_ONCE) as pool:
        return {str(one.submission_id): answer for one, answer in zip(asked, pool.map(read, asked), strict=True)}
