"""Ray nodes as processes of the test's own, and commands that run against them."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import yaml

from lmray.config import dump
from lmray.testing.listening import free_port
from tests.buckets import NO_CLOUD
from tests.homes import make_home
from tests.on_ray.heads import PORTS, get_kuberay_variables
from tests.on_ray.local import BESIDE_OTHER_TESTS, OBJECT_STORE_BYTES, TOKEN

BIN = Path(sys.executable).parent


def make_environment(root: Path) -> dict[str, str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "LMRAY_"))}
    environment |= {"HOME": make_home(root / "home"), "PATH": f"{BIN}{os.pathsep}{environment['PATH']}"}
    environment |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": TOKEN, "RAY_USAGE_STATS_ENABLED": "0"}
    environment |= {"OMP_NUM_THREADS": "1", "LMRAY_CACHE": str(root / "cache"), "LMRAY_STORE": str(root / "store")}
    return environment | NO_CLOUD | BESIDE_OTHER_TESTS | get_kuberay_variables()


def choose_ports() -> dict[str, int]:
    numbers: set[int] = set()
    while len(numbers) < len(PORTS):
        numbers.add(free_port())
    return dict(zip(PORTS, numbers, strict=True))


@contextmanager
def start_node(options: list[str], environment: dict[str, str], log: Path, prefix=()) -> Iterator[psutil.Process]:
    """`ray start` until the block ends, and with it every process that it has started."""
    state = tempfile.mkdtemp(prefix="lmray-")  # sockets need a short path
    command = [*prefix, str(BIN / "ray"), "start", "--block", f"--object-store-memory={OBJECT_STORE_BYTES}", *options]
    command += ["--temp-dir", state] if "--head" in options else []
    with log.open("wb") as output:
        process = psutil.Popen(command, env=environment, stdout=output, stderr=output, start_new_session=True)
    try:
        yield process
    finally:
        children = []
        with suppress(psutil.NoSuchProcess):  # a node that has failed to start, whose error this would hide
            children = process.children(recursive=True)
        for one in [*children, process]:
            with suppress(psutil.NoSuchProcess):
                one.kill()
        process.wait()
        shutil.rmtree(state, ignore_errors=True)


def write_job(job, folder: Path) -> str:
    path = folder / f"{job.name}.yaml"
    path.write_text(yaml.safe_dump(dump(job)), encoding="utf-8")
    return str(path)


@contextmanager
def start_command(words: list[str], environment: dict[str, str], log: Path) -> Iterator[subprocess.Popen]:
    with log.open("wb") as output:
        process = subprocess.Popen(words, env=environment, stdout=output, stderr=output)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
