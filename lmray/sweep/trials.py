"""Storage of a sweep's trials: each is a run below the sweep's run, whichever machine trains it."""

from __future__ import annotations

from lmray.job import SweepJob
from lmray.runs.storage import Home, home_of, run_home
from lmray.storage.store import open_store


class Trials:
    """Locates the trials of one sweep in its store."""

    def __init__(self, sweep: SweepJob):
        self._place, self._prefix = sweep.storage, f"runs/{sweep.name}/trials"
        self._is_shared = run_home(sweep).is_shared

    def place(self, trial_id: str) -> str:
        """The trial's location in the sweep's store."""
        return f"{self._prefix}/{trial_id}"

    def home(self, trial_id: str) -> Home:
        """The trial's run storage."""
        return home_of(open_store(self._place, patience=None), self.place(trial_id))

    def bring(self) -> None:
        """Refreshes this machine's view of all trials."""
        if not self._is_shared:
            for trial_id in open_store(self._place).folders(self._prefix):
                self.home(trial_id).look()
