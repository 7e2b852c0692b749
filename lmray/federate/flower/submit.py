"""`lmray run` of a federation behind a Flower server: submits it as an app, follows it, and submits it again where the
server went and came back."""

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
from lmray.federate.flower.library import flower
from lmray.federate.jobs import check_federation
from lmray.federate.program import finished
from lmray.job import FederateJob, Superlink
from lmray.runs.storage import run_home
from lmray.storage.store import open_store

APP = """[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"

[project]
name = "lmray-federation"
version = "{version}"
description = "Brings no code: server and sites run the lmray that they have."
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
LINK = "lmray"
ATTEMPTS, BACK_S, PROBE_S = 5, 300.0, 2.0
"""How often a run is submitted; for how long a server may be away."""


def submit(job: FederateJob, *, progress: bool = True) -> Result:
    """Runs `job` on the Flower server that it names, which keeps the run in the job's store. Raises ConfigError without
    the package `flwr`, RemoteError where no server answers, and LmrayError where the federation ended without a
    result."""
    flower("app")
    home = run_home(job)
    home.bring()
    check_federation(job, home.folder)
    placed = job.model_copy(update={"storage": open_store(job.storage).place})
    assert job.superlink is not None
    for _ in range(ATTEMPTS):
        if (done := finished(job, home.folder)) is not None:
            return done
        _await(job.superlink)
        with tempfile.TemporaryDirectory(prefix="lmray-flower-") as folder:
            code = _run(placed, job.superlink, Path(folder), progress=progress)
        home.look()
        if (done := finished(job, home.folder)) is not None:
            return replace(done, status="succeeded")
        if code == 0 and _answers(job.superlink):  # it ended by itself
            break
    hint = f"the log of the Flower server says more, and {home.folder}/rounds how far it came"
    raise LmrayError(f"federation `{job.name}`", "ended without a result", hint=hint)


def _run(job: FederateJob, link: Superlink, folder: Path, *, progress: bool) -> int:
    """The exit code of Flower's own command, which follows the run to its end."""
    app = folder / "app"
    app.mkdir()
    text = json.dumps(json.dumps(dump(job), ensure_ascii=False), ensure_ascii=False)
    (app / "pyproject.toml").write_text(APP.format(version=lmray.__version__, job=text), encoding="utf-8")
    facts = {"address": link.address, "insecure": link.is_here}
    if link.root_certificates:
        facts["root-certificates"] = str(Path(link.root_certificates).expanduser().absolute())
    lines = [f"[superlink.{LINK}]", *(f"{name} = {json.dumps(value)}" for name, value in facts.items())]
    (folder / "config.toml").write_text("\n".join(lines) + "\n", encoding="utf-8")
    environment = {**os.environ, "FLWR_HOME": str(folder), "FLWR_TELEMETRY_ENABLED": "0"}
    command = [str(Path(sys.executable).with_name("flwr")), "run", str(app), LINK, "--stream"]
    output = None if progress else subprocess.DEVNULL
    return subprocess.run(command, env=environment, stdout=sys.stderr if progress else output, stderr=output).returncode


def _await(link: Superlink) -> None:
    """Returns once a server answers."""
    until = time.monotonic() + BACK_S
    while not _answers(link):
        if time.monotonic() > until:
            raise RemoteError(f"superlink `{link.address}`", "does not answer", hint="`flower-superlink` starts one")
        time.sleep(PROBE_S)


def _answers(link: Superlink) -> bool:
    host, _, port = link.address.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=PROBE_S).close()
    except OSError:
        return False
    return True
