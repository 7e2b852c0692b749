"""Who fetches a model's weights: one replica of those that share a cache, and no gateway."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from lmray.job import ServeJob
from lmray.models.loading.source import find_model
from lmray.models.loading.tokenizer import load_tokenizer
from lmray.serve.plan import check_out
from lmray.serve.replica.start import download_model
from lmray.serve.tokenizer_files import check_out_tokenizer
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.tiny import tiny_adapter_folder
from tests.support.serving import prepare_endpoint
from tests.unit.models.hub import standing_in


def make_job(**model) -> ServeJob:
    return ServeJob.model_validate({"name": "endpoint", "model": model, "engine": "vllm"})


def test_weights_are_downloaded_once_for_all_replicas_and_not_for_the_driver_or_a_gateway(
    tiny_model, tmp_path, monkeypatch
):
    with standing_in(monkeypatch, tmp_path / "hub") as hub:
        hub.put("acme/tiny", {path.name: path.read_bytes() for path in tiny_model.iterdir()})
        job = make_job(source="acme/tiny")
        plan = prepare_endpoint(job, is_running=True)
        check_out_tokenizer(plan)
        assert hub.downloads == []

        with ThreadPoolExecutor(2) as pool:
            list(pool.map(download_model, [plan] * 2, [job.engine] * 2))
        download_model(plan, job.engine)
        assert hub.downloads == ["model.safetensors"]


@pytest.mark.parametrize("kind", ["model", "adapter"])
def test_gateway_gets_an_artifacts_tokenizer_without_copying_or_merging_weights(
    tiny_model, tmp_path, monkeypatch, kind
):
    folder = tiny_model
    if kind == "adapter":
        folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
        own = load_tokenizer(tiny_model)
        own.chat_template += "its own"
        own.save_pretrained(folder)
    base = {"source": str(tiny_model), "digest": find_model(str(tiny_model)).digest}
    Artifacts(open_store()).register("tuned", folder, base=base, kind=kind)
    plan = prepare_endpoint(make_job(source="artifact:tuned", split_special_tokens=kind == "adapter"), is_running=True)
    whole = check_out(plan)

    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "another node"))
    small = check_out_tokenizer(plan)
    assert not list((tmp_path / "another node").rglob("model*.safetensors"))
    names = {path.name for path in whole.iterdir() if "model" not in path.name} - {
        "config.json",
        "generation_config.json",
        "rounding.json",
    }
    assert "tokenizer.json" in names
    assert {name: (small / name).read_bytes() for name in names} == {
        name: (whole / name).read_bytes() for name in names
    }
