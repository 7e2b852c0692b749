"""Published model cards use public names, never local paths."""

from __future__ import annotations

import pytest

from lmray.models.exporting.card import find_public_model, format_data_name
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store

SMALL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MODELS = {
    "smollm2-135m": (SMALL, "smollm2-135m"),
    "/data/cache/lmray/models/converted-2/smollm2-135m": (SMALL, "smollm2-135m"),
    "meta-llama/Llama-3.1-8B": ("meta-llama/Llama-3.1-8B", "meta-llama/Llama-3.1-8B"),
    "/data/hub/models--Qwen--Qwen3-0.6B/snapshots/0a1b2c": ("Qwen/Qwen3-0.6B", "Qwen/Qwen3-0.6B"),
    "hf:someone/model@0a1b2c": ("someone/model", "someone/model"),
    "/data/mine/llama": (None, None),
    "pypi:some-model": (None, None),
    "artifact:gone": (None, None),
    None: (None, None),
}


@pytest.mark.parametrize(("source", "public"), MODELS.items())
def test_model_gets_its_public_name(source, public):
    found = find_public_model(source, Artifacts(open_store()))
    assert (found.id, found.source) == public


def test_folder_that_looks_like_a_hub_id_is_not_public(tmp_path, monkeypatch):
    (tmp_path / "our" / "model").mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    assert find_public_model("our/model", Artifacts(open_store())).id is None


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("pypi:bfcl-eval", "pypi:bfcl-eval"),
        ("hf:someone/rows", "hf:someone/rows"),
        ("/data/mine/customers.jsonl", "customers.jsonl"),
        ("clients/acme/", "acme"),
        ("https://user:word@host/a/rows.csv?token=secret", "rows.csv"),
        (r"C:\Users\me\rows.csv", "rows.csv"),
    ],
)
def test_data_source_is_named_without_its_path(source, name):
    assert format_data_name(source) == name
