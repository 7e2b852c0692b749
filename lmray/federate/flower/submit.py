"""`lmray run` for a federation on a Flower server: submits it as an app, streams its log, and resubmits it after the
server restarts."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import lmray
from lmray.config import dump
from lmray.context import Result
from lmray.errors import LmrayError, RemoteError
from lmray.federate.flower.library import import_flower
from lmray.federate.jobs import check_federation
from lmray.federate.program import read_finished_result
from lmray.job import FederateJob, Superlink
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.store import open_store

APP_TEMPLATE = """[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"

[project]
name = "lmray-federation"
version = "{version}"
description = "Contains no code: the server and the sites run their installed lmray."
license = "Apache-2.0"
dependencies = []

[tool.flwr.app]
publisher = "lmray"

[tool.flwr.app.components]
serverapp = "lmray.federate.flower.server:app"
clientapp = "lmray.federate.flower.client:app"

[tool.flwr.app.config]
job = {job}
"""
SUPERLINK_NAME = "lmray"
MAX_SUBMISSIONS = 5
MAX_OUTAGE_S = 300.0
"""Maximum wait for an unreachable server."""
PROBE_S = 2.0
"""Interval between probes of the server."""


def submit(job: FederateJob, *, progress: bool = True) -> Result:
    """Runs `job` on its Flower server, which saves the run in the job's store. Raises ConfigError without `flwr`,
    RemoteError if the server is unreachable, and LmrayError if the federation ends without a result."""
    import_flower("app")
    storage = open_run_storage(job)
    storage.pull()
    check_federation(job, storage.folder)
    resolved = job.model_copy(update={"storage": open_store(job.storage).location})
    assert job.superlink is not None
    for _ in range(MAX_SUBMISSIONS):
        if (done := read_finished_result(job, storage.folder)) is not None:
            return done
        _wait_for_server(job.superlink)
        with tempfile.TemporaryDirectory(prefix="lmray-flower-") as folder:
            code = _run_app(resolved, job.superlink, Path(folder), progress=progress)
        storage.refresh()
        if (done := read_finished_result(job, storage.folder)) is not None:
            return replace(done, status="succeeded")
        if code == 0 and _is_reachable(job.superlink):  # it was not cut off by the server
            break
    hint = f"see the Flower server's log, and {storage.folder}/rounds for the finished rounds"
    raise LmrayError(f"federation `{job.name}`", "ended without a result", hint=hint)


def _run_app(job: FederateJob, link: Superlink, folder: Path, *, progress: bool) -> int:
    """Runs `flwr run` until the federation ends, and returns its exit code."""
    app = folder / "app"
    app.mkdir()
    text = json.dumps(json.dumps(dump(job), ensure_ascii=False), ensure_ascii=False)
    (app / "pyproject.toml").write_text(APP_TEMPLATE.format(version=lmray.__version__, job=text), encoding="utf-8")
    settings = {"address": link.address, "insecure": link.is_local}
    if link.root_certificates:
        settings["root-certificates"] = str(Path(link.root_certificates).expanduser().absolute())
    lines = [f"[superlink.{SUPERLINK_NAME}]", *(f"{name} = {json.dumps(value)}" for name, value in settings.items())]
    (folder / "config.toml").write_text("\n".join(lines) + "\n", encoding="utf-8")
    environment = {**os.environ, "FLWR_HOME": str(folder), "FLWR_TELEMETRY_ENABLED": "0"}
    command = [str(Path(sys.executable).with_name("flwr")), "run", str(app), SUPERLINK_NAME, "--stream"]
    output = None if progress else subprocess.DEVNULL
    return subprocess.run(command, env=environment, stdout=sys.stderr if progress else output, stderr=output).returncode


def _wait_for_server(link: Superlink) -> None:
    deadline = time.monotonic() + MAX_OUTAGE_S
    while not _is_reachable(link):
        if time.monotonic() > deadline:
            raise RemoteError(f"superlink `{link.address}`", "is unreachable", hint="start `flower-superlink`")
        time.sleep(PROBE_S)


def _is_reachable(link: Superlink) -> bool:
    host, _, port = link.address.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=PROBE_S).close()
    except OSError:
        return False
    return True
