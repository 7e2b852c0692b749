"""A merge knows how much of an adapter it rounds away, and says so wherever it happens."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file, save_file

from lmray.cli import main
from lmray.components.adapters.ia3 import Ia3
from lmray.components.adapters.lora import Lora
from lmray.models import merge_rounding
from lmray.models.exporting.export import export
from lmray.models.loading import lazy_model, merge_to_disk, source
from lmray.models.loading.load import load_model
from lmray.models.loading.merge_to_disk import write_merged
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder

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
def test_export_warns_with_a_command_that_keeps_the_update(base, tmp_path, monkeypatch, warnings):
    export(*register_adapter(base, tmp_path / "adapter", GENTLE), tmp_path / "rounded")
    (command,) = re.findall(r"`lmray (.*?)`", warnings.pop())
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit):
        main(shlex.split(command))
    assert not warnings
    assert measure_on_logits(base, tmp_path / "adapter", tmp_path / "merged-float32") == pytest.approx(1, abs=0.01)


@pytest.mark.integration
def test_gguf_export_is_measured_in_the_type_of_its_file(base, tmp_path, warnings):
    registered = register_adapter(base, tmp_path / "adapter", GENTLE / 8)
    export(*registered, tmp_path / "f32", "gguf", gguf_type="f32")
    assert not warnings
    export(*registered, tmp_path / "f16", "gguf", gguf_type="f16")
    assert " float16" in warnings[0]
    assert "--gguf-type f32" in warnings[0]


def test_cached_merge_warns_once_in_each_process(base, tmp_path, monkeypatch, warnings):
    _, artifact = register_adapter(base, tmp_path / "adapter", GENTLE)
    source.find_model("artifact:calls")
    source.find_model("artifact:calls")
    (first,) = warnings
    assert artifact.ref in first

    source._warn_of_rounding.cache_clear()
    monkeypatch.setattr(merge_to_disk, "write_merged", lambda *_, **__: pytest.fail("merged again"))
    source.find_model("artifact:calls")
    assert warnings == [first, first]
