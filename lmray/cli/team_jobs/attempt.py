"""One attempt at a team's queued record: the process that its submission starts.

It is the job's supervisor: it imports neither torch nor Ray, reserves nothing, waits in the queue and starts the
driver.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lmray.api.runner.launch import QueuedJob, launch
from lmray.cli.output import configure_streams, exit_on_error
from lmray.cli.run import EXIT_CODES, make_driver, run_job_file
from lmray.common.logs import get_logger
from lmray.config.places import DATA_CACHE_VARIABLE
from lmray.errors import LmrayError
from lmray.launcher.state import JobRecord
from lmray.launcher.tracker import describe_job, report_error
from lmray.on_ray.jobs.queue import get_current_submission, publish_record
from lmray.on_ray.preflight import find_cluster_machines
from lmray.scheduling.queue import SHARED_VARIABLE
from lmray.teams.dispatcher import Q
from lmray.teams.programs.attempt import BaseAttempt

logger = get_logger(__name__)


def uses_cluster() -> bool:
    """Whether the job's workers are placed by Ray, and so may be on other machines than this process."""
    return bool(os.environ.get("RAY_ADDRESS")) and SHARED_VARIABLE not in os.environ


class Attempt(BaseAttempt[Q]):
    """An attempt that waits in the cluster's queue, and runs its job in a driver as `lmray run` does."""

    def __init__(self, cls: type[Q], arguments: Sequence[str]):
        self.submission = get_current_submission()
        retries = self.submission.retries if self.submission else 0
        cluster = find_cluster_machines if uses_cluster() else None
        super().__init__(cls, arguments, retries=retries, cluster=cluster)

    def run_job(self, job: Mapping[str, Any], *, on_change: Callable[[JobRecord], object]) -> Mapping[str, Any]:
        tracker = self.tracker
        with tempfile.TemporaryDirectory(prefix="lmray-job-") as folder, tracker.follow(on_change):
            # A file named `job.yaml` could be taken for the stored job of a run, and be upgraded as such.
            path = Path(folder) / "team-job.yaml"
            path.write_text(json.dumps(job, ensure_ascii=False), encoding="utf-8")  # as JSON, all text stays text
            driver = make_driver(run_job_file, (str(path), (), False, True), as_json=True, is_submitted=True)
            queued = None if self.submission is None else QueuedJob(self.submission, str(path))
            try:
                launch(driver, tracker, queued)
            except LmrayError as error:
                logger.error(f"error: {error}")
                report_error(error, tracker)
        outcome = tracker.record.outcome or {"status": "stopped"}
        if outcome["status"] == "stopped" or (outcome["status"] == "failed" and tracker.record.state == "stopping"):
            raise KeyboardInterrupt
        return outcome


@contextmanager
def open_attempt(cls: type[Q], arguments: Sequence[str]) -> Iterator[Attempt[Q]]:
    """Opens the attempt of a program's `main`, and runs the block under the record's lock, if the record still asks for
    this attempt. SIGTERM raises KeyboardInterrupt there. Exits like the command line; after an error, the gateway tries
    again."""
    configure_streams()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # the processes of a local Ray inherit it blocked
    try:
        with exit_on_error(["--json"]):
            attempt = Attempt(cls, arguments)
            with attempt.tracker as tracker:
                job = attempt.record.to_submission(attempt.store.location, attempt.endpoint)
                tracker.apply(describe_job(job.kind, job.name, job.request, attempt.store.location))
                if attempt.submission is not None:
                    publish_record(attempt.submission, tracker)
                with attempt.lock():
                    if not attempt.should_run:
                        raise SystemExit(0)
                    os.environ[DATA_CACHE_VARIABLE] = job.data_cache
                    try:
                        yield attempt
                    finally:
                        shutil.rmtree(job.data_cache, ignore_errors=True)
    except KeyboardInterrupt:
        raise SystemExit(EXIT_CODES["stopped"]) from None
