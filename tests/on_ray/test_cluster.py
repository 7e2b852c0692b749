"""Connecting to Ray, and unwrapping its errors."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import ray

from lmray.errors import CapacityError, ConfigError, DataError, RemoteError
from lmray.job import Resources
from lmray.launcher.failures import describe_failure, find_lmray_error, unwrap_errors
from lmray.on_ray import cluster
from lmray.on_ray.cluster import ClusterResources, RayNode, check_resources, connect_ray, read_cluster_resources
from lmray.on_ray.connection.environment import read_user_token
from tests.homes import BOOTSTRAP, make_home
from tests.on_ray.local import BESIDE_OTHER_TESTS


def test_existing_connection_is_reused(ray_cluster):
    with connect_ray() as offered:
        assert offered == read_cluster_resources() and (offered.cpus, offered.gpus) == (4, 0)
    assert ray.is_initialized()


def test_worker_cannot_span_nodes():
    offered = ClusterResources((RayNode("a", 3, 0, 1e9), RayNode("b", 8, 2, 1e9)))
    assert offered.count_workers(cpus=2, gpus=0) == 5
    assert offered.count_workers(cpus=2, gpus=1) == 2
    assert offered.count_workers(cpus=9, gpus=0) == 0


@pytest.mark.parametrize(
    ("asked", "found"),
    [
        ({"gpus_per_worker": 1}, "no GPU is available"),
        ({"workers": 5}, "capacity for 4"),
        ({"cpus_per_worker": 5}, "capacity for 0"),
        ({"workers": 3, "cpus_per_worker": 2}, "lower `resources.workers` to 2"),
    ],
)
def test_oversized_request_is_refused(ray_cluster, asked, found):
    with pytest.raises(CapacityError, match=found):
        check_resources(Resources(**asked))


def test_fitting_request_is_accepted(ray_cluster):
    check_resources(Resources(workers=2, cpus_per_worker=2))


@pytest.mark.parametrize(
    ("address", "error", "found"),
    [
        ("127.0.0.1:{port}", RemoteError, "no cluster responds"),
        ("auto", RemoteError, "ray start --head"),
        ("http://127.0.0.1:8265", ConfigError, "lmray submit CONFIG --address"),
        ("ray://127.0.0.1:10001", ConfigError, "HOST:6379, auto, local"),
        ("somewhere", ConfigError, "not a valid address"),
    ],
)
def test_unusable_address_raises(monkeypatch, tmp_path, closed_port, address, error, found):
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setenv("RAY_ADDRESS", address.format(port=closed_port))
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    if address == "auto":
        monkeypatch.setattr(ray, "init", _no_cluster)
    with pytest.raises(error, match=found), connect_ray():
        pass


def _no_cluster(**options):
    raise ConnectionError("Could not find any running Ray instance.")


def test_refused_token_hints_at_the_variables(monkeypatch):
    def refuse(**options):
        raise ray.exceptions.AuthenticationError("no")

    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "init", refuse)
    monkeypatch.setenv("RAY_ADDRESS", "auto")
    with pytest.raises(RemoteError, match="RAY_AUTH_TOKEN_PATH"), connect_ray():
        pass


LOCAL = """
import os, ray, signal, subprocess, sys, threading
from pathlib import Path
from lmray.on_ray.cluster import connect_ray
from lmray.launcher.signals import treat_sigterm_as_interrupt
@ray.remote
def token(): return os.environ.get("RAY_AUTH_MODE", "token"), len(os.environ["RAY_AUTH_TOKEN"])
named = str(Path(ray.__file__).parent / "mine.py")
mine = subprocess.Popen([sys.executable, "-c", "input()", named], stdin=subprocess.PIPE)
with treat_sigterm_as_interrupt(), connect_ray(num_cpus=3) as offered:
    assert offered.cpus == 3
    print(*ray.get(token.remote()), os.environ["RAY_TRAIN_ENABLE_PREEMPTION_WATCHER"])
    try:
        os.kill(os.getpid(), signal.SIGTERM)
        threading.Event().wait()
    except KeyboardInterrupt:
        print("interrupted")
assert not ray.is_initialized()
assert mine.poll() is None, "a child that Ray did not start"
mine.kill()
assert "RAY_AUTH_TOKEN" not in os.environ and "RAY_AUTH_MODE" not in os.environ
assert "RAY_TRAIN_ENABLE_PREEMPTION_WATCHER" not in os.environ
"""


@pytest.mark.slow  # the next test starts a local Ray too
def test_local_ray_has_a_token_and_leaves_nothing_behind(tmp_path):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    environment |= {"HOME": make_home(tmp_path)}
    done = subprocess.run(
        [sys.executable, "-c", LOCAL], env=environment, capture_output=True, text=True, check=False, cwd=tmp_path
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == ["token", "64", "0", "interrupted"]
    assert [one.name for one in tmp_path.iterdir()] == [BOOTSTRAP]


PROXIED = """
import os, psutil, ray
from requests.utils import get_environ_proxies
from lmray.on_ray.cluster import connect_ray

