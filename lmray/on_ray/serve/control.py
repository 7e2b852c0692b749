"""The cluster's side of `lmray endpoints update` and `stop`: the hidden command `lmray endpoints control ACTION NAME`.

It passes a command to the endpoint's driver and raises its error, or stops an endpoint that has no driver itself.
"""

from __future__ import annotations

import time
from importlib import import_module
from pathlib import Path
from typing import Any

from lmray.errors import RemoteError
from lmray.launcher.job_files import JOB_FILE
from lmray.launcher.resumption import give_up_endpoint
from lmray.on_ray.cluster import connect_ray
from lmray.on_ray.serve.claims import Claim
from lmray.on_ray.serve.mailbox import DriverCommand, raise_outcome
from lmray.on_ray.serve.records import EndpointRecord
from lmray.store.audit.log import record as record_action
from lmray.store.storage.store import open_store

POLL_S = 0.25
DRIVER_TIMEOUT_S = 180.0
"""Time for a driver to start, or to restart, and take a command."""


def main(action: Any, name: str) -> None:
    with connect_ray():
        text = Path(JOB_FILE).read_text(encoding="utf-8") if action == "update" else ""
        command = DriverCommand(name, action, text)
        try:
            if action == "stop":
                stop(command)
            else:
                call(command)
        finally:
            command.withdraw()


def call(command: DriverCommand) -> None:
    """Blocks until the driver has carried `command` out. Raises its error, or RemoteError if it dies meanwhile."""
    claim = Claim.of_endpoint(command.endpoint)
    command.send()
    deadline = time.monotonic() + DRIVER_TIMEOUT_S
    while command.is_pending():
        _pause(command, deadline)
    driver = claim.find_holder()
    while True:
        is_alive = driver is not None and claim.find_holder() == driver  # before the reply, which may be its last act
        if (outcome := command.pop_reply()) is not None:
            return raise_outcome(outcome)
        if not is_alive:
            hint = f"`lmray endpoints status {command.endpoint}` shows what runs; then try again"
            raise RemoteError(f"endpoint `{command.endpoint}`", "its driver ended before it had finished", hint=hint)
        time.sleep(POLL_S)


def stop(command: DriverCommand) -> None:
    """Blocks until the endpoint is gone. Each driver that it has meanwhile gets `command`."""
    claim = Claim.of_endpoint(command.endpoint)
    told = None
    deadline = time.monotonic() + DRIVER_TIMEOUT_S
    while not claim.acquire():
        if (driver := claim.find_holder()) != told:
            command.send()
            told = driver
            deadline = time.monotonic() + DRIVER_TIMEOUT_S
        _pause(command, deadline)
    record = EndpointRecord.read(command.endpoint)
    if record.applications:
        import_module("lmray.on_ray.serve.applications").remove_endpoint(record)
        store = open_store(record.store, retry=None)
        record_action(store, "endpoint.stop", record.name, actor=command.actor)
        give_up_endpoint(store, record.name)  # its lost driver would be resumed, and start it again
    import_module("lmray.on_ray.serve.instance").leave_ray_serve(claim)


def _pause(command: DriverCommand, deadline: float) -> None:
    if time.monotonic() > deadline and command.is_pending():
        found = f"no driver has taken the command within {DRIVER_TIMEOUT_S:.0f} s"
        hint = "`lmray jobs list` shows its job; an endpoint that a Python program serves is changed by that program"
        raise RemoteError(f"endpoint `{command.endpoint}`", found, hint=hint)
    time.sleep(POLL_S)
