"""A cluster with token authentication and a dashboard, in its own process."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import requests
from ray._raylet import AuthenticationTokenLoader

from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until
from tests.buckets import NO_CLOUD
from tests.homes import make_home
from tests.on_ray.local import BESIDE_OTHER_TESTS, TOKEN

PORTS = ("port", "dashboard-port", "dashboard-agent-listen-port", "dashboard-agent-grpc-port")
PORTS += ("runtime-env-agent-port", "metrics-export-port", "ray-client-server-port")
KUBERAY = {"RAY_USAGE_STATS_KUBERAY_IN_USE": "1", "RAY_CLOUD_INSTANCE_ID": "head-0", "RAY_NODE_TYPE_NAME": "headgroup"}
"""KubeRay gives every pod these variables, on which `ray start` runs the v2 monitor."""


def get_kuberay_variables() -> dict[str, str]:
    """With `TEST_KUBERAY=1`, the tests' heads start as under KubeRay."""
    return KUBERAY if os.environ.get("TEST_KUBERAY") == "1" else {}


@pytest.fixture(scope="module")
def head(tmp_path_factory, bucket_server):
    """A Ray head that requires TOKEN and reaches the tests' buckets: the dashboard's `url`, the GCS `address`."""
    root, state = tmp_path_factory.mktemp("head"), tempfile.mkdtemp(prefix="lmray-")  # sockets need a short path
    numbers: set[int] = set()
    while len(numbers) < len(PORTS):
        numbers.add(free_port())
    ports = dict(zip(PORTS, numbers, strict=True))
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "LMRAY_"))}
    environment |= {"HOME": make_home(root), "PATH": f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"}
    environment |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": TOKEN, "RAY_USAGE_STATS_ENABLED": "0"}
    environment |= {"OMP_NUM_THREADS": "1", "LMRAY_CACHE": str(root / "cache"), "LMRAY_STORE": str(root / "store")}
    environment |= {**NO_CLOUD, **BESIDE_OTHER_TESTS, "AWS_ENDPOINT_URL": bucket_server.url}
    environment |= get_kuberay_variables()
    # On a busy machine, `ray start` would give up after 30 s, though its dashboard has answered already.
    environment |= {"RAY_raylet_start_wait_time_s": "180", "RAY_agent_register_timeout_ms": "180000"}
    command = [str(Path(sys.executable).parent / "ray"), "start", "--head", "--block", "--num-cpus=2"]
    command += [f"--{name}={port}" for name, port in ports.items()]
    command += ["--object-store-memory=104857600", "--temp-dir", state]
    with open(root / "head.log", "wb") as log:
        process = subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True)
    url = f"http://127.0.0.1:{ports['dashboard-port']}"

    def responds() -> bool:
        assert process.poll() is None, (root / "head.log").read_text()
        try:
            return requests.get(f"{url}/api/version", headers={"Authorization": f"Bearer {TOKEN}"}, timeout=5).ok
        except requests.ConnectionError, requests.Timeout:
            return False

    try:
        wait_until(responds, "the head's dashboard")
        yield SimpleNamespace(url=url, address=f"127.0.0.1:{ports['port']}")
    finally:
        os.killpg(process.pid, signal.SIGKILL)  # on SIGTERM it would wait half a minute for its jobs
        process.wait()
        shutil.rmtree(state, ignore_errors=True)


@pytest.fixture
def no_token_of_other_tests():
    """Ray reads the token once per process."""
    AuthenticationTokenLoader.instance().reset_cache()
    yield
    AuthenticationTokenLoader.instance().reset_cache()


@pytest.fixture
def token(monkeypatch, tmp_path_factory):
    """The head's token in a file that outlives the test: a connected Ray may read it at any time, and kills the process
    if it is missing or empty."""
    path = tmp_path_factory.mktemp("token") / "token"
    path.write_text(TOKEN + "\n")
    for name in ("RAY_AUTH_TOKEN", "RAY_ADDRESS", "RAY_API_SERVER_ADDRESS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(path))
    return path