assert get_environ_proxies("http://169.254.169.254/")["http"] == os.environ["HTTP_PROXY"], "nothing is to get out"
with connect_ray(num_cpus=1):
    assert ray.get(ray.remote(lambda: os.environ["HOME"]).remote()) == os.environ["HOME"]
    print(sum(word.endswith("dashboard.py") for one in psutil.Process().children() for word in one.cmdline()))
"""


def test_local_ray_makes_no_requests_and_writes_nothing_into_the_home(tmp_path):
    """Every HTTP request ends at this test's proxy. The dashboard is the process that would query the clouds."""
    requested = []

    class Proxy(BaseHTTPRequestHandler):
        def do_GET(self):
            requested.append(self.path)
            self.send_error(502)

        do_POST = do_CONNECT = do_GET

    with HTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
        environment = {name: value for name, value in inherited.items() if not name.lower().endswith("_proxy")}
        environment |= dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY"), f"http://127.0.0.1:{proxy.server_port}")
        environment |= {"HOME": make_home(tmp_path), **BESIDE_OTHER_TESTS}
        command = [sys.executable, "-c", PROXIED]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, cwd=tmp_path)
        proxy.shutdown()
    assert done.returncode == 0, done.stderr
    assert requested == [] and [path.name for path in tmp_path.iterdir()] == [BOOTSTRAP]
    assert done.stdout.strip() == "0", "no process is left that could ask later"


@pytest.mark.parametrize("failures", [0, 1, 2])
def test_local_ray_retries_a_startup_timeout_once(monkeypatch, failures):
    attempts, ended = [], []

    def start(**options):
        attempts.append(options["address"])
        if len(attempts) <= failures:
            raise Exception("The current node timed out during startup. This could happen because ...")

    monkeypatch.setattr(ray, "init", start)
    monkeypatch.setattr(ray, "shutdown", lambda: ended.append("connection"))
    monkeypatch.setattr(cluster, "_end_ray_processes", lambda others: ended.append("processes"))
    if failures == 2:
        with pytest.raises(RemoteError, match="did not start within 30 s, twice\n  hint: is the machine busy"):
            cluster._start_local(None, None)
    else:
        cluster._start_local(None, None)
    assert len(attempts) == min(failures + 1, 2) and ended == ["connection", "processes"] * failures


def test_other_startup_errors_pass_through(monkeypatch):
    def start(**options):
        raise ValueError("num_cpus is negative")

    monkeypatch.setattr(ray, "init", start)
    with pytest.raises(ValueError, match="negative"):
        cluster._start_local(-1, None)


def test_user_token_is_found_where_ray_looks(monkeypatch, tmp_path):
    for name in ("RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    assert read_user_token() is None
    (tmp_path / ".ray").mkdir()
    (tmp_path / ".ray/auth_token").write_text("one\n")
    assert read_user_token() == "one"
    (tmp_path / "named").write_text("two")
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(tmp_path / "named"))
    assert read_user_token() == "two"
    monkeypatch.setenv("RAY_AUTH_TOKEN", "three")
    assert read_user_token() == "three"


def test_configured_token_file_must_exist(monkeypatch, tmp_path):
    with monkeypatch.context() as patch, pytest.raises(ConfigError, match="gone"):
        # Patched for Python only: a connected Ray would kill the process.
        patch.setattr(os, "environ", {"RAY_AUTH_TOKEN_PATH": str(tmp_path / "gone")})
        read_user_token()


def test_worker_error_is_unwrapped(ray_cluster):
    @ray.remote
    def fails():
        raise DataError("rows.jsonl:3", "bad row", hint="mend it")

    with pytest.raises(DataError) as caught, unwrap_errors():
        ray.get(fails.remote())
    assert type(caught.value) is DataError and str(caught.value) == "rows.jsonl:3: bad row\n  hint: mend it"


def test_error_is_found_in_nested_wrappers():
    inner = DataError("rows.jsonl:3", "bad row")

    group, controller = RuntimeError("workers"), RuntimeError("controller")
    group.worker_failures = {0: RuntimeError("other"), 1: inner}
    controller.controller_failure = group
    assert find_lmray_error(controller) is inner
    assert find_lmray_error(RuntimeError("plain")) is None
    assert describe_failure(controller) == "rows.jsonl:3: bad row"
    assert describe_failure(RuntimeError("Traceback\n\nlast line\n")) == "last line"
    assert describe_failure(RuntimeError()) == "RuntimeError" and describe_failure(None) == "unknown"


def test_foreign_error_passes_through():
    with pytest.raises(ZeroDivisionError), unwrap_errors():
        raise ZeroDivisionError
