"""For tests against the real llama.cpp."""

from __future__ import annotations

import shutil
from pathlib import Path

import psutil
import pytest

from lmray.models.exporting.llama_cpp import SERVER

INSTALLED = Path(__file__).parents[4] / ".venv" / "llama-cpp" / "bin"
"""Where `make llama-cpp` puts the programs."""


def find_llama_cpp() -> str:
    """The folder of llama.cpp's programs. Skips the test without one."""
    server = shutil.which(SERVER, path=INSTALLED) or shutil.which(SERVER)
    if server is None:
        pytest.skip(f"needs `{SERVER}`: `make llama-cpp` installs it")
    return str(Path(server).parent)


def list_servers(parent: psutil.Process | None = None) -> list[psutil.Process]:
    """The servers below `parent`, by default this process."""
    servers = []
    for child in (parent or psutil.Process()).children(recursive=True):
        try:
            servers += [child] if child.name() == SERVER and child.status() != psutil.STATUS_ZOMBIE else []
        except psutil.NoSuchProcess:
            continue
    return servers
