"""The real programs that these tests run, which `make test-cluster` installs from conda-forge."""

import os
import shutil
from pathlib import Path

import pytest

INSTALLED = Path(__file__).parents[2] / ".venv" / "cluster" / "bin"


def require_program(name: str) -> str:
    """The program's path; skips the test without it."""
    found = shutil.which(name, path=os.pathsep.join([str(INSTALLED), os.environ.get("PATH", "")]))
    if found is None:
        pytest.skip(f"needs `{name}`, which `make test-cluster` installs")
    return found
