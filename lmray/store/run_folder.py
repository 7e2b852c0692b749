"""The folder of a run of any kind: the names of the files that several packages read, and whether the run is finished.

A file that only one package reads is named there. `lmray.store.runs.layout` has the patterns of all files.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from lmray.store.storage.files import read_json, write_json
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_record


@dataclass(frozen=True)
class RunFolder:
    """A run's folder on this machine. The names are also the last part of the run's keys in a store."""

    JOB: ClassVar[str] = "job.yaml"
    """The job, with the values that its plan has chosen."""
    PLAN: ClassVar[str] = "plan.json"
    EVENTS: ClassVar[str] = "events.jsonl"
    """The metrics of each step."""
    DIVERGED: ClassVar[str] = "diverged.json"
    """Says why a training has given up."""
    TRAINED: ClassVar[str] = "trained.json"
    """Marks that a training has taken its last step and saved its model; see `lmray.train.ending.finished`."""
    REPORT: ClassVar[str] = "report.html"
    COMPARISON: ClassVar[str] = "comparison.html"
    """The report of an evaluation."""
    RESULT: ClassVar[str] = "result.json"
    """What `lmray run --json` prints. It is written last, and so marks the run as finished."""

    path: Path

    @property
    def is_finished(self) -> bool:
        return (self.path / self.RESULT).is_file()

    def write_result(self, fields: Mapping[str, Any]) -> None:
        write_json(self.path / self.RESULT, with_format(fields))

    def read_result(self, *, hint: str) -> dict[str, Any]:
        """Returns the fields of the finished run's result.

        Raises:
            ArtifactError: The file is corrupt, which the error answers with `hint`, or its format is unknown.
        """
        path = self.path / self.RESULT
        return upgrade_record(read_json(path, hint=hint), str(path))
