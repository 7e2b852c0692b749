"""Where the trials of a sweep live: each is a run of its own below the sweep's, on whatever machine it is trained."""

from __future__ import annotations

from lmray.job import SweepJob
from lmray.runs.storage import Home, home_of, run_home
from lmray.storage.store import open_store


class Trials:
    """Those of one sweep."""

    def __init__(self, sweep: SweepJob):
        self._place, self._prefix = sweep.storage, f"runs/{sweep.name}/trials"
        self._is_shared = run_home(sweep).is_shared

    def place(self, identity: str) -> str:
        """Trial `identity` in the sweep's store."""
        return f"{self._prefix}/{identity}"

    def home(self, identity: str) -> Home:
        """Where trial `identity` lives."""
        return home_of(open_store(self._place, patience=None), self.place(identity))

    def bring(self) -> None:
        """Makes this machine see how each of them stands."""
        if not self._is_shared:
            for identity in open_store(self._place).folders(self._prefix):
                self.home(identity).look()
