"""A process that the tests fork (`tests/support/forks.py`) behaves like one that they start."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys

import psutil
import pytest
import ray
import yaml

from lmray.config import dump
from lmray.errors import RemoteError
from lmray.launcher.spawn import call_in_subprocess, start_in_subprocess
from lmray.launcher.supervisor import Call, supervise
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.testing.waiting import wait_until
from tests.homes import make_home
from tests.support.forks import make_fork_variables

HAS_TORCH = "'torch' in __import__('sys').modules"
DESCRIBE_PROCESS = """
import os, sys
print("torch" in sys.modules, os.getcwd(), os.environ["COLOR"], "OMP_NUM_THREADS" in os.environ)
from huggingface_hub import constants
from transformers import dynamic_module_utils
print(constants.HF_TOKEN_PATH, dynamic_module_utils.HF_MODULES_CACHE, constants.ENDPOINT, file=sys.stderr)
"""


@pytest.mark.usefixtures("forks")
@pytest.mark.parametrize("color", ["red", "blue"])
def test_fork_has_the_variables_home_folder_and_streams_of_its_test(tmp_path, monkeypatch, capfd, color):
    monkeypatch.chdir(tmp_path)
    for name in ("OMP_NUM_THREADS", "XDG_CACHE_HOME", "HF_HOME", "HF_TOKEN_PATH"):
        monkeypatch.delenv(name, raising=False)
    home = make_home(tmp_path / "home")
    hub = f"http://127.0.0.1/{color}"

    call_in_subprocess(exec, DESCRIBE_PROCESS, {}, COLOR=color, HOME=home, HF_ENDPOINT=hub)

    stdout, stderr = capfd.readouterr()
    assert f"True {tmp_path} {color} False\n" in stdout
    assert f"{home}/.cache/huggingface/token {home}/.cache/huggingface/modules {hub}\n" in stderr


def test_process_starts_anew_unless_its_test_wants_forks(fork_server):
    assert call_in_subprocess(eval, HAS_TORCH, {}, **make_fork_variables()) is False


@pytest.mark.usefixtures("forks")
def test_parent_sees_how_a_fork_ended():
    assert supervise(Call(os._exit, (7,))).code == 7
    with pytest.raises(RemoteError, match="SIGKILL"):
        call_in_subprocess(signal.raise_signal, signal.SIGKILL)


@pytest.mark.usefixtures("forks")
def test_parent_can_kill_a_fork(tmp_path):
    code = f"import os, signal; open(f'{tmp_path}/{{os.getpid()}}.pid', 'w'); signal.pause()"
    with start_in_subprocess(exec, code, {}):
        wait_until(lambda: list(tmp_path.glob("*.pid")), "the fork's start")
    (file,) = tmp_path.glob("*.pid")
    wait_until(lambda: not psutil.pid_exists(int(file.stem)), "the fork's end")


@pytest.mark.usefixtures("forks")
def test_forked_command_trains_like_this_process(tiny_model, tiny_data, tmp_path, monkeypatch):
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    forked = tiny_job(tiny_model, tiny_data, tmp_path / "forked", resources__cpus_per_worker=1)
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(dump(forked)), encoding="utf-8")
    command = [sys.executable, "-m", "lmray", "run", "job.yaml", "--json"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["status"] == "succeeded"

    reference = tiny_job(tiny_model, tiny_data, tmp_path / "reference")
    run_here(reference, tmp_path / "scratch")
    assert curve(forked) == curve(reference)


@pytest.mark.usefixtures("ray_cluster", "forks")
def test_new_ray_worker_is_forked_with_its_runtime_environment():
    @ray.remote(runtime_env={"env_vars": {"COLOR": "green"}})
    def describe_worker() -> tuple[bool, str]:
        return "torch" in sys.modules, os.environ["COLOR"]

    assert ray.get(describe_worker.remote(), timeout=120) == (True, "green")
