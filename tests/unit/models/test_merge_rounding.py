"""A merge knows how much of an adapter it rounds away, and takes float32 where that would be too much."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file, save_file

from lmray.components.adapters.ia3 import Ia3
from lmray.components.adapters.lora import Lora
from lmray.config import Document
from lmray.job import decode_job
from lmray.job.inputs import keep_rounded_merges
from lmray.models import merge_rounding, precision
from lmray.models.exporting.export import export
from lmray.models.loading import lazy_model, merge_to_disk, source
from lmray.models.loading.load import load_model
from lmray.models.loading.merge_to_disk import write_merged
from lmray.models.merge_rounding import FLOAT32_KEY, keep_merged_update
from lmray.scheduling.resources.hardware import get_local_machine
from lmray.serve.plan import check_out
from lmray.serve.prepare import prepare_models
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import write_json
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import run_here, tiny_job
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from lmray.train.planning.precision import choose_dtype
from lmray.train.planning.prepare import prepare_training

GENTLE = 3e-5
"""A factor on the tiny adapter's update with which most of it is rounded away."""


@pytest.fixture(scope="module")
def base(tmp_path_factory) -> Path:
    folder = tiny_model_folder(tmp_path_factory.mktemp("base"))
    load_model(folder, "bfloat16").save_pretrained(folder)
    return folder


@pytest.fixture
def warnings(monkeypatch) -> list[str]:
    messages = []
    monkeypatch.setattr(merge_rounding.logger, "warning", lambda text, *values: messages.append(text % values))
    return messages


def write_adapter(base: Path, folder: Path, scale: float) -> Path:
    path = tiny_adapter_folder(base, folder, seed=1) / "adapter_model.safetensors"
    save_file({name: tensor.float() * scale**0.5 for name, tensor in load_file(path).items()}, path)
    return folder


def register_adapter(base: Path, folder: Path, scale: float):
    artifacts = Artifacts(open_store())
    record = {"source": str(base), "digest": source.find_model(str(base)).digest}
    return artifacts, artifacts.register("calls", write_adapter(base, folder, scale), base=record)


def read_dtypes(folder: Path) -> set[torch.dtype]:
    return {tensor.dtype for tensor in load_file(folder / "model.safetensors").values()}


def make_bfloat16_machine():
    return replace(get_local_machine(), cpu_bfloat16="AMX")


@torch.no_grad()
def measure_on_logits(base: Path, adapter: Path, merged: Path) -> float:
    """The share of the adapter's effect on the logits that the files in `merged` have."""
    ids = torch.arange(3, 203).view(10, 20)
    model = load_model(base, "float32")
    before = model(ids).logits
    learned = PeftModel.from_pretrained(model, adapter)(ids).logits - before
    written = load_model(merged, "float32")(ids).logits - before
    return float((written * learned).sum() / learned.square().sum())


@pytest.mark.parametrize("scale", [GENTLE, 0.01])
def test_every_merge_measures_what_the_written_logits_keep(base, tmp_path, monkeypatch, scale):
    monkeypatch.setattr(merge_rounding, "NUM_SAMPLED", 1000)
    adapter = write_adapter(base, tmp_path / "adapter", scale)
    streamed = write_merged(base, adapter, tmp_path / "streamed")
    assert streamed.is_lossy == (scale == GENTLE)
    assert streamed.kept == pytest.approx(measure_on_logits(base, adapter, tmp_path / "streamed"), abs=0.1)

    monkeypatch.setattr(lazy_model, "find_full_load_reason", lambda *_: "it is loaded whole")
    assert write_merged(base, adapter, tmp_path / "whole").kept == pytest.approx(streamed.kept)


def test_finer_final_dtype_does_not_hide_what_the_files_lose(base, tmp_path):
    adapter = write_adapter(base, tmp_path / "adapter", GENTLE)
    as_written = write_merged(base, adapter, tmp_path / "written")
    assert write_merged(base, adapter, tmp_path / "cast", final_dtype="float16") == as_written


@pytest.mark.parametrize(
    "adapter",
    [Lora(use_dora=True), Ia3(), Lora(r=4, init_lora_weights="pissa")],
    ids=["dora", "ia3", "pissa"],
)
@torch.no_grad()
def test_only_what_was_trained_counts_as_the_update(base, adapter, tmp_path):
    attached = adapter.attach(load_model(base, "float32"), seed=0)
    adapter.save(attached, tmp_path / "adapter")
    assert not write_merged(base, tmp_path / "adapter", tmp_path / "untrained").is_lossy, "it has nothing to lose"

    for weight in adapter.trainable_parameters(attached).values():
        weight.add_(1e-6)
    adapter.save(attached, tmp_path / "adapter")
    assert write_merged(base, tmp_path / "adapter", tmp_path / "trained").is_lossy


def test_large_update_of_a_few_rows_does_not_hide_a_lost_one():
    weight = torch.ones(100, 100)
    with_new_token = weight.clone()
    with_new_token[-1] += 1.0
    meter = merge_rounding.RoundingMeter(torch.bfloat16)
    for merged in (with_new_token, weight + 1e-4):
        meter.add(merge_rounding.sample_values(weight), merged)
    assert meter.summarize().kept == pytest.approx(100 / 10_100)


