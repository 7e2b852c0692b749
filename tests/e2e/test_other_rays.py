"""lmray on a real Ray that differs from the pinned one. `make test-oldest` runs these tests on the oldest Ray for
commands, but those that edit a copy of the installed Ray."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import ray
import yaml
from packaging.version import Version
from ray.job_submission import JobStatus, JobSubmissionClient

from lmray.on_ray.connection.compatibility import OLDEST_RAY
from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until
from tests.on_ray.heads import head  # noqa: F401
from tests.on_ray.local import TOKEN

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


@pytest.fixture
def on_head(shell, head):  # noqa: F811
    """`on_head(ARGUMENTS)` runs `lmray ARGUMENTS --address HEAD`."""
    shell.env["RAY_AUTH_TOKEN"] = TOKEN
    return lambda *arguments: shell.lmray(*arguments, "--address", head.url)


def test_a_job_is_listed_read_and_stopped(head, on_head):  # noqa: F811
    client = JobSubmissionClient(head.url, headers={"Authorization": f"Bearer {TOKEN}"})
    metadata = {"lmray.kind": "train", "lmray.name": "router"}
    client.submit_job(entrypoint="echo step $((1 + 1)); exec sleep 600", submission_id="router-1", metadata=metadata)
    wait_until(lambda: client.get_job_status("router-1") == JobStatus.RUNNING, "the job")
    wait_until(lambda: "step 2" in client.get_job_logs("router-1"), "the job's output")

    assert "router-1" in on_head("jobs", "list").stdout
    assert "step 2" in on_head("jobs", "logs", "router-1").stdout
    done = on_head("jobs", "stop", "router-1")
    assert done.returncode == 0, done.stderr
    wait_until(lambda: client.get_job_status("router-1") == JobStatus.STOPPED, "the job's end")


@pytest.mark.parametrize("command", ["artifacts list", "runs list", "endpoints list", "gc --yes"])
def test_a_command_runs_on_the_cluster(on_head, command):
    done = on_head(*command.split(), "--json")
    assert done.returncode == 0, done.stderr
    json.loads(done.stdout)


@pytest.mark.skipif(Version(ray.__version__) >= Version(OLDEST_RAY), reason="needs an older Ray: make test-oldest")
def test_a_job_is_refused_with_the_remedy(shell, train_file, on_head):
    for done in (on_head("submit", "train.yaml"), shell.lmray("run", "train.yaml", "resources.workers=2")):
        assert done.returncode != 0
        assert f"Ray {OLDEST_RAY} or later" in done.stderr and "pip install" in done.stderr, done.stderr


def test_a_local_ray_requires_its_token(shell):
    done = shell.python("-c", JOIN_LOCAL_RAY)
    assert done.stdout.split() == ["0", "1"] and "RAY_AUTH_TOKEN_PATH" in done.stderr, done.stderr


@pytest.mark.parametrize("name", ["listen stats", "actor_node_id"])
def test_an_endpoint_on_an_edited_ray_is_refused_with_what_has_changed(shell, tiny_model, edit_ray, name):
    edit_ray("serve", name, f"{name}_renamed")
    job = {"kind": "serve", "name": "endpoint", "model": {"source": str(tiny_model)}, "http": {"port": free_port()}}
    job |= {"engine": {"name": "native", "max_length": 256}, "resources": {"cpus_per_worker": 1}}
    (shell.folder / "serve.yaml").write_text(yaml.safe_dump(job), encoding="utf-8")

    done = shell.lmray("run", "serve.yaml")
    assert done.returncode != 0
    assert name in done.stderr and "Traceback" not in done.stderr, done.stderr
