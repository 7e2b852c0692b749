"""A refusal on the cluster prints the laptop's command, not the one that runs there."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from lmray.job import load
from lmray.launcher.removal.run_files import list_kept_files
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.train.scaffold import scaffold_train_job
from tests.support.in_process import run_in_process
from tests.unit.cli.test_retraining import SHORT, TEAMS, read_commands, write_tickets


def call(*command: str) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False).stdout


@pytest.mark.slow
def test_printed_commands_retrain_and_promote(head, token, tiny_model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    write_tickets(60)
    scaffold = scaffold_train_job(["tickets.csv"], model=str(tiny_model), name="tickets", generate=False)
    Path("router.yaml").write_text(scaffold.text)
    store = open_store()
    job = ["router.yaml", *SHORT, f"storage={store.location}"]
    first = run_in_process(load(*job)).artifact

    write_tickets(70)
    refusal = call("lmray", "check", *job, "--address", head.url)
    assert "`tickets.csv` had 60" in refusal and "uploads/" not in refusal
    assert read_commands(refusal)[0] == ["lmray", "submit", *job, "name=tickets-2", "--upload", "--address", head.url]

    plain = ["--working-dir", ".", "--", "lmray", "run", *job]
    refusal = call("ray", "job", "submit", "--address", head.url, *plain)
    assert ["ray", "job", "submit", *plain, "name=tickets-2"] in read_commands(refusal), refusal

    write_tickets(90, (*TEAMS, "legal"))
    refusal = call("lmray", "submit", *job, "--upload", "--wait", "--address", head.url)
    outputs = [call(*command) for command in read_commands(refusal)]
    assert len(Artifacts(store).versions("tickets")) == 2, (refusal, outputs)
    assert Artifacts(store).find("tickets@production").ref != first
    assert list_kept_files(store, "tickets-2") == []
