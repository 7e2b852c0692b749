"""The index of a store's runs: search fields, order, curves, and what it reads again."""

from __future__ import annotations

import json
import os
import time

from lmray.store.runs import index as module
from lmray.store.runs.index import RunIndex, sort_runs
from lmray.store.storage.files import write_lock
from lmray.store.storage.store import open_store


def test_runs_are_sorted_by_any_field_and_follow_the_store(tmp_path, monkeypatch):
    store = open_store(str(tmp_path))
    for name, rank in (("a", 16), ("b", 4), ("c", "auto")):
        store.put(f"runs/{name}/job.yaml", f"kind: train\nadapter: {{r: {rank}}}".encode())
    store.put("runs/broken/job.yaml", b"[")
    index = RunIndex(store)
    for is_descending, names in ((False, ["b", "a", "c", "broken"]), (True, ["a", "b", "c", "broken"])):
        assert [run.name for run in sort_runs(index.list_runs(), "adapter.r", is_descending=is_descending)] == names
    store.put("runs/a/result.json", b'{"status": "succeeded", "metrics": {"eval.loss": 1.5, "train.loss": NaN}}')
    read, get = set(), store.get
    monkeypatch.setattr(store, "get", lambda key: read.add(key.split("/")[1]) or get(key))
    with write_lock(tmp_path / "runs" / "b"):
        runs = {run.name: run for run in index.list_runs()}
    assert read == {"a"} and runs["a"].metrics == {"eval.loss": 1.5} and "adapter.r=16" in runs["a"].text
    assert [runs[name].state for name in "abc"] == ["succeeded", "running", "unfinished"]


def test_a_listing_checks_the_running_and_the_latest_runs_and_all_others_in_turn(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "NUM_LATEST", 1)
    monkeypatch.setattr(module, "NUM_IN_TURN", 2)
    store = open_store(str(tmp_path))
    for age_s, name in enumerate("abcdefgh"):
        store.put(f"runs/{name}/job.yaml", b"kind: train")
        os.utime(tmp_path / "runs" / name / "job.yaml", (time.time() - 10 * age_s,) * 2)
    (tmp_path / "runs" / "emptied" / "checkpoint-1").mkdir(parents=True)
    index = RunIndex(store)
    with write_lock(tmp_path / "runs" / "h"):
        assert [run.name for run in index.list_runs()] == list("abcdefgh")
    for name in "abcdefgh":
        store.put(f"runs/{name}/result.json", b'{"status": "succeeded"}')

    def list_succeeded() -> str:
        return "".join(run.name for run in index.list_runs() if run.state == "succeeded")

    assert list_succeeded() == "abch"
    assert index.find_run("g").state == "succeeded", "a run's own page is always current"
    assert [list_succeeded() for _ in range(3)][-1] == "abcdefgh"
    store.remove("runs/c/")
    assert list_succeeded() == "abdefgh" and index.find_run("c") is None


def test_curves_are_averaged_and_survive_a_cut_line(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "MAX_POINTS", 2)
    store = open_store(str(tmp_path))
    lines = [json.dumps({"step": step, "train.loss": float(step)}) for step in range(1, 5)]
    store.put("runs/a/events.jsonl", "\n".join([*lines[:2], '{"step": 3, "tr', *lines[2:], '{"st']).encode())
    assert RunIndex(store).read_curves("a") == {"train.loss": [(2, 1.5), (4, 3.5)]}
