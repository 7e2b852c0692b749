"""`lmray runs`, and removing artifacts: what is said, asked and refused."""

from __future__ import annotations

import json

import pytest

from lmray.artifacts.artifact import Artifacts
from lmray.storage.files import only_writer
from lmray.storage.store import open_store


@pytest.fixture(params=["folder", "bucket"])
def kept(request, tmp_path, monkeypatch) -> Artifacts:
    """A store with two versions of `calls`, the first kept by the run `first`, the second in production."""
    if request.param == "bucket":
        monkeypatch.setenv("LMRAY_STORE", request.getfixturevalue("bucket"))
    kept = Artifacts(open_store())
    for rank, name in enumerate(("first", "second")):
        folder = tmp_path / name
        folder.mkdir()
        (folder / "adapter_config.json").write_text(json.dumps({"r": rank}))
        one = kept.keep("calls", folder, base={"source": "tiny", "digest": "d"})
        kept.store.put(f"runs/{name}/job.yaml", b"kind: train")
        result = {"status": "succeeded", "artifact": one.ref, "metrics": {"train.steps": 6, "train.loss": 0.25}}
        kept.store.put(f"runs/{name}/result.json", json.dumps(result).encode())
    kept.promote("calls", "production")
    return kept


@pytest.fixture
def answers(monkeypatch):
    """A person at a terminal who says this to every question; the list holds the questions."""

    def say(answer: bool) -> list[str]:
        asked = []
        monkeypatch.setattr("sys.stdin.isatty", lambda: True, raising=False)
        monkeypatch.setattr("typer.confirm", lambda text, err: asked.append(text) or answer)
        return asked

    return say


def test_runs_are_listed_and_shown(cli, kept):
    assert cli("runs", "list").out.splitlines()[0].split() == ["name", "kind", "state", "step", "loss", "size", "when"]
    rows = json.loads(cli("runs", "list", "--json").out)["runs"]
    assert [(row["name"], row["state"], row["step"], row["loss"]) for row in rows] == [
        ("first", "succeeded", 6, 0.25),
        ("second", "succeeded", 6, 0.25),
    ]
    shown = cli("runs", "show", "first").out
    assert f"artifact: {kept.versions('calls')[0].ref}\n" in shown and f"place: {kept.store.place}/runs/first" in shown
    assert "did you mean `first`" in cli("runs", "show", "frist").err


def test_a_store_without_runs(cli):
    assert cli("runs", "list").out == "nothing ran there yet\n"


def test_removing_says_how_much_and_asks(cli, kept, answers):
    asked, before = answers(False), kept.store.sizes("")
    said = cli("runs", "remove", "first")
    assert said.code == 1 and "nothing was removed" in said.err and kept.store.sizes("") == before
    size = sum(bytes_ for key, bytes_ in before.items() if key.startswith("runs/first/"))
    assert asked == [f"Remove first? It frees {size} B."] and "stays" in said.err
    answers(True)
    assert cli("runs", "remove", "first").out == f"removed first, freed {size} B\n"
    first = kept.versions("calls")[0]
    assert cli("artifacts", "remove", "calls").out == f"removed {first.ref}, freed 8 B\n"
    assert len(kept.versions("calls")) == 1


def test_what_is_named_stays_with_a_hint_that_works(cli, kept):
    first, second = kept.versions("calls")
    assert "lmray runs remove first" in cli("artifacts", "remove", first.ref, "--yes").err
    assert "calls@production" in cli("artifacts", "remove", second.ref, "--yes").err
    assert cli("runs", "remove", "first", "--yes").code == 0
    said = cli("artifacts", "remove", first.ref, "--yes", "--json")
    found = json.loads(said.out)
    assert (found["removed"], found["files"], found["bytes"]) == ([first.ref], 1, 8)
    assert json.loads(cli("artifacts", "remove", "--json").out)["removed"] == [], "nothing to remove, nothing to ask"


def test_without_a_terminal_nothing_goes_unasked(cli, kept, monkeypatch):
    monkeypatch.setattr("sys.stdin.isatty", lambda: False, raising=False)
    kept.store.remove("runs/first/")
    for words in (("runs", "remove", "second"), ("artifacts", "remove", "calls")):
        said = cli(*words)
        assert said.code == 2 and "hint: add `--yes`" in said.err
    assert len(kept.versions("calls")) == 2 and kept.store.folders("runs") == ["second"]


def test_a_running_run_is_not_removed(cli, tmp_path):
    folder = open_store().root / "runs" / "one"
    with only_writer(folder):
        said = cli("runs", "remove", "one", "--yes")
    assert said.code == 2 and "run `one`: is running" in said.err and folder.is_dir()
