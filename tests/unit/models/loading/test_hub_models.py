"""Hub models: one commit, only the loaded weights, and error messages."""

from __future__ import annotations

import shutil
from types import SimpleNamespace

import pytest
from transformers import BertConfig, T5Config

from lmray.errors import ArtifactError, RemoteError
from lmray.models.loading import hub_models
from lmray.models.loading.load import load_config
from lmray.models.loading.source import find_model
from lmray.testing.tiny import tiny_model_folder
from tests.unit.models.hub import standing_in


@pytest.fixture
def hub(monkeypatch, tmp_path):
    with standing_in(monkeypatch, tmp_path / "hub") as found:
        yield found


@pytest.fixture
def published(hub, tiny_model, tmp_path):
    """Like Mistral's repositories: with alternative copies of the weights."""
    folder = shutil.copytree(tiny_model, tmp_path / "published")
    other = tiny_model_folder(tmp_path / "other", seed=1) / "model.safetensors"
    shutil.copy(other, folder / "consolidated.safetensors")
    files = {one.name: one.read_bytes() for one in folder.iterdir()}
    hub.put("acme/tiny", files | {"original/model.safetensors": other.read_bytes()})
    return folder


def test_one_copy_of_the_weights_is_downloaded_and_the_digest_covers_all(hub, published, capsys):
    found = find_model("acme/tiny")
    assert [one.name for one in found.folder.rglob("*.safetensors")] == ["model.safetensors"]
    assert found.revision == hub.repos["acme/tiny"].sha and found.digest == find_model(str(published)).digest
    capsys.readouterr()
    assert find_model("acme/tiny") == found and capsys.readouterr().err == ""


def test_commit_is_the_one_that_a_lagging_mirror_serves(hub, published):
    hub.announced = "a" * 40
    found = find_model("acme/tiny")
    assert found.revision == hub.repos["acme/tiny"].sha and (found.folder / "tokenizer.json").is_file()


def test_gated_model_asks_to_log_in(hub, published):
    hub.gated.add("acme/tiny")
    with pytest.raises(ArtifactError, match=r"is gated(.|\n)*hf auth login"):
        find_model("acme/tiny")


@pytest.mark.parametrize("num_refusals", [2, 99])
def test_rate_limit_is_retried_after_the_requested_delay(published, monkeypatch, num_refusals):
    waits, download = [], hub_models.snapshot_download

    def limited(*arguments, **named):
        if len(waits) < num_refusals:
            error = OSError("429")
            error.response = SimpleNamespace(status_code=429, headers={"Retry-After": "7"})
            raise error
        return download(*arguments, **named)

    monkeypatch.setattr(hub_models, "snapshot_download", limited)
    monkeypatch.setattr(hub_models, "time", SimpleNamespace(sleep=waits.append))
    if num_refusals == 2:
        assert find_model("acme/tiny").revision and waits == [7, 7]
    else:
        with pytest.raises(RemoteError, match="429"):
            find_model("acme/tiny")


@pytest.mark.parametrize(("config", "kind"), [(T5Config, "an encoder-decoder model"), (BertConfig, "an encoder")])
def test_non_decoder_model_is_rejected(tmp_path, config, kind):
    folder = tmp_path / "models--acme--other" / "snapshots" / "commit"
    config().save_pretrained(folder)
    with pytest.raises(ArtifactError, match=f"model `acme/other`: is {kind} .*decoder-only"):
        load_config(folder)
