"""Stops the fine-tuning API's jobs on a local Ray that is about to end, and would kill them.

The Jobs API cannot stop them, because Ctrl-C in a terminal also ends the dashboard that serves the API.
"""

from __future__ import annotations

import os
import signal
from contextlib import suppress

import psutil

from lmray.common.logs import get_logger
from lmray.on_ray.jobs.submission import STOP_WAIT_S

PROGRAMS = "lmray.cli.team_jobs."
"""The prefix of the modules that the team service's jobs run with `python -m`."""
logger = get_logger(__name__)


def stop_local_jobs() -> None:
    """Sends SIGTERM to the process group of each job below this process, as Ray does, and waits until it has saved."""
    jobs = []
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error, ProcessLookupError):
            if " ".join(process.cmdline()[1:3]).startswith(f"-m {PROGRAMS}") and os.getpgid(process.pid) == process.pid:
                os.killpg(process.pid, signal.SIGTERM)
                jobs.append(process)
    if jobs:
        logger.info("saving %d unfinished job(s), which resume when the endpoint starts again", len(jobs))
        psutil.wait_procs(jobs, timeout=STOP_WAIT_S)
