"""Owners on a real cluster, whose head and workers run as another user than the submitter."""

from __future__ import annotations

import os
import pty
import subprocess
import sys

import pytest

from lmray.launcher.input_files import format_job
from lmray.on_ray.jobs.client import connect
from lmray.on_ray.jobs.submission import Run
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.audit.log import AuditLog
from lmray.store.runs.listing import list_runs
from lmray.store.storage.store import open_store
from lmray.testing.jobs import tiny_job

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_token_of_other_tests")]


def run_in_terminal(*words: str, answer: str) -> tuple[int, str]:
    """The exit code of a command of Bob's, and what his terminal shows."""
    screen, terminal = pty.openpty()
    try:
        os.write(screen, f"{answer}\n".encode())
        command = [sys.executable, "-m", "lmray", *words]
        code = subprocess.call(command, stdin=terminal, stderr=terminal, env=os.environ | {"LMRAY_ACTOR": "bob"})
        return code, os.read(screen, 65536).decode()
    finally:
        os.close(screen)
        os.close(terminal)


def test_owners_of_a_plain_submission_and_of_its_restart(head, token, tiny_model, tiny_data, tmp_path):
    store = open_store(str(tmp_path / "shared"))
    job = tiny_job(tiny_model, tiny_data, store.root, output={"artifact": "faq"}, resources__cpus_per_worker=1)
    file = tmp_path / "job.yaml"
    file.write_text(format_job(job))
    client = connect(head.url)

    plain = Run(client.submit_job(entrypoint=f"python -m lmray run {file} --json", submission_id="plain"), client)
    assert plain.result().status == "succeeded"
    assert plain.read_record().owner == list_runs(store)[0].owner == Artifacts(store).find("faq").owner == "job:plain"

    words = ["submit", str(file), "train.max_steps=2", "--restart", "--wait", "--address", head.url]
    code, shown = run_in_terminal(*words, answer="y")
    assert code == 0 and "job:plain" in shown, shown
    assert {run.name: run.owner for run in list_runs(store)} == {job.name: "bob", f"{job.name}.1": "job:plain"}
    assert Artifacts(store).find("faq").owner == "bob"
    assert [entry.actor for entry in AuditLog(store).read() if entry.action == "run.restart"] == ["bob"]
