"""The same command retrains on a cluster, and a refusal prints the laptop's command, not the one that runs there."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from lmray.job import load
from lmray.launcher.removal.run_files import list_kept_files
from lmray.new.train import scaffold_train_job
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from tests.support.in_process import run_in_process
from tests.unit.cli.test_retraining import SHORT, TEAMS, read_commands, write_tickets


def call(*command: str) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False).stdout


@pytest.mark.slow
def test_same_command_retrains_on_a_cluster(head, token, tiny_model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    monkeypatch.setenv("LMRAY_ACTOR", "job:earlier")  # the owner that a plain submission gives its run
    write_tickets(60)
    scaffold = scaffold_train_job(["tickets.csv"], model=str(tiny_model), name="tickets", generate=False)
    Path("router.yaml").write_text(scaffold.text)
    store = open_store()
    job = ["router.yaml", *SHORT, f"storage={store.location}"]
    first = run_in_process(load(*job)).artifact

    write_tickets(70)
    checked = call("lmray", "check", *job, "--address", head.url)
    assert "`tickets.csv` had 60" in checked and "next version" in checked

    log = call("ray", "job", "submit", "--address", head.url, "--working-dir", ".", "--", "lmray", "run", *job)
    assert "`tickets.csv` had 60" in log and len(Artifacts(store).versions("tickets")) == 2, log

    write_tickets(90, (*TEAMS, "legal"))
    refusal = call("lmray", "submit", *job, "--upload", "--wait", "--address", head.url)
    outputs = [call(*command) for command in read_commands(refusal)]
    assert len(Artifacts(store).versions("tickets")) == 3, (refusal, outputs)
    assert Artifacts(store).find("tickets").ref != first
    assert list_kept_files(store, "tickets.2") == []
