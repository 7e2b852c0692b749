"""Ray's copy of a submission's working directory, which vanishes with the cluster."""

from __future__ import annotations

from pathlib import Path

UPLOADS_FOLDER = "working_dir_files"
"""The folder of a node in which Ray unpacks each uploaded working directory."""


def find_uploaded_root(path: Path) -> Path | None:
    """The uploaded working directory that is or holds `path`; None if it lies in none."""
    path = path.resolve()
    for folder in (path, *path.parents):
        if folder.parent.name == UPLOADS_FOLDER:
            return folder
    return None
