"""The folder of a run of any kind: the names of the files that several packages read, and whether the run is finished.

A file that only one package reads is named there. `lmray.store.runs.layout` has the patterns of all files.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from lmray.store.storage.files import LARGE_BYTES, read_json, sha256_file, to_json, write_atomic, write_json
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_record

UNLISTED_FOLDERS = (".", "checkpoint-", "rejected-", "trials", "sites", "ray-train", "wandb")
"""Prefixes of the folders that a run's list leaves out. Checkpoints, trials and sites have lists of their own."""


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
    WRITTEN: ClassVar[str] = "written.json"
    """Lists the files as they were when the run finished, so that no later command removes or replaces an edit."""

    path: Path

    @property
    def is_finished(self) -> bool:
        return (self.path / self.RESULT).is_file()

    def write_result(self, fields: Mapping[str, Any]) -> None:
        content = to_json(with_format(fields)).encode()
        if self.is_finished:  # its other files may have been edited by now
            write_atomic(self.path / self.RESULT, content)
            self.relist(self.RESULT)
            return

        # The list comes first. A run that is killed after its result counts as finished, and would never get one.
        files = _describe_files(self.path)
        files.pop(self.WRITTEN, None)
        files[self.RESULT] = {"bytes": len(content), "sha256": hashlib.sha256(content).hexdigest()}
        write_json(self.path / self.WRITTEN, with_format({"files": files}))
        write_atomic(self.path / self.RESULT, content)

    def relist(self, *names: str) -> None:
        """Updates the entries of the files `names`, which lmray has just written again, if the run has a list."""
        with suppress(FileNotFoundError, ValueError, TypeError, KeyError):  # without a list, the files' names decide
            written = json.loads((self.path / self.WRITTEN).read_bytes())
            for name in names:
                if (self.path / name).is_file():
                    written["files"][name] = _describe_file(self.path / name)
            write_json(self.path / self.WRITTEN, written)

    def read_result(self, *, hint: str) -> dict[str, Any]:
        """Returns the fields of the finished run's result.

        Raises:
            ArtifactError: The file is corrupt, which the error answers with `hint`, or its format is unknown.
        """
        path = self.path / self.RESULT
        return upgrade_record(read_json(path, hint=hint), str(path))


def _describe_files(folder: Path) -> dict[str, dict[str, Any]]:
    files = {}
    for parent, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if not name.startswith(UNLISTED_FOLDERS)]
        for path in (Path(parent, name) for name in names):
            with suppress(FileNotFoundError, PermissionError):  # a file that is not listed is never removed
                if path.is_file() and not path.name.startswith(".") and path.name.isprintable():
                    files[path.relative_to(folder).as_posix()] = _describe_file(path)
    return dict(sorted(files.items()))


def _describe_file(path: Path) -> dict[str, Any]:
    """Weights are known by their size and time, since reading them would take minutes."""
    status = path.stat()
    if path.suffix in (".safetensors", ".gguf") or status.st_size > LARGE_BYTES:
        return {"bytes": status.st_size, "time_ns": status.st_mtime_ns}
    return {"bytes": status.st_size, "sha256": sha256_file(path)}
