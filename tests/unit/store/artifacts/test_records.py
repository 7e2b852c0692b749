"""A version's record must match the key it is stored under."""

from __future__ import annotations

import json

import pytest

from lmray.errors import ArtifactError
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.storage.file_store import FileStore


@pytest.fixture
def artifacts(tmp_path) -> Artifacts:
    return Artifacts(FileStore(tmp_path / "store"))


@pytest.fixture
def registered(artifacts, tmp_path) -> Artifact:
    folder = tmp_path / "adapter"
    folder.mkdir()
    (folder / "adapter_config.json").write_text('{"r": 8}', encoding="utf-8")
    return artifacts.register("calls", folder, base={"source": "tiny", "revision": None, "digest": "d" * 64})


@pytest.mark.parametrize(
    ("field", "value"), [("id", "../../elsewhere"), ("id", "0" * 64), ("name", "other"), ("id", 7)]
)
def test_record_of_another_version_is_rejected(artifacts, registered, field, value):
    path = artifacts.store.root / "artifacts" / "calls" / "versions" / f"{registered.id}.json"
    path.write_text(json.dumps(json.loads(path.read_text(encoding="utf-8")) | {field: value}), encoding="utf-8")
    with pytest.raises(ArtifactError, match="not the record of the version it is named after"):
        artifacts.find("calls")


def test_record_with_invalid_id_is_rejected(artifacts, registered):
    path = artifacts.store.root / "artifacts" / "calls" / "versions" / f"{registered.id}.json"
    record = json.loads(path.read_text(encoding="utf-8")) | {"id": "latest"}
    path.with_name("latest.json").write_text(json.dumps(record), encoding="utf-8")
    with pytest.raises(ArtifactError, match="not the record of the version it is named after"):
        artifacts.find("calls")
