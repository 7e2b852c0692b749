"""A run's removal takes what lmray wrote, and nothing else."""

from __future__ import annotations

import json

import pytest

from lmray.cli import runs
from lmray.launcher.removal.run_files import list_kept_files
from lmray.store.runs.listing import list_runs
from lmray.store.storage.store import open_store

OWN = ("job.yaml", "adapter/adapter_config.json", "checkpoint-00000002/.metadata", "trials/001/plan.json")
EXPORTED = ("steps/ship.json", "ship/config.json", "ship.1/Modelfile")
FOREIGN = ("notes.json", ".env", ".git/HEAD", "adapter/mine.safetensors", "data/rows.jsonl", "merged/config.json")


@pytest.mark.parametrize("in_bucket", [False, True])
def test_users_files_stay(in_bucket, request, capsys):
    store = open_store(request.getfixturevalue("bucket") if in_bucket else None)
    for path in (*OWN, *EXPORTED, *FOREIGN):
        store.put(f"runs/a/{path}", b"{}")
    link = store.root / "runs/a/latest"
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to("adapter")

    runs.remove(["a"], yes=True, store=store.location, as_json=True)

    assert not any(store.get(f"runs/a/{path}") for path in (*OWN, *EXPORTED))
    assert list_kept_files(store, "a") == sorted([*FOREIGN, "latest"])
    assert not (store.root / "runs/a/trials").exists() and list_runs(store) == []
    printed = capsys.readouterr()
    assert ".env" in printed.err and json.loads(printed.out)["bytes"] == 12
