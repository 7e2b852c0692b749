"""Makes a job's relative paths absolute, so that it can run in another working directory."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import TypeVar

from lmray.config.paths import exists_in, is_relative, list_paths
from lmray.errors import ConfigError
from lmray.job import Job

J = TypeVar("J", bound=Job)
HINT = "the job runs elsewhere: give the absolute path of a place that every node sees, or a source like `pypi:PACKAGE`"


def make_paths_absolute(job: J, *, folder: Path, keep: Collection[str] = ()) -> J:
    """Returns `job` with its relative paths resolved against `folder`, except at the dotted keys in `keep`. Raises
    ConfigError if a relative input path does not exist."""
    changes = {}
    for key, text, annotation in list_paths(job):
        if key in keep:
            continue
        if text.startswith("~"):
            changes[key] = str(Path(text).expanduser())
        elif is_relative(text) and (annotation.is_output or exists_in(folder, text)):
            changes[key] = str((folder / text).absolute())
        elif is_relative(text) and (not annotation.or_name or text.startswith(("./", "../"))):
            found = f"relative path `{text}` does not exist in {folder}"
            raise ConfigError(f"job `{job.name}`: {key}", found, hint=HINT)
    return job.changed(changes) if changes else job
