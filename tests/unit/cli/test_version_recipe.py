"""A version says what made it, and `lmray run artifact:...` makes it again, also after its run was removed."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from lmray.job import load
from lmray.launcher import remake
from lmray.models.exporting.card import ModelCard
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.version_recipe import read_recipe
from lmray.store.runs.git_commit import COMMIT_VARIABLE
from lmray.store.storage.store import open_store
from lmray.testing.jobs import tiny_rows, write_jsonl
from tests.support.in_process import run_in_process
from tests.support.sweeps import SerialEngine
from tests.unit.federate import conftest as federations
from tests.unit.sweep import conftest as sweeps

pytestmark = pytest.mark.integration
COMMIT = "c0ffee" * 6 + "abcd"
make_sweep = sweeps.make
make_federation = federations.make
run_federation = federations.run


def get_weights(version: Artifact) -> str:
    return version.files["adapter_model.safetensors"]["sha256"]


def load_again(reference: str, folder: Path, *overrides: str):
    """The job that `lmray run artifact:REFERENCE` runs."""
    fetched = remake.fetch_recipe(f"artifact:{reference}", remake.find_storage(overrides))
    job = load(remake.write_job_file(fetched, overrides, folder), *overrides)
    return remake.match_expected(job, folder / remake.EXPECTED_FILE)


@pytest.fixture
def project(tiny_model, tmp_path, monkeypatch) -> Path:
    """The working directory, with a short job whose other values lmray chooses."""
    folder = tmp_path / "project"
    folder.mkdir()
    write_jsonl(folder / "rows.jsonl", tiny_rows())
    job = {"kind": "train", "name": "week-1", "model": str(tiny_model), "data": "rows.jsonl", "output": "router"}
    job |= {"train": {"max_steps": 2, "learning_rate": 0.00123}, "evaluate": {"tasks": []}}
    (folder / "router.yaml").write_text(json.dumps(job))
    monkeypatch.chdir(folder)
    monkeypatch.setenv(COMMIT_VARIABLE, COMMIT)
    monkeypatch.setattr("lmray.api.runner.run.run", lambda job, **options: run_in_process(job))
    return folder


def test_a_version_outlives_its_run_and_is_made_again_with_the_same_weights(cli, project, tmp_path, monkeypatch):
    assert cli("run", "router.yaml").code == 0
    registry = Artifacts(open_store())
    first = registry.promote("router", "production")
    assert cli("runs", "remove", "week-1", "--yes", "--force").code == 0

    shown = cli("artifacts", "show", "router@production").out
    for fact in ("week-1", COMMIT, "rows.jsonl", "learning_rate=0.00123", "torch ", f"lmray run artifact:{first.ref}"):
        assert fact in shown.split("\n\n")[0]
    card = ModelCard(registry, first, "someone/router", "peft", registry.checkout(first)).render()
    assert "learning_rate 0.00123" in card and "`rows.jsonl`" in card
    assert COMMIT not in card and str(project) not in card
    assert not any("recipe" in path for path in first.files)

    # A colleague works in another folder.
    monkeypatch.chdir(tmp_path)
    done = cli("run", "artifact:router@production", "--json")
    result = json.loads(done.out)
    assert result["status"] == "succeeded" and Path(result["run"]).name == f"router-{first.id[:12]}"
    assert get_weights(registry.find(result["artifact"])) == get_weights(first)

    write_jsonl(project / "rows.jsonl", tiny_rows(30))
    refused = cli("run", "artifact:router@production", "name=other")
    assert refused.code == 2 and "rows.jsonl` (data.train.0.source) has changed" in refused.err
    assert "other" not in registry.store.folders("runs")
    hinted = refused.err.strip().rpartition(" add ")[2]
    assert load_again(first.ref, tmp_path / "again", hinted).data.train[0].source == str(project / "rows.jsonl")

    shutil.rmtree(project)
    assert "(data.train.0.source) is gone" in cli("run", "artifact:router@production", "name=other").err


def test_the_winner_of_a_sweep_is_made_again_as_one_training(make_sweep, tmp_path):
    sweep = make_sweep(job={"train__max_steps": 2}, search={"num_trials": 2})
    registry = Artifacts(open_store(sweep.storage))
    winner = registry.find(str(SerialEngine(sweep).run().artifact))
    registry.store.remove("runs/")

    job = load_again(winner.ref, tmp_path / "again", f"storage={sweep.storage}")

    again = registry.find(str(run_in_process(job).artifact))
    assert (again.name, get_weights(again)) == (winner.name, get_weights(winner))


def test_a_federation_is_made_again(make_federation, run_federation, tmp_path):
    federation = make_federation(count=2, rounds=1, job={"output": {"artifact": "shared"}})
    registry = Artifacts(open_store(federation.storage))
    first = registry.find(run_federation(federation)[0].artifact)
    registry.store.remove("runs/")
    recipe = read_recipe(registry.store, first)
    assert recipe is not None and recipe.inputs["sites.1.data.0.source"].source.endswith("site1.jsonl")

    job = load_again(first.ref, tmp_path / "again", f"storage={federation.storage}")

    assert get_weights(registry.find(run_federation(job)[0].artifact)) == get_weights(first)
