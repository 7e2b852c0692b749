"""Contract of the model registry, on a file system and in a bucket."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest

from lmray.errors import ArtifactError
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.evaluations import Evaluation, Evaluations
from lmray.store.storage.store import open_store

BASE = {"source": "tiny", "revision": None, "digest": "d" * 64}


@pytest.fixture(params=["folder", "bucket"])
def artifacts(request, tmp_path) -> Artifacts:
    location = str(tmp_path / "store") if request.param == "folder" else request.getfixturevalue("bucket")
    return Artifacts(open_store(location))


def register(artifacts: Artifacts, folder: Path, content: bytes = b"weights") -> Artifact:
    folder.mkdir(exist_ok=True)
    (folder / "adapter_config.json").write_text('{"r": 8}', encoding="utf-8")
    (folder / "adapter_model.safetensors").write_bytes(content)
    return artifacts.register("calls", folder, base=BASE)


def test_concurrent_promotions_are_all_in_the_history(artifacts, tmp_path):
    registered = [register(artifacts, tmp_path / "one", bytes([content])) for content in range(20)]
    with ThreadPoolExecutor(20) as pool:
        list(pool.map(lambda artifact: artifacts.promote(artifact.ref, "production"), registered))
    log = artifacts.stage_history("calls")
    assert sorted(entry["version"] for entry in log) == sorted(artifact.id for artifact in registered)
    versions = [None, *(entry["version"] for entry in log)]
    assert [(entry["previous"], entry["version"]) for entry in log] == [*pairwise(versions)], (
        "each entry follows its predecessor"
    )
    assert artifacts.stages("calls") == {"production": versions[-1]}
    assert artifacts.rollback("calls", "production").id == versions[-2]


def test_a_name_means_the_version_that_was_registered_last_whatever_the_clocks_say(artifacts, tmp_path, monkeypatch):
    good = register(artifacts, tmp_path / "one", b"good")
    with monkeypatch.context() as patch:
        ahead = SimpleNamespace(time=lambda: good.created + 3600)
        patch.setattr("lmray.store.artifacts.artifact.time", ahead)
        patch.setattr("lmray.store.artifacts.registrations.time", ahead)
        bad = register(artifacts, tmp_path / "one", b"bad")
    assert artifacts.find("calls") == bad

    assert register(artifacts, tmp_path / "one", b"good") == good == artifacts.find("calls")
    assert artifacts.versions("calls") == [good, bad]

    artifacts.store.remove("artifacts/calls/registrations.json")  # as in the store of an earlier release
    assert artifacts.find("calls") == bad


def test_files_round_trip_and_corruption_is_reported_and_repaired(artifacts, tmp_path):
    registered = register(artifacts, tmp_path / "one")
    assert register(artifacts, tmp_path / "one") == registered == artifacts.find("calls") and artifacts.names() == [
        "calls"
    ]
    digest = registered.files["adapter_model.safetensors"]["sha256"]
    for content in (b"wEights", b"weigh", None):
        if content is None:
            artifacts.store.remove(f"objects/{digest}")
        else:
            artifacts.store.put(f"objects/{digest}", content)
        for use in (artifacts.verify, artifacts.checkout):
            with pytest.raises(ArtifactError, match="safetensors: is missing or corrupt in") as caught:
                use(registered)
            assert f"{artifacts.store.location}/objects/{digest}" in str(caught.value)
    register(artifacts, tmp_path / "one")
    artifacts.verify(registered)
    out = artifacts.checkout(registered)
    assert {path.name: path.read_bytes() for path in out.iterdir()} == {
        path.name: path.read_bytes() for path in (tmp_path / "one").iterdir()
    }


def test_evaluations_are_listed_oldest_first(artifacts):
    evaluations = Evaluations(artifacts.store)
    for loss in (1.0, 2.0):
        evaluations.add(Evaluation("calls@123456789abc", "asked", {"eval.loss": loss}, "run"))
    assert [one.metrics["eval.loss"] for one in evaluations.history("calls")] == [1.0, 2.0]
    assert next(evaluations.newest_first("calls")).metrics == {"eval.loss": 2.0}


def test_corrupt_record_is_reported_with_its_location(artifacts, tmp_path):
    registered = register(artifacts, tmp_path / "one")
    key = f"artifacts/calls/versions/{registered.id}.json"
    artifacts.store.put(key, json.dumps({"name": "calls"}).encode())
    with pytest.raises(ArtifactError, match="not a version record") as caught:
        artifacts.find("calls")
    assert caught.value.where == f"{artifacts.store.location}/{key}"
