"""Starts an endpoint as a user does, with `lmray run`, and inspects its processes once it is ready."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import httpx
import psutil

from lmray.job import load

TIMEOUT_S = 600.0
POLL_S = 0.1
LMRAY_RUN = ("-m", "lmray", "run")


@dataclass(frozen=True)
class ProcessUsage:
    """What one process of an endpoint had used when the endpoint was ready."""

    name: str
    started_s: float
    """Since the command."""
    cpu_s: float
    """Includes its children that have exited."""
    resident_bytes: int
    has_torch: bool


@dataclass(frozen=True)
class Startup:
    url: str
    seconds: float
    """From the command to the first 200 of `/ready`."""
    processes: tuple[ProcessUsage, ...]


@contextmanager
def run_endpoint(job_file: Path, checkout: Path, *, program: Sequence[str] = LMRAY_RUN) -> Iterator[Startup]:
    """Serves `job_file` on a local Ray within the block, with the package in the folder `checkout`. `program`: the
    interpreter's arguments before the job file."""
    url = f"http://127.0.0.1:{load(job_file).http.port}"  # type: ignore[union-attr]
    log = job_file.with_suffix(".log")
    variables = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}
    command = [sys.executable, *program, str(job_file)]
    began = time.monotonic()
    with log.open("wb") as output, httpx.Client(base_url=url) as client:
        variables["PYTHONPATH"] = str(checkout)
        process = subprocess.Popen(command, cwd=checkout, env=variables, stdout=output, stderr=output)
        try:
            while not _is_ready(client):
                assert process.poll() is None and time.monotonic() < began + TIMEOUT_S, log.read_text()
                time.sleep(POLL_S)
            yield Startup(url, time.monotonic() - began, tuple(_inspect(psutil.Process(process.pid))))
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait(TIMEOUT_S)


def _is_ready(client: httpx.Client) -> bool:
    with suppress(httpx.HTTPError):
        return client.get("/ready").status_code == 200
    return False


def _inspect(driver: psutil.Process) -> Iterator[ProcessUsage]:
    for process in (driver, *driver.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            words = process.cmdline() or [""]
            script = next((word for word in words[:4] if word.endswith(".py")), words[0])
            name = "driver" if process == driver else "/".join(Path(script).parts[-2:]).removeprefix("ray::")
            has_torch = any("libtorch" in region.path for region in process.memory_maps())
            started_s = process.create_time() - driver.create_time()
            cpu_s = sum(process.cpu_times()[:4])
            yield ProcessUsage(name, started_s, cpu_s, process.memory_info().rss, has_torch)
