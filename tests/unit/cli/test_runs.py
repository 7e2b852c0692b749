"""`lmray runs` and `lmray artifacts remove`: output, confirmation and refusals."""

from __future__ import annotations

import errno
import json
import os
from dataclasses import replace
from types import SimpleNamespace

import pytest

from lmray.context import Result
from lmray.launcher.run_warnings import add_warnings
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.runs.written import RunFiles, rewrite_file
from lmray.store.storage.files import write_lock
from lmray.store.storage.store import open_store


@pytest.fixture(params=["folder", "bucket"])
def registry(request, tmp_path, monkeypatch) -> Artifacts:
    """A store with two versions of `calls`: one registered by the run `first`, the other in production."""
    if request.param == "bucket":
        monkeypatch.setenv("LMRAY_STORE", request.getfixturevalue("bucket"))
    registry = Artifacts(open_store())
    for rank, name in enumerate(("first", "second")):
        folder = tmp_path / name
        folder.mkdir()
        (folder / "adapter_config.json").write_text(json.dumps({"r": rank}))
        one = registry.register("calls", folder, base={"source": "tiny", "digest": "d"})
        registry.store.put(f"runs/{name}/job.yaml", b"kind: train")
        result = {"status": "succeeded", "artifact": one.ref, "metrics": {"train.steps": 6, "train.loss": 0.25}}
        registry.store.put(f"runs/{name}/result.json", json.dumps(result).encode())
    registry.promote("calls", "production")
    return registry


@pytest.fixture
def confirm(monkeypatch):
    """Answers every confirmation with the given value, and returns the list of prompts."""

    def respond(answer: bool) -> list[str]:
        prompts = []
        monkeypatch.setattr("sys.stdin.isatty", lambda: True, raising=False)
        monkeypatch.setattr("typer.confirm", lambda text, err: prompts.append(text) or answer)
        return prompts

    return respond


def test_run_shows_the_warnings_that_were_only_logged(cli, registry):
    job = SimpleNamespace(name="first", storage=None)
    result = Result("succeeded", "runs/first", seconds=2.0)
    content = json.dumps(result.to_json()).encode()
    registry.store.put("runs/first/written.json", b'{"files": {}}')
    rewrite_file(registry.store, "runs/first", "result.json", content)

    add_warnings(job, replace(result, seconds=3.0), ["of an attempt whose result is gone"])
    add_warnings(job, result, ["the disk is nearly full"])

    shown = cli("runs", "show", "first").out
    assert "the disk is nearly full" in shown and "is gone" not in shown
    assert "result.json" not in RunFiles(registry.store, "runs/first").kept


def test_runs_are_listed_and_shown(cli, registry):
    assert cli("runs", "list").out.splitlines()[0].split() == [
        "name",
        "kind",
        "state",
        "step",
        "loss",
        "size",
        "when",
        "owner",
    ]
    rows = json.loads(cli("runs", "list", "--json").out)["runs"]
    assert [(row["name"], row["state"], row["step"], row["loss"]) for row in rows] == [
        ("first", "succeeded", 6, 0.25),
        ("second", "succeeded", 6, 0.25),
    ]
    shown = cli("runs", "show", "first").out
    assert shown.startswith("succeeded\n")
    assert "6 steps, last loss 0.25" in shown and f"{registry.store.location}/runs/first\n" in shown
    assert f"promote {rows[0]['artifact']} production" in shown.splitlines()[-1]
    assert ("lmray report first" in shown) is ("://" in registry.store.location)

    place = {"place": f"{registry.store.location}/runs/first"}
    assert json.loads(cli("runs", "show", "first", "--json").out) == rows[0] | place
    assert "did you mean `first`" in cli("runs", "show", "frist").err


def test_a_run_without_a_result_shows_how_far_it_has_come(cli):
    store = open_store()
    store.put("runs/half/job.yaml", b"kind: train")
    store.put("runs/half/events.jsonl", b'{"step": 12, "train.loss": 0.123456, "train.mfu": 0.1, "eval.loss": null}\n')
    shown = cli("runs", "show", "half").out
    assert shown.startswith("unfinished at step 12\n")
    assert "0.1235" in shown and "mfu" not in shown and "resumes" in shown

    store.put("runs/half/diverged.json", b'{"step": 12}')
    shown = cli("runs", "show", "half").out
    assert shown.startswith("failed at step 12") and "resumes" not in shown


def test_an_archived_run_shows_its_own_files(cli):
    store = open_store()
    details = {"kind": "adapter", "adapter": "/elsewhere/runs/a/adapter"}
    result = {"status": "succeeded", "run": "/elsewhere/runs/a", "details": details}
    store.put("runs/a.1/result.json", json.dumps(result).encode())
    shown = cli("runs", "show", "a.1").out
    assert f"{store.location}/runs/a.1/adapter" in shown and "elsewhere" not in shown


def test_empty_store_lists_no_runs(cli):
    assert cli("runs", "list").out == "no runs yet\n"


def test_remove_shows_size_and_asks(cli, registry, confirm):
    prompts, before = confirm(False), registry.store.sizes("")
    result = cli("runs", "remove", "first")
    assert result.code == 1 and "nothing was removed" in result.err and registry.store.sizes("") == before
    size = sum(bytes_ for key, bytes_ in before.items() if key.startswith("runs/first/"))
    assert prompts == [f"Remove first? It frees {size} B."] and "is not removed" in result.err
    confirm(True)
    assert cli("runs", "remove", "first").out == f"removed first, freed {size} B\n"
    first = registry.versions("calls")[0]
    assert cli("artifacts", "remove", "calls").out == f"removed {first.ref}, freed 8 B\n"
    assert len(registry.versions("calls")) == 1


