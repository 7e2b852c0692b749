"""The git commit of whoever starts a job. It travels with a submission, as the submitter's name does."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from lmray.store.storage.target import is_in_job

COMMIT_VARIABLE = "LMRAY_GIT_COMMIT"
DIRTY_SUFFIX = "-dirty"
GIT_TIMEOUT_S = 10
_COMMIT_LINE = "# branch.oid "


def find_git_commit() -> str | None:
    """`$LMRAY_GIT_COMMIT`, else the commit of the working directory, with `-dirty` if a tracked file differs from it.

    Returns None outside a repository, and on a cluster, whose folders say nothing about the submitter's code.
    """
    if commit := os.environ.get(COMMIT_VARIABLE):
        return commit
    if is_in_job(os.environ):
        return None

    command = ["git", "--no-optional-locks", "status", "--porcelain=v2", "--branch", "--untracked-files=no"]
    try:
        here = Path.cwd()
        if not any((folder / ".git").exists() for folder in (here, *here.parents)):
            return None
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=True, timeout=GIT_TIMEOUT_S)
    except (OSError, subprocess.SubprocessError):  # git is not installed, or refuses another user's repository
        return None

    lines = done.stdout.decode(errors="replace").splitlines()
    commit = next((line.removeprefix(_COMMIT_LINE) for line in lines if line.startswith(_COMMIT_LINE)), "")
    if not commit.isalnum():  # a new repository has `(initial)`
        return None
    is_dirty = any(not line.startswith("#") for line in lines)
    return commit + DIRTY_SUFFIX if is_dirty else commit
