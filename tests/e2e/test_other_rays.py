"""Jobs on a real Ray that differs from the pinned one. `make test-oldest` runs the first three tests on the oldest Ray
that can train; the others edit a copy of the installed one."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import httpx
import psutil
import pytest
import ray
import yaml

from lmray.sweep.record import read_trials
from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until
from tests.e2e.conftest import last_step, one_json
from tests.e2e.test_workflow import responds

pytestmark = pytest.mark.slow
JOIN_LOCAL_RAY = """
import os, subprocess, sys
from lmray.on_ray.cluster import connect_ray, make_join_variables

with connect_ray(num_cpus=1):
    variables = make_join_variables()
    del variables["RAY_AUTH_MODE"]
    code = "from lmray.on_ray.cluster import connect_ray\\nwith connect_ray(runtime_env={}): pass"
    for token in (variables["RAY_AUTH_TOKEN"], "mistyped"):
        print(subprocess.call([sys.executable, "-c", code], env=os.environ | variables | {"RAY_AUTH_TOKEN": token}))
"""


@pytest.fixture(autouse=True)
def _stay_on_loopback(shell):
    shell.env["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"


@pytest.fixture
def edit_ray(shell, tmp_path):
    """`edit_ray(package, old, new)` replaces a text in a package of the Ray that the shell's commands import."""
    copy = shutil.copytree(Path(ray.__file__).parent, tmp_path / "site" / "ray")
    shell.env["PYTHONPATH"] = str(copy.parent)

    def edit(package: str, old: str, new: str) -> None:
        for path in (copy / package).rglob("*.py"):
            text = path.read_text(encoding="utf-8")
            if old in text:
                path.write_text(text.replace(old, new), encoding="utf-8")

    return edit


def train_on_two_workers(shell) -> str:
    """Returns the command's messages."""
    done = shell.lmray("run", "train.yaml", "resources.workers=2", "sharding=ddp", "train.max_steps=3", "--json")
    assert done.returncode == 0, done.stderr
    result = one_json(done.stdout)
    assert result["status"] == "succeeded" and last_step(Path(result["run"])) == 3
    return done.stderr


def test_two_workers_train(shell, train_file):
    assert "warning: Ray" not in train_on_two_workers(shell)


def test_a_sweep_finishes_its_trials(shell, train_file):
    job = yaml.safe_load(train_file.read_text(encoding="utf-8"))
    sweep = {"kind": "sweep", "name": "search", "job": job, "objectives": {"eval.loss": "min"}}
    sweep["space"] = {"train.learning_rate": {"uniform": [0.001, 0.01]}}
    sweep["search"] = {"name": "random", "num_trials": 2}
    (shell.folder / "sweep.yaml").write_text(yaml.safe_dump(sweep), encoding="utf-8")

    done = shell.lmray("run", "sweep.yaml", "--json")
    assert done.returncode == 0, done.stderr
    assert [trial.state for trial in read_trials(Path(one_json(done.stdout)["run"]))] == ["finished"] * 2


def test_a_local_ray_requires_its_token(shell):
    done = shell.python("-c", JOIN_LOCAL_RAY)
    assert done.stdout.split() == ["0", "1"] and "RAY_AUTH_TOKEN_PATH" in done.stderr, done.stderr


def test_training_on_an_edited_ray(shell, train_file, edit_ray):
    renamed = {"_create_default_callbacks": "train", "preemption_context": "train", "start_log_monitor": "_private"}
    for name, package in renamed.items():
        edit_ray(package, name, f"{name}_renamed")
    messages = train_on_two_workers(shell)
    assert [messages.count(name) for name in renamed] == [1, 1, 1], messages


def test_an_endpoint_on_an_edited_ray(shell, tiny_model, edit_ray):
    renamed = ("listen stats", "_get_cold_start_scale_up_replicas", "shutdown_cached_handles")
    for name in renamed:
        edit_ray("serve", name, f"{name}_renamed")
    port = free_port()
    job = {"kind": "serve", "name": "endpoint", "model": {"source": str(tiny_model)}, "http": {"port": port}}
    job |= {"engine": {"name": "native", "max_length": 256}, "resources": {"cpus_per_worker": 1}}
    (shell.folder / "serve.yaml").write_text(yaml.safe_dump(job), encoding="utf-8")

    process = shell.start("run", "serve.yaml")
    url = f"http://127.0.0.1:{port}"
    wait_until(lambda: process.poll() is not None or responds(f"{url}/ready"), "the endpoint", timeout_s=400)
    assert process.poll() is None, process.communicate()[1]
    model = httpx.get(f"{url}/v1/models", timeout=60).json()["data"][0]["id"]
    response = httpx.post(f"{url}/v1/completions", json={"model": model, "prompt": "red", "max_tokens": 1}, timeout=120)
    assert response.json()["usage"]["completion_tokens"] == 1

    listeners = [one for one in psutil.net_connections() if one.status == "LISTEN" and one.laddr.port == port]
    assert [(one.laddr.ip, psutil.Process(one.pid).name()[:10]) for one in listeners] == [("127.0.0.1", "ray::Proxy")]

    process.send_signal(signal.SIGINT)
    messages = process.communicate(timeout=200)[1]
    assert [messages.count(name) for name in renamed] == [1, 1, 1], messages
