"""A laptop without the store, and without the data, makes a submitted version again."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.version_recipe import read_recipe
from lmray.store.runs.git_commit import COMMIT_VARIABLE
from lmray.store.storage.store import open_store
from lmray.testing.jobs import tiny_rows, write_jsonl

COMMIT = "0123456789abcdef" * 2 + "01234567"


@pytest.mark.slow
def test_a_submitted_version_is_made_again_from_its_uploads(head, token, tiny_model, tmp_path, monkeypatch):
    def submit(config: str) -> dict:
        command = ["lmray", "submit", config, f"storage={store.location}", "--wait", "--json", "--address", head.url]
        flags = ["--upload"] if config.endswith(".yaml") else []
        return json.loads(subprocess.check_output([*command, *flags], text=True))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    monkeypatch.setenv(COMMIT_VARIABLE, COMMIT)
    store = open_store()
    rows = write_jsonl(tmp_path / "rows.jsonl", tiny_rows())
    job = {"kind": "train", "name": "week-1", "model": str(tiny_model), "data": "rows.jsonl", "output": "router"}
    job |= {"train": {"max_steps": 2}, "evaluate": {"tasks": []}, "resources": {"cpus_per_worker": 1}}
    Path("router.yaml").write_text(json.dumps(job))

    first = Artifacts(store).find(submit("router.yaml")["artifact"])
    recipe = read_recipe(store, first)
    assert recipe is not None and recipe.commit == COMMIT

    rows.unlink()
    store.remove("runs/")
    again = submit(f"artifact:{first.ref}")
    assert (again["status"], again["artifact"]) == ("succeeded", first.ref)