@pytest.mark.integration
def test_export_keeps_the_update_unless_the_type_is_named(base, tmp_path, warnings):
    registered = register_adapter(base, tmp_path / "adapter", GENTLE)
    export(*registered, tmp_path / "default")
    assert not warnings
    assert measure_on_logits(base, tmp_path / "adapter", tmp_path / "default") == pytest.approx(1, abs=0.01)
    assert merge_rounding.needs_float32(tmp_path / "default")

    export(*registered, tmp_path / "named", dtype="bfloat16")
    assert len(warnings) == 1
    assert read_dtypes(tmp_path / "named") == {torch.bfloat16}


def test_export_of_a_large_update_stays_in_the_dtype_of_its_base(base, tmp_path):
    export(*register_adapter(base, tmp_path / "adapter", 1.0), tmp_path / "merged")
    assert read_dtypes(tmp_path / "merged") == {torch.bfloat16}


@pytest.mark.integration
def test_gguf_export_is_measured_in_the_type_of_its_file(base, tmp_path, warnings):
    registered = register_adapter(base, tmp_path / "adapter", GENTLE / 8)
    export(*registered, tmp_path / "f32", "gguf", gguf_type="f32")
    export(*registered, tmp_path / "auto", "gguf")
    assert not warnings
    assert (tmp_path / "auto/calls.gguf").read_bytes() == (tmp_path / "f32/calls.gguf").read_bytes()
    export(*registered, tmp_path / "f16", "gguf", gguf_type="f16")
    assert " float16" in warnings[0]


def test_artifact_as_a_model_keeps_the_update_on_hardware_with_bfloat16(base, tmp_path, monkeypatch):
    register_adapter(base, tmp_path / "adapter", GENTLE)
    model = source.find_model("artifact:calls")
    assert measure_on_logits(base, tmp_path / "adapter", model.folder) == pytest.approx(1, abs=0.01)

    monkeypatch.setattr(precision, "get_local_machine", make_bfloat16_machine)
    monkeypatch.setattr(merge_to_disk, "write_merged", lambda *_, **__: pytest.fail("merged again"))
    assert source.find_model("artifact:calls").open().load().dtype == torch.float32
    assert source.find_model(str(base)).open().load().dtype == torch.bfloat16


@pytest.mark.integration
def test_batch_job_resumes_on_the_merge_of_its_plan(base, tmp_path):
    register_adapter(base, tmp_path / "adapter", GENTLE)
    job = decode_job(Document("job", {"kind": "generate", "name": "x", "model": "artifact:calls", "data": "a.jsonl"}))
    for revision in (None, "rounded"):
        model = source.find_model("artifact:calls", revision)
        write_json(tmp_path / "plan.json", {"model": {"source": model.source, "digest": model.digest}})
        assert keep_rounded_merges(job, tmp_path).model.revision == revision


@pytest.mark.integration
def test_further_training_gets_float32_and_a_stored_run_keeps_its_merge(base, tiny_data, tmp_path, monkeypatch):
    artifacts, parent = register_adapter(base, tmp_path / "adapter", GENTLE)
    rounded = source.find_model("artifact:calls", "rounded")
    widened = source.find_model("artifact:calls")
    assert rounded.digest != widened.digest

    def train(name: str):
        settings = {"name": name, "output__artifact": name, "model__dtype": "auto", "train__max_steps": 1}
        job = tiny_job(f"artifact:{parent.ref}", tiny_data, artifacts.store.location, **settings)
        result = run_here(job, tmp_path / "scratch")
        return job, artifacts.find(result.artifact)

    with monkeypatch.context() as patch:  # as in a release that never widened a merge
        patch.setattr(merge_rounding, "MIN_KEPT", 0.0)
        patch.setattr(source, "cache_root", lambda: tmp_path / "earlier-cache")
        _, old = train("old")
    job, new = train("new")
    assert (old.base["digest"], new.base["digest"]) == (rounded.digest, widened.digest)
    assert choose_dtype(job, prepare_training(job), [make_bfloat16_machine()], None)[0] == "float32"

    (run_folder(job).with_name("old") / "result.json").unlink()  # it has only its ending left to do
    for version, merge in ((old, rounded), (new, widened)):
        assert train(version.name)[1].id == version.id
        assert source.find_base(artifacts, version).folder == merge.folder
        assert source.find_job_model(job, [version.name]).digest == merge.digest

    endpoint = {"kind": "serve", "name": "both", "model": "artifact:old"}
    (plan,) = prepare_models(decode_job(Document("job", endpoint)), is_running=True).values()
    assert check_out(plan) == rounded.folder


def test_a_named_16_bit_type_stays_with_a_warning(tmp_path, caplog):
    (tmp_path / "config.json").write_text(json.dumps({FLOAT32_KEY: True, "dtype": "float32"}))
    assert (keep_merged_update("auto", tmp_path), caplog.messages) == ("float32", [])
    assert keep_merged_update("bfloat16", tmp_path) == "bfloat16"
    assert "model.dtype=auto" in caplog.text
