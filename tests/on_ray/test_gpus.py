"""GPU visibility in workers."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
import ray

from lmray.on_ray.workers.workdir import call_in_workdir
from tests.homes import make_home

FOUR = """
import os, ray
from lmray.on_ray.cluster import connect_ray
@ray.remote
def visible(): return os.environ.get("CUDA_VISIBLE_DEVICES")
with connect_ray(num_cpus=2, num_gpus=4):
    print(ray.get([visible.remote(), visible.options(num_gpus=2).remote()]))
"""


@pytest.mark.slow
def test_local_ray_hides_gpus_from_cpu_workers(tmp_path):
    """From the start, since libraries may probe for a GPU on import."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "CUDA_"))}
    command = [sys.executable, "-c", FOUR]
    environment |= {"HOME": make_home(tmp_path)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip() in ("['', '0,1']", "['', '2,3']")


@pytest.mark.parametrize(("given", "seen"), [([], ""), (["2", "3"], "2,3")])
def test_worker_hides_gpus_on_any_other_cluster(monkeypatch, given, seen, tmp_path):
    """Else a CPU job allocates memory on another job's GPU."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join(given) or "0,1,2,3")
    monkeypatch.setattr(ray, "get_gpu_ids", lambda: given)
    assert call_in_workdir(str(tmp_path), os.environ.get, "CUDA_VISIBLE_DEVICES") == seen
