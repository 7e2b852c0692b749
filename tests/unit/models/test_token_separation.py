"""Unused tokens are told from learned ones by the head's rows, wherever the weights are."""

from __future__ import annotations

import pytest

from lmray.errors import RemoteError
from lmray.models.loading.load import load_model
from lmray.models.loading.source import find_model
from lmray.models.token_separation import measure_separations
from lmray.store.storage.store import open_store
from tests.support.base_model import untrained_model_folder
from tests.unit.models.hub import standing_in


def measure(source):
    model = find_model(str(source), weights=False)
    return measure_separations(model.folder, [0, 2], digest=model.digest)


@pytest.mark.parametrize("is_tied", [True, False])
def test_unused_token_is_near_another(tmp_path, is_tied):
    found = measure(untrained_model_folder(tmp_path / "model", is_tied=is_tied))
    assert found[2] < 0.02 and found[0] > 0.5


@pytest.mark.integration
def test_hub_model_is_measured_once_without_a_download(tmp_path, monkeypatch):
    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "cache"))
    folder = untrained_model_folder(tmp_path / "model", is_tied=False)
    load_model(folder, "float32").save_pretrained(tmp_path / "sharded", max_shard_size="40KB")
    expected = measure(folder)
    with standing_in(monkeypatch, tmp_path / "hub") as hub:
        hub.put("acme/base", {path.name: path.read_bytes() for path in (tmp_path / "sharded").iterdir()})
        hub.has_ranges = False
        with pytest.raises(RemoteError):
            measure("acme/base")
        hub.has_ranges = True
        assert measure("acme/base") == expected
        hub.has_ranges = False
        assert measure("acme/base") == expected and hub.downloads == []


def test_bucket_model_is_measured_without_a_download(tmp_path, bucket):
    folder = untrained_model_folder(tmp_path / "model")
    store = open_store(f"{bucket}/models/base")
    for path in folder.iterdir():
        store.put(path.name, path)
    assert measure(store.location) == measure(folder)
    assert not list(find_model(store.location, weights=False).folder.glob("*.safetensors"))
