"""Keeps a submitted job on the cluster that runs it, if its machine has more than one Ray.

Ray guesses a submission's RAY_ADDRESS: it takes the cluster of the latest `ray start`, or else any Ray of the machine.
The raylet above the job's entrypoint knows the right address. This module reads Linux's `/proc`, and imports no Ray.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

PROC = Path("/proc")
JOB_VARIABLE = "RAY_JOB_CONFIG_JSON_ENV_VAR"
ADDRESS_VARIABLE = "RAY_ADDRESS"
DASHBOARD_VARIABLE = "RAY_API_SERVER_ADDRESS"
GCS_OPTION = "--gcs-address="


def pin_own_cluster() -> None:
    """Inside a submission, makes Ray's variables name the submission's own cluster.

    An address that the job's program has set stays. So does everything if no raylet is visible, as in a container.
    """
    if JOB_VARIABLE not in os.environ:
        return
    found = _find_raylet()
    if found is None:
        return
    raylet, own_address, entrypoint_variables = found

    # A job inherits this variable from the shell of `ray start`, and the variable takes precedence over RAY_ADDRESS.
    if os.environ.get(DASHBOARD_VARIABLE) == _read_variables(raylet).get(DASHBOARD_VARIABLE):
        os.environ.pop(DASHBOARD_VARIABLE, None)

    address = os.environ.get(ADDRESS_VARIABLE)
    if not address or address == own_address or address != entrypoint_variables.get(ADDRESS_VARIABLE):
        return
    if _may_be_guessed(address, own_address):
        os.environ[ADDRESS_VARIABLE] = own_address


def _find_raylet() -> tuple[int, str, dict[str, str]] | None:
    """The id and the GCS address of the raylet above this process, and the variables with which the job started."""
    entrypoint_variables = {}
    pid = os.getpid()
    while pid:
        if (address := _read_gcs_address(pid)) is not None:
            return pid, address, entrypoint_variables
        variables = _read_variables(pid)
        if JOB_VARIABLE in variables:  # the outermost such process is the entrypoint
            entrypoint_variables = variables
        pid = _read_parent(pid)
    return None


def _may_be_guessed(address: str, own_address: str) -> bool:
    """Whether Ray can have chosen `address`. An entrypoint such as `RAY_ADDRESS=local lmray run` sets its own."""
    if address.rpartition(":")[0] == own_address.rpartition(":")[0]:  # Ray remembers a head that was killed
        return True
    return any(_read_gcs_address(int(path.name)) == address for path in PROC.glob("[0-9]*"))


def _read_gcs_address(pid: int) -> str | None:
    """None unless the process is a raylet."""
    program, *options = _read(pid, "cmdline").split("\0")
    if os.path.basename(program) != "raylet":
        return None
    return next((option.removeprefix(GCS_OPTION) for option in options if option.startswith(GCS_OPTION)), None)


def _read_variables(pid: int) -> dict[str, str]:
    """The environment with which the process started."""
    entries = (entry.partition("=") for entry in _read(pid, "environ").split("\0"))
    return {name: value for name, _, value in entries}


def _read_parent(pid: int) -> int:
    """0 if the process has no parent that is visible."""
    fields = _read(pid, "stat").rpartition(")")[2].split()  # the process's name, in parentheses, may hold spaces
    return int(fields[1]) if fields else 0


def _read(pid: int, name: str) -> str:
    """Empty if the process has ended or is another user's, and on a system without `/proc`."""
    with suppress(OSError):
        return os.fsdecode((PROC / str(pid) / name).read_bytes())
    return ""