def test_referenced_version_is_protected_with_working_hint(cli, registry):
    first, second = registry.versions("calls")
    assert "lmray runs remove first" in cli("artifacts", "remove", first.ref, "--yes").err
    assert "calls@production" in cli("artifacts", "remove", second.ref, "--yes").err
    assert cli("runs", "remove", "first", "--yes").code == 0
    result = cli("artifacts", "remove", first.ref, "--yes", "--json")
    payload = json.loads(result.out)
    assert (payload["removed"], payload["files"], payload["bytes"]) == ([first.ref], 1, 8)
    assert json.loads(cli("artifacts", "remove", "--json").out)["removed"] == [], "nothing to remove, nothing to ask"


def test_remove_without_terminal_needs_yes(cli, registry, monkeypatch):
    monkeypatch.setattr("sys.stdin.isatty", lambda: False, raising=False)
    registry.store.remove("runs/first/")
    for words in (("runs", "remove", "second"), ("artifacts", "remove", "calls")):
        result = cli(*words)
        assert result.code == 2 and "hint: add `--yes`" in result.err
    assert len(registry.versions("calls")) == 2 and registry.store.folders("runs") == ["second"]


def test_running_run_is_not_removed(cli, tmp_path):
    folder = open_store().root / "runs" / "one"
    with write_lock(folder):
        result = cli("runs", "remove", "one", "--yes")
    assert result.code == 2 and "run `one`: is running" in result.err and folder.is_dir()


@pytest.mark.parametrize(("number", "said"), [(errno.ENOSPC, "is full"), (errno.EROFS, "is read-only")])
def test_a_store_that_cannot_be_written_says_so(number, said, cli, tmp_path, monkeypatch):
    registry = Artifacts(open_store())
    (folder := tmp_path / "adapter").mkdir()
    (folder / "adapter_config.json").write_text("{}")
    registry.promote(registry.register("calls", folder, base={}).ref, "staging")

    def fail(path, content):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr("lmray.store.storage.file_store.write_atomic", fail)
    result = cli("artifacts", "withdraw", "calls", "staging")
    assert result.code == 2 and f"{registry.store.location} {said}" in result.err and "bug" not in result.err


def test_a_run_whose_version_holds_a_stage_is_not_removed_unasked(cli, registry, confirm):
    refused = cli("runs", "remove", "first", "second", "--yes")
    assert refused.code == 2 and "run `second`: made calls@production" in refused.err and "--force" in refused.err
    assert registry.store.folders("runs") == ["first", "second"]

    prompts = confirm(False)
    cli("runs", "remove", "second")
    assert "calls@production" in prompts[0]
    assert cli("runs", "remove", "second", "--yes", "--force").code == 0


def test_a_sweep_whose_trial_holds_a_stage_is_not_removed_unasked(cli, tmp_path):
    registry = Artifacts(open_store())
    (tmp_path / "trial").mkdir()
    (tmp_path / "trial" / "adapter_config.json").write_text("{}")
    registry.promote(registry.register("calls", tmp_path / "trial", base={}, run_key="a" * 64).ref, "staging")
    registry.store.put("runs/search/trials/001/result.json", json.dumps({"details": {"run_key": "a" * 64}}).encode())

    assert "calls@staging" in cli("runs", "remove", "search", "--yes").err


@pytest.mark.parametrize("name", ["calls", "calls-unquantized"])
def test_a_run_is_not_removed_unasked_if_another_of_its_versions_holds_a_stage(name, cli, tmp_path):
    registry = Artifacts(open_store())
    (tmp_path / "adapter").mkdir()
    (tmp_path / "adapter" / "adapter_config.json").write_text("{}")
    registry.promote(registry.register(name, tmp_path / "adapter", base={}, run_key="a" * 64).ref, "staging")
    for run, artifact in (("week", "calls@0123456789ab"), ("twin", "other@0123456789ab")):
        result = {"artifact": artifact, "details": {"run_key": "a" * 64}}
        registry.store.put(f"runs/{run}/result.json", json.dumps(result).encode())

    assert f"{name}@staging" in cli("runs", "remove", "week", "--yes").err
    assert cli("runs", "remove", "twin", "--yes").code == 0


def test_list_reads_only_the_newest_runs(cli, monkeypatch):
    store = open_store()
    for seconds, name in enumerate(("old", "newer", "last"), start=1):
        store.put(f"runs/{name}/job.yaml", b"kind: train")
        os.utime(store.root / "runs" / name / "job.yaml", (seconds, seconds))
    read = []
    get = type(store).get
    monkeypatch.setattr(type(store), "get", lambda self, key: read.append(key) or get(self, key))
    monkeypatch.setattr("lmray.cli.runs.MAX_RUNS", 2)

    listed = cli("runs", "list", "--json")

    assert [run["name"] for run in json.loads(listed.out)["runs"]] == ["newer", "last"]
    assert "1 older" in listed.err and "runs/old/job.yaml" not in read
    assert len(json.loads(cli("runs", "list", "--all", "--json").out)["runs"]) == 3
