"""Makes a job fit to run in another working directory: relative paths become absolute, or are refused. Pure."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from lmray.config.paths import is_relative, leads_from, paths
from lmray.errors import ConfigError
from lmray.job import Job

HINT = "the job runs elsewhere: give the absolute path of a place that every node sees, or a source like `pypi:PACKAGE`"


def portable(job: Job, *, folder: Path) -> Any:
    """`job` with every relative path made absolute against `folder`. Raises ConfigError for one that leads nowhere."""
    moved = {}
    for key, text, mark in paths(job):
        if text.startswith("~"):
            moved[key] = str(Path(text).expanduser())
        elif is_relative(text) and (mark.is_made or leads_from(folder, text)):
            moved[key] = str((folder / text).absolute())
        elif is_relative(text) and (not mark.or_name or text.startswith(("./", "../"))):
            found = f"relative path `{text}` leads to nothing in {folder}"
            raise ConfigError(f"job `{job.name}`: {key}", found, hint=HINT)
    return job.changed(moved) if moved else job
