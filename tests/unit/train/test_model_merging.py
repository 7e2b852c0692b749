"""A run that merges its adapter merges it into the original weights, and keeps a small update or warns."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file

from lmray.context import LocalContext
from lmray.errors import CapacityError
from lmray.methods.reward import Reward
from lmray.models import merge_rounding
from lmray.models.loading import lazy_model
from lmray.models.loading.classifier import add_score_head, load_classifier
from lmray.models.loading.load import load_model
from lmray.storage.store import run_folder
from lmray.testing.families import tiny_family_folder
from lmray.testing.jobs import run_here, tiny_job, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train.trainer import Trainer
from tests import pooling_models
from tests.support.ranks import train_ranks

pytestmark = pytest.mark.integration
IDS = torch.arange(3, 83).view(4, 20)
GENTLE = {"train__learning_rate": 2e-6, "train__max_steps": 3}


@pytest.fixture
def pairs(tmp_path) -> Path:
    rows = [{"prompt": f"say {n}", "chosen": f"red {n}", "rejected": "no", "topic": f"t{n % 4}"} for n in range(16)]
    return write_jsonl(tmp_path / "pairs.jsonl", rows)


@pytest.fixture
def bf16_model(tmp_path) -> Path:
    folder = tiny_model_folder(tmp_path / "base")
    load_model(folder, "bfloat16").save_pretrained(folder)
    return folder


@pytest.fixture
def warnings(monkeypatch) -> list[str]:
    messages = []
    monkeypatch.setattr(merge_rounding.logger, "warning", lambda text, *values: messages.append(text % values))
    return messages


def write_wide_llama(root: Path) -> Path:
    """A model whose rows hold NF4's blocks."""
    return tiny_model_folder(root / "base", hidden_size=64, intermediate_size=128, head_dim=16)


@torch.no_grad()
def score(job) -> torch.Tensor:
    return load_classifier(run_folder(job) / "model", device="cpu")(IDS).logits


def list_saved_dtypes(job) -> set[torch.dtype]:
    return {tensor.dtype for tensor in load_file(run_folder(job) / "model" / "model.safetensors").values()}


@pytest.mark.parametrize(
    ("family", "quantization", "merge"),
    [
        ("llama", "nf4", "streamed"),
        ("llama", "int8", "whole"),
        pytest.param("llama", "nf4", "by its finalizer", marks=pytest.mark.slow),
        pytest.param("qwen3_moe", "int8", "streamed", marks=pytest.mark.slow),
    ],
)
def test_reward_model_is_its_adapter_on_the_original_weights(pairs, tmp_path, monkeypatch, family, quantization, merge):
    pytest.importorskip("bitsandbytes")
    base = write_wide_llama(tmp_path) if family == "llama" else tiny_family_folder(tmp_path / "base", family)
    job = tiny_job(base, pairs, tmp_path / "store", method="reward", model__quantization=quantization)
    if merge == "whole":
        monkeypatch.setattr(lazy_model, "find_full_load_reason", lambda *_: "it is loaded whole")
    if merge == "by its finalizer":  # as for a plug-in
        monkeypatch.setattr(Reward, "saves_classifier", False)
    monkeypatch.setattr(Trainer, "gather_weights", lambda self: job.adapter.save(self.policy.model, tmp_path / "lora"))
    result = run_here(job, tmp_path / "scratch")

    attached = PeftModel.from_pretrained(add_score_head(load_model(base, "float32")), tmp_path / "lora")
    assert score(job).abs().max() > 0.01
    torch.testing.assert_close(score(job), attached(IDS).logits[:, -1])
    assert result.metrics["model.parameters"] == attached.merge_and_unload().num_parameters()


@pytest.mark.slow
@pytest.mark.parametrize(("sharding", "quantization"), [("ddp", "nf4"), ("fsdp2", None)])
def test_two_ranks_save_the_reward_model_of_one(pairs, tmp_path, sharding, quantization):
    base = write_wide_llama(tmp_path)
    settings = {"method": "reward", "model__quantization": quantization, "train__global_batch_size": 4}
    alone = tiny_job(base, pairs, tmp_path / "alone", **settings)
    shared = tiny_job(base, pairs, tmp_path / "shared", sharding=sharding, resources__workers=2, **settings)
    run_here(alone, tmp_path / "scratch")
    train_ranks(shared)
    torch.testing.assert_close(score(shared), score(alone), atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    ("changes", "dtype", "warns"),
    [
        ({}, torch.bfloat16, False),
        (GENTLE, torch.float32, False),
        (GENTLE | {"model__dtype": "bfloat16"}, torch.bfloat16, True),
    ],
)
def test_reward_model_keeps_a_small_update_or_warns(bf16_model, pairs, tmp_path, warnings, changes, dtype, warns):
    job = tiny_job(bf16_model, pairs, tmp_path / "store", method="reward", **changes)
    run_here(job, tmp_path / "scratch")
    assert list_saved_dtypes(job) == {dtype}
    assert len(warnings) == warns
    assert all("model.dtype=float32" in warning for warning in warnings)


@pytest.mark.slow
def test_merge_of_a_reward_model_reports_its_progress(bf16_model, pairs, tmp_path, monkeypatch):
    activities = set()
    monkeypatch.setattr(LocalContext, "report_progress", lambda _, what, done, total: activities.add(what))
    run_here(tiny_job(bf16_model, pairs, tmp_path / "store", method="reward"), tmp_path / "scratch")
    assert "writing weights" in activities


@pytest.mark.slow
def test_merge_before_quantizing_is_not_widened_on_a_full_disk(bf16_model, tiny_data, tmp_path, monkeypatch, warnings):
    def refuse(_list_needs):
        raise CapacityError("disk", "is full")

    monkeypatch.setattr("lmray.train.quantization.check_disk", refuse)
    output = {"artifact": "gentle", "quantize": "q8_0"}
    job = tiny_job(bf16_model, tiny_data, tmp_path / "store", output=output, **GENTLE)
    assert run_here(job, tmp_path / "scratch").artifact
    assert "bfloat16" in warnings[0]


@pytest.mark.slow
def test_reranker_keeps_a_small_update(tmp_path):
    base = pooling_models.save_model(tmp_path / "base", "reranker")
    load_model(base, "bfloat16", pooling="rerank").save_pretrained(base)
    job = pooling_models.make_job(base, tmp_path, **GENTLE)
    run_here(job, tmp_path / "scratch")
    assert list_saved_dtypes(job) == {torch.float32}


@pytest.mark.slow
@pytest.mark.parametrize("recovery", ["sliced", "masked"])
def test_pruned_model_stays_small_and_warns(bf16_model, tiny_data, tmp_path, warnings, recovery):
    method = {"name": "prune", "recovery": recovery, "multiple_of": 4}
    job = tiny_job(bf16_model, tiny_data, tmp_path / "store", method=method, **GENTLE)
    run_here(job, tmp_path / "scratch")
    assert list_saved_dtypes(job) == {torch.bfloat16}
    assert "train.learning_rate" in warnings[0]


@pytest.mark.slow
@pytest.mark.parametrize(("scheme", "warns"), [("merged", True), ("q8_0", False)])
def test_merge_before_quantizing_is_widened_or_warns(bf16_model, tiny_data, tmp_path, warnings, scheme, warns):
    output = {"artifact": "gentle", "quantize": scheme}
    run_here(tiny_job(bf16_model, tiny_data, tmp_path / "store", output=output, **GENTLE), tmp_path / "scratch")
    assert len(warnings) == warns
