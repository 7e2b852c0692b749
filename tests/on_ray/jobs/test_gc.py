"""`lmray gc --address` on a real head."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from ray.job_submission import JobSubmissionClient

from lmray.testing.waiting import wait_until
from tests.homes import make_home
from tests.on_ray.heads import head  # noqa: F401
from tests.on_ray.local import TOKEN

pytestmark = pytest.mark.slow


def test_finished_submissions_go_with_their_logs_and_the_nodes_cache_is_cleaned(head, tmp_path):  # noqa: F811
    client = JobSubmissionClient(head.url, headers={"Authorization": f"Bearer {TOKEN}"})
    ours = {"lmray.kind": "train"}
    entry = f"$LMRAY_CACHE/artifacts/{'a' * 64}"
    leave_files = f'mkdir -p {entry} && echo "{entry}" && readlink /proc/$$/fd/2'
    client.submit_job(entrypoint=leave_files, submission_id="ended", metadata=ours)
    client.submit_job(entrypoint="true", submission_id="foreign")
    client.submit_job(entrypoint="sleep 600", submission_id="active", metadata=ours)
    wait_until(lambda: all(client.get_job_status(id).is_terminal() for id in ("ended", "foreign")), "their end")
    cached, log = [Path(line) for line in client.get_job_logs("ended").splitlines() if line.startswith("/")]
    assert cached.is_dir() and log.is_file()

    variables = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    variables |= {"HOME": make_home(tmp_path), "RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": TOKEN}
    command = [sys.executable, "-m", "lmray", "gc", "--address", head.url, "--older-than", "0", "--yes", "--json"]
    done = subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr

    assert json.loads(done.stdout)["removed"]["submissions"] == {"count": 1}
    left = {job.submission_id for job in client.list_jobs() if job.metadata.get("lmray.kind") != "command"}  # gc's own
    assert left == {"foreign", "active"}
    assert not cached.exists() and not log.exists()
