"""Listing and removing runs, on a file system and in a bucket."""

from __future__ import annotations

import json
from collections.abc import Sequence

import pytest

from lmray.errors import ArtifactError, CapacityError
from lmray.store.runs.listing import find_run, list_run_names, list_runs, remove_run
from lmray.store.runs.storage import make_run_storage
from lmray.store.storage.store import Store, open_store


@pytest.fixture(params=["folder", "bucket"])
def store(request, tmp_path) -> Store:
    return open_store(str(tmp_path / "store") if request.param == "folder" else request.getfixturevalue("bucket"))


def write(store: Store, name: str, *, job: dict | None = None, events: Sequence[dict] = (), **others: dict) -> None:
    """Files of the run `name`; each of `others` is `KEY.json`."""
    if job is not None:
        store.put(f"runs/{name}/job.yaml", json.dumps(job).encode())
    if events:
        store.put(f"runs/{name}/events.jsonl", "".join(json.dumps(one) + "\n" for one in events).encode())
    for file, content in others.items():
        store.put(f"runs/{name}/{file}.json", json.dumps(content).encode())


def test_summary_has_kind_state_step_and_loss(store):
    metrics = {"train.steps": 6, "train.loss": 0.5}
    write(store, "done", job={"kind": "train"}, events=[{"step": 6}])
    write(store, "done", result={"status": "succeeded", "artifact": "calls@123456789abc", "metrics": metrics})
    write(store, "halfway", job={"kind": "train"}, events=[{"step": 1}, {"step": 2, "train.loss": 0.7}])
    write(store, "lost", diverged={"step": 3})
    write(store, "lost", job={"kind": "train"})
    store.put("runs/done/checkpoint-00000006/weights", b"1" * 1000)
    done, halfway, lost = (find_run(store, name) for name in ("done", "halfway", "lost"))
    assert (done.kind, done.state, done.step, done.loss) == ("train", "succeeded", 6, 0.5)
    assert done.artifact == "calls@123456789abc" and done.num_bytes > 1000 and done.time > 1e9
    assert (halfway.state, halfway.step, halfway.loss, halfway.artifact) == ("unfinished", 2, 0.7, None)
    assert lost.state == "failed"
    assert {run.name: run for run in list_runs(store)} == {"done": done, "halfway": halfway, "lost": lost}


def test_summary_tolerates_truncated_log_and_corrupt_job(store):
    store.put("runs/cut/events.jsonl", b'{"step": 4, "train.loss": 1.0}\n{"step": 5, "tra')
    store.put("runs/cut/job.yaml", b"kind: [")
    assert (find_run(store, "cut").step, find_run(store, "cut").kind) == (4, "")


def test_unknown_run_lists_existing_runs(store):
    with pytest.raises(ArtifactError, match="no runs yet"):
        find_run(store, "one")
    write(store, "one", job={})
    with pytest.raises(ArtifactError, match=r"no such run in .*\n  allowed: one\n  hint: did you mean `one`"):
        find_run(store, "onne")


def test_remove_deletes_hidden_files_and_local_mirror(store):
    for name in ("one", "one.1"):
        write(store, name, job={})
    store.put("runs/one/.driver-1", b"")
    home = make_run_storage(store, "runs/one")
    home.folder.mkdir(parents=True, exist_ok=True)
    remove_run(store, "one")
    assert list_run_names(store) == ["one.1"] and store.get("runs/one/.driver-1") is None
    assert not home.folder.exists()


def test_locked_run_is_not_removed(store):
    write(store, "one", job={"kind": "train"})
    assert find_run(store, "one").state == "unfinished"
    with make_run_storage(store, "runs/one").write_lock():
        assert find_run(store, "one").state == "running"
        with pytest.raises(CapacityError, match="another process"):
            remove_run(store, "one")
    assert find_run(store, "one").state == "unfinished"
    remove_run(store, "one")
    assert list_run_names(store) == []
