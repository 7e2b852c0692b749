"""`lmray gc`: what it shows, what it asks, and what it leaves."""

from __future__ import annotations

import json

import pytest

from lmray.cli import gc
from lmray.config.places import cache_root
from lmray.launcher.job_files import save_log
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.leases import LeaseHolder
from lmray.store.audit.log import AuditLog
from lmray.store.storage.store import open_store
from tests.support.job_records import save
from tests.unit.store.storage.test_cache_gc import age, end_process


@pytest.fixture
def store(tmp_path, monkeypatch):
    """An old job, a lost one, a run, and two artifacts in the cache, of which an endpoint serves one."""
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    store = open_store()
    save_log(store, save(store, "done", 0), "a log")
    save(store, "chat", 100, kind="serve", state="lost")
    store.put("runs/large/checkpoint-00000001/weights", b"1" * 5000)

    registry = Artifacts(store)
    for name in ("served", "unused"):
        (folder := tmp_path / name).mkdir()
        (folder / "adapter_config.json").write_text(name)
        registry.checkout(registry.register(name, folder, base={}))
    LeaseHolder(store, "chat", "gateway").hold([registry.find("served").ref])
    end_process()
    age(cache_root())
    return store


def test_it_shows_sizes_and_removes_nothing_unasked(cli, store):
    keys = store.list("")
    shown = cli("gc", "--dry-run")
    assert shown.code == 0 and "large (4.9 KiB)" in shown.out and "lmray runs remove NAME" in shown.out
    assert "would remove 1 job record" in shown.out and "--address" in shown.err

    refused = cli("gc")
    assert refused.code != 0 and "--yes" in refused.err
    assert "nothing to remove" in cli("gc", "--older-than", "100000").out
    assert "--older-than" in cli("gc", "--older-than=-1").err
    assert store.list("") == keys


def test_it_leaves_runs_artifacts_lost_jobs_and_served_versions(cli, store):
    keys = set(store.list(""))
    report = json.loads(cli("gc", "--yes", "--json").out)
    counts = {kind: amounts["count"] for kind, amounts in report["removed"].items()}
    assert counts == {"jobs": 1, "inputs": 0, "submissions": 0, "cache_entries": 1}
    assert all(key.startswith("job") and "done" in key for key in keys - set(store.list("")))

    cached = [path.name for path in (cache_root() / "artifacts").iterdir() if path.is_dir()]
    assert cached == [Artifacts(store).find("served").id]
    assert list(AuditLog(store).read())[-1].action == "store.gc"


def test_with_an_address_the_laptop_asks_and_the_cluster_removes_only_what_was_shown(cli, store, monkeypatch):
    planned = cli("gc", "--dry-run", "--json").out
    calls = []
    monkeypatch.setattr(gc, "call_on_cluster", lambda arguments, address: calls.append(arguments) or planned)
    monkeypatch.setattr(gc, "confirm_removal", lambda question, yes: calls.append(question))
    assert cli("gc", "--address", "http://127.0.0.1:1", "--json").code == 0

    survey, question, removal = calls
    assert "--dry-run" in survey and "1 job record" in question
    assert "--yes" in removal and f"--before={json.loads(planned)['before']}" in removal


def test_it_removes_only_the_checkpoints_of_finished_runs_that_have_their_model(cli, store):
    weights = "checkpoint-00000002/adapter_model.safetensors"
    for run in ("done", "unfinished", "lost-model", "read"):
        for path in (weights, "adapter/adapter_model.safetensors", "result.json"):
            store.put(f"runs/{run}/{path}", b"{}")
    store.remove("runs/unfinished/result.json", "runs/lost-model/adapter/")
    store.put("runs/done/checkpoint-00000002/notes.md", b"mine")
    store.put(
        "runs/unfinished/job.yaml", f"adapter: {{init_from: {store.root}/runs/read/checkpoint-00000002}}".encode()
    )
    keys = set(store.list("runs"))

    young = json.loads(cli("gc", "--dry-run", "--json").out)
    assert "checkpoints" not in young["garbage"]
    assert "checkpoints of finished runs" in [kind["kind"] for kind in young["store"]["kinds"]]

    assert "1 checkpoint(s) of finished runs" in cli("gc", "--older-than", "0", "--yes").out
    assert keys - set(store.list("runs")) == {f"runs/done/{weights}"}
    assert "checkpoints" not in json.loads(cli("gc", "--older-than", "0", "--dry-run", "--json").out)["garbage"]
