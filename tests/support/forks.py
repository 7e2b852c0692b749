"""Forks commands, their drivers and Ray workers from a server that has imported torch and transformers.

Such a process starts as usual. During a test with the fixture `forks`, or a file with `module_forks`, it then hands its
arguments, variables, folder and open files to `fork_server.py`, waits for the fork, and exits as the fork does
(`fork_site/sitecustomize.py`).

A fork has torch and this checkout's lmray imported, computes on one thread, and is not in the session of its command.
So tests of imports, of signals to a command and of its process tree need real starts.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

from lmray.common.libraries import DEFAULT_VARIABLES
from tests.homes import make_home

ROOT = Path(__file__).resolve().parents[2]
ADDRESS_VARIABLE = "TESTS_FORK_SERVER"


@cache
def _make_socket_folder() -> tempfile.TemporaryDirectory[str]:
    """A socket needs a shorter path than pytest's folders have."""
    return tempfile.TemporaryDirectory(prefix="lmray-forks-")


def _get_address() -> Path:
    """A link to the server's socket. It exists only while forks are wanted, because a cluster outlives a test."""
    return Path(_make_socket_folder().name, "enabled")


def make_fork_variables() -> dict[str, str]:
    """The environment variables with which a process and its descendants find the server."""
    folders = [str(Path(__file__).with_name("fork_site")), os.environ.get("PYTHONPATH")]
    return {ADDRESS_VARIABLE: str(_get_address()), "PYTHONPATH": os.pathsep.join(filter(None, folders))}


@pytest.fixture(scope="session")
def fork_server(tmp_path_factory) -> Iterator[Path]:
    """The socket of the running server."""
    with start_fork_server(tmp_path_factory.mktemp("fork-server")) as address:
        yield address


@contextmanager
def start_fork_server(home: Path, **extra_variables: str) -> Iterator[Path]:
    """Runs a server within the block, and yields its socket."""
    address = Path(tempfile.mkdtemp(dir=_make_socket_folder().name), "server")
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "LMRAY_", "HF_"))}
    variables |= DEFAULT_VARIABLES
    variables |= {"HOME": make_home(home), "OMP_NUM_THREADS": "1", **extra_variables}

    with socket.create_server(str(address), family=socket.AF_UNIX) as listener:
        server = subprocess.Popen(
            [sys.executable, "-m", "tests.support.fork_server", str(listener.fileno())],
            cwd=ROOT,
            env=variables,
            pass_fds=[listener.fileno()],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
    with server:  # closes the server's stdin, which ends it
        assert b"ready\n" in server.stdout, "the fork server did not start"
        yield address


@contextmanager
def _enable_forks(server: Path) -> Iterator[None]:
    _get_address().symlink_to(server)
    try:
        with pytest.MonkeyPatch.context() as patch:
            for name, value in make_fork_variables().items():
                patch.setenv(name, value)
            yield
    finally:
        _get_address().unlink()


@pytest.fixture
def forks(fork_server) -> Iterator[None]:
    """Use it through `pytest.mark.usefixtures`, so that it precedes a fixture that copies the environment."""
    with _enable_forks(fork_server):
        yield


@pytest.fixture(scope="module")
def module_forks(fork_server) -> Iterator[None]:
    """Like `forks`, for all tests of a file and the fixtures that they share."""
    with _enable_forks(fork_server):
        yield
