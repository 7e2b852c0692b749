"""The check before runs are removed."""

from __future__ import annotations

from collections.abc import Collection

from lmray.errors import ArtifactError
from lmray.removal.reader import StoreReader, explain_read_errors
from lmray.removal.references import References, refuse_if_referenced
from lmray.runs.listing import LOCKS, RUNS_FOLDER

RUN_FILES = (*LOCKS, "job.yaml", "plan.json", "result.json", "events.jsonl", "checkpoint-0", "trials", "steps")
"""A run has an entry that begins with one of these. Other tools write folders below `runs/` too."""


def check_runs_unneeded(reader: StoreReader, names: Collection[str], *, ignored: Collection[str] = ()) -> None:
    """Raises ArtifactError if a file of the runs `names` is needed by anything but these and the `ignored` runs, or
    if one of them is a folder that lmray did not write."""
    references = References(reader, ignored={*names, *ignored})
    for name in names:
        folder = f"{RUNS_FOLDER}/{name}"
        with explain_read_errors(reader.store):
            files = reader.store.list(folder)
            entries = reader.store.scan(folder)
        if files and not any(entry.startswith(RUN_FILES) for entry in (*entries.stamps, *entries.folders)):
            where = f"{reader.store.location}/{folder}"
            raise ArtifactError(where, "is not a run of lmray", hint="if you no longer need it, delete it yourself")
        refuse_if_referenced(f"run `{name}`", references.list_for_folder(folder, files))
