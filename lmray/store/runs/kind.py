"""The kind of job that made a run. Jobs of all kinds share the names below `runs/`."""

from __future__ import annotations

import yaml

from lmray.errors import RunConflictError
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.storage.store import NamedJob, open_store


def check_same_kind(job: NamedJob, kind: str) -> None:
    """Raises ConfigError if `job`, which is of `kind`, would overwrite the run of another kind of job."""
    stored_kind = _read_kind(job)
    if stored_kind in (None, kind):
        return

    hint = RESTART_HINT
    if kind == "evaluate":
        hint = f"give `lmray evaluate` another `--name`. With a job file, {RESTART_HINT}"
    raise RunConflictError(f"run `{job.name}`", f"already exists with `kind: {stored_kind}`, not `{kind}`", hint=hint)


def _read_kind(job: NamedJob) -> str | None:
    """The kind in the stored job file of the run of `job`. None if there is no such file, or if it names no kind."""
    try:
        content = open_store(job.storage).get(f"runs/{job.name}/{RunFolder.JOB}")
    except NotADirectoryError:  # the store is no folder, which the job reports when it checks that it can write
        return None
    if content is None:
        return None

    try:
        return yaml.safe_load(content)["kind"]
    except (yaml.YAMLError, TypeError, KeyError):  # a resume writes a corrupt job file again, or reports it
        return None
