"""One attempt at a team's queued record: the process that its submission starts.

It is the job's supervisor: it imports neither torch nor Ray, reserves nothing, waits in the queue and starts the
driver. A lock lets one attempt at a time work on a record, even if an earlier one has outlived its cluster.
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
from typing import Any, Generic

from lmray.cli.output import configure_streams, exit_on_error
from lmray.cli.run import EXIT_CODES, raise_if_died, run_job_file, supervise_command
from lmray.config.places import DATA_CACHE_VARIABLE
from lmray.errors import LmrayError
from lmray.launcher.state import JobRecord
from lmray.launcher.tracker import JobTracker, describe_job, report_error
from lmray.logs import get_logger
from lmray.on_ray.jobs.queue import get_current_submission, publish_record, wait_in_queue
from lmray.runs.storage import make_run_storage
from lmray.scheduling.queue import SHARED_VARIABLE
from lmray.serve.teams.dispatcher import Q
from lmray.serve.teams.files import Files
from lmray.serve.teams.records import Records, get_team_folder
from lmray.storage.store import open_store

LOCK_WAIT_S = 600.0
"""Time for an earlier attempt to save and exit."""
logger = get_logger(__name__)


def uses_cluster() -> bool:
    """Whether the job's workers are placed by Ray, and so may be on other machines than this process."""
    return bool(os.environ.get("RAY_ADDRESS")) and SHARED_VARIABLE not in os.environ


class Attempt(Generic[Q]):
    """The record that `QueuedRecord.make_arguments` names, and the means to work on it."""

    def __init__(self, cls: type[Q], arguments: Sequence[str]):
        location, self.endpoint, self._team, self._id, number = arguments
        self.store = open_store(location)
        self._number = int(number)
        self.files = Files(self.store, self.endpoint)
        self._records = Records(self.store, self.endpoint, cls)
        self.record = self._records.get(self._team, self._id)
        self.submission = get_current_submission()
        retries = self.submission.retries if self.submission else 0
        self.tracker = JobTracker(self.record.replace(attempt=self._number).submission_id, retries=retries)

    @property
    def should_run(self) -> bool:
        """Reads the record again; False once it is finished, being stopped, or another attempt's."""
        record = self.record = self._records.get(self._team, self._id)
        return self._owns(record) and not (record.stopping or record.paused)

    def update(self, change: Callable[[Q], Q]) -> Q:
        """Applies `change` to the stored record, unless that is finished or another attempt's."""
        self.record = self._records.update(self._team, self._id, lambda one: change(one) if self._owns(one) else one)
        return self.record

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Raises CapacityError if another attempt does not end in time."""
        prefix = f"{get_team_folder(self.endpoint, self._team)}/locks/{self._id}"
        with make_run_storage(open_store(self.store.location, retry=None), prefix).write_lock(wait_s=LOCK_WAIT_S):
            yield

    def run_job(self, job: Mapping[str, Any], *, on_change: Callable[[JobRecord], object]) -> Mapping[str, Any]:
        """Runs the job with the tree `job`, and returns the output of `lmray run --json`, which a failed job has too.
        `on_change` follows its job record, in a thread. Raises KeyboardInterrupt if it was stopped."""
        current = self.submission
        tracker = self.tracker
        with tempfile.TemporaryDirectory(prefix="lmray-job-") as folder, tracker.follow(on_change):
            path = Path(folder) / "job.yaml"
            path.write_text(json.dumps(job, ensure_ascii=False), encoding="utf-8")  # as JSON, all text stays text
            try:
                if current is not None:
                    wait_in_queue(current, str(path), (), tracker)
                arguments = (str(path), (), False, True)
                exit_info = supervise_command(run_job_file, arguments, tracker, as_json=True, is_submitted=True)
                raise_if_died(exit_info, tracker, current)
            except LmrayError as error:
                logger.error(f"error: {error}")
                report_error(error, tracker)
        outcome = tracker.record.outcome or {"status": "stopped"}
        if outcome["status"] == "stopped" or (outcome["status"] == "failed" and tracker.record.state == "stopping"):
            raise KeyboardInterrupt
        return outcome

    def _owns(self, record: Q) -> bool:
        return record.attempt == self._number and not record.is_finished


@contextmanager
def open_attempt(cls: type[Q], arguments: Sequence[str]) -> Iterator[Attempt[Q]]:
    """For a program's `main`: runs the block under the record's lock, if the record still asks for this attempt.
    SIGTERM raises KeyboardInterrupt there. Exits like the command line; after an error, the gateway tries again."""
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
