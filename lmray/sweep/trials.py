"""Storage of a sweep's trials: each is a run below the sweep's run, whichever machine trains it."""

from __future__ import annotations

from lmray.job import SweepJob
from lmray.store.runs.storage import RunStorage, make_run_storage, open_run_storage
from lmray.store.storage.store import open_store


class TrialStore:
    """Locates the trials of one sweep in its store."""

    def __init__(self, sweep: SweepJob):
        self._place = sweep.storage
        self._prefix = f"runs/{sweep.name}/trials"
        self._is_shared = open_run_storage(sweep).is_shared

    def get_place(self, trial_id: str) -> str:
        return f"{self._prefix}/{trial_id}"

    def get_storage(self, trial_id: str) -> RunStorage:
        return make_run_storage(open_store(self._place, retry=None), self.get_place(trial_id))

    def pull(self) -> None:
        """Refreshes this machine's view of all trials."""
        if not self._is_shared:
            for trial_id in open_store(self._place).folders(self._prefix):
                self.get_storage(trial_id).refresh()
