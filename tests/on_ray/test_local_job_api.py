"""The Jobs API of a local Ray."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from lmray.on_ray.jobs import ray_queue
from lmray.scheduling.queue import Cluster, ResourceRequest
from tests.homes import make_home

SUBMIT_FROM_A_WORKER = """
import json, os, subprocess, sys, psutil, ray, requests
from contextlib import suppress
from lmray.on_ray.cluster import connect_ray, get_job_api, logger
from lmray.on_ray.dashboard.cluster_state import NODES_PATH
from lmray.on_ray.jobs.client import connect, query_dashboard, start_job
from lmray.on_ray.jobs.submission import Run

@ray.remote(num_cpus=0)
def submit(url):
    client = connect(url)
    start_job(client, entrypoint="python -c 'import sys; print(sys.prefix)'", submission_id="first")
    run = Run("first", client)
    return run.wait(), run.logs(), query_dashboard(client, NODES_PATH) is not None

lines = []
logger.info = lambda text, *values: lines.append(text % values)
with connect_ray(job_api=True):
    url = get_job_api().url
    status, logs, has_nodes = ray.get(submit.remote(url))
    command = lines[0].split("`")[1].replace("lmray jobs", f"{sys.executable} -m lmray jobs")
    listed = subprocess.run(command, shell=True, capture_output=True, text=True)
    titles = []
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):  # the job's processes are exiting
            titles.append(" ".join(child.cmdline()))
    anonymous = requests.get(f"{url}/api/jobs/").status_code
    mode = os.stat(command.split()[0].partition("=")[2]).st_mode & 0o777
found = dict(status=status, logs=logs, has_nodes=has_nodes, listed=listed.stdout + listed.stderr, command=command)
print(json.dumps(found | dict(url=url, anonymous=anonymous, mode=mode, titles=titles)))
"""


@pytest.mark.slow
def test_a_worker_submits_a_job_and_the_logged_command_lists_it(tmp_path):
    variables = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    variables |= {"HOME": make_home(tmp_path), "PATH": os.defpath}
    done = subprocess.run([sys.executable, "-c", SUBMIT_FROM_A_WORKER], env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout.splitlines()[-1])
    assert found["status"] == "succeeded" and sys.prefix in found["logs"] and found["has_nodes"]
    assert re.search(r"first +succeeded", found["listed"]), found["listed"]
    assert found["url"].startswith("http://127.0.0.1:") and (found["anonymous"], found["mode"]) == (401, 0o600)
    assert not Path(found["command"].split()[0].partition("=")[2]).exists()
    assert any("--modules-to-load=JobHead," in title for title in found["titles"])


def test_api_job_gets_its_own_cluster_although_another_ray_runs_on_the_machine(monkeypatch):
    monkeypatch.setattr(ray_queue, "read_autoscaler", lambda gcs: Cluster(()))
    monkeypatch.setattr(ray_queue, "list_live_nodes", list)
    monkeypatch.setattr(ray_queue, "make_package_environment", dict)
    queue = ray_queue.RayQueue()
    queue._gcs, queue._client = Mock(address="127.0.0.1:1"), Mock()
    queue._runtime_env = {}
    arguments = ("-c", "import os; print(os.environ['RAY_ADDRESS'])")
    queue.submit(Mock(arguments=arguments, request=ResourceRequest(), placement="reserved"))
    variables = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "RAY_ADDRESS": "127.0.0.1:2"}
    entrypoint = queue._client.submit_job.call_args.kwargs["entrypoint"]
    assert subprocess.check_output(entrypoint, shell=True, env=variables, text=True) == "127.0.0.1:1\n"
