"""One attempt at a team's queued record, as its program sees it.

A lock lets one attempt at a time work on a record, even if an earlier one has outlived its cluster.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Generic

from lmray.launcher.state import JobRecord
from lmray.launcher.tracker import JobTracker
from lmray.preflight import FindMachines
from lmray.store.runs.storage import make_run_storage
from lmray.store.storage.store import open_store
from lmray.teams.dispatcher import Q
from lmray.teams.files import Files
from lmray.teams.records import Records, get_team_folder

LOCK_WAIT_S = 600.0
"""Time for an earlier attempt to save and exit."""


class BaseAttempt(ABC, Generic[Q]):
    """The record that `QueuedRecord.make_arguments` names, and the means to work on it. A subclass says how a job is
    run; `lmray.cli.team_jobs.attempt` has that of a submission."""

    def __init__(
        self, cls: type[Q], arguments: Sequence[str], *, retries: int = 0, cluster: FindMachines | None = None
    ):
        location, self.endpoint, self._team, self._id, number = arguments
        self._number = int(number)
        self.cluster = cluster
        """Finds the nodes that the job's workers may be placed on. None: they run on this machine."""

        self.store = open_store(location)
        self.files = Files(self.store, self.endpoint)
        self._records = Records(self.store, self.endpoint, cls)
        self.record = self._records.get(self._team, self._id)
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

    @abstractmethod
    def run_job(self, job: Mapping[str, Any], *, on_change: Callable[[JobRecord], object]) -> Mapping[str, Any]:
        """Runs the job with the tree `job`, and returns the output of `lmray run --json`, which a failed job has too.
        `on_change` follows its job record, in a thread. Raises KeyboardInterrupt if it was stopped."""

    def _owns(self, record: Q) -> bool:
        return record.attempt == self._number and not record.is_finished
