"""A run that merges its adapter merges it into the original weights, and keeps a small update or warns."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file

from lmray.components.methods.reward import Reward
from lmray.context import LocalContext
from lmray.errors import ArtifactError, CapacityError
from lmray.models.exporting.export import export
from lmray.models.loading import lazy_model, merge_to_disk
from lmray.models.loading.classifier import add_score_head, load_classifier, to_classifier
from lmray.models.loading.load import load_model
from lmray.models.loading.opened import OpenedModel
from lmray.models.merge_rounding import needs_float32
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.runs.checkpoints import checkpoint_name, list_names
from lmray.store.storage.files import folder_digests, make_temporary_path
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.families import tiny_family_folder
from lmray.testing.jobs import curve, run_here, tiny_job, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train.ending import final_evaluation
from lmray.train.planning import precision
from lmray.train.saving.conversion import Converter
from lmray.train.trainer import Trainer
from tests import pooling_models
from tests.support.ranks import train_ranks

pytestmark = pytest.mark.integration
IDS = torch.arange(3, 83).view(4, 20)
MASKED = {"name": "prune", "recovery": "masked", "multiple_of": 4}
SLICED = MASKED | {"recovery": "sliced"}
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


def write_wide_llama(root: Path) -> Path:
    """A model whose rows hold NF4's blocks."""
    return tiny_model_folder(root / "base", hidden_size=64, intermediate_size=128, head_dim=16)


@torch.no_grad()
def score(job) -> torch.Tensor:
    return load_classifier(run_folder(job) / "model", device="cpu")(IDS).logits


def list_warnings(result) -> list[str]:
    assert result.status == "succeeded"
    # A tiny model is also warned of because it hardly ends its turn.
    return [warning for warning in result.details.get("warnings", []) if "chatml_eos" not in warning]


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
        inherited = Reward.finalizer
        monkeypatch.setattr(Reward, "finalizer", lambda self: inherited(self))
        monkeypatch.delattr(Converter, "merge")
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
def test_reward_model_keeps_a_small_update_or_warns(bf16_model, pairs, tmp_path, changes, dtype, warns):
    job = tiny_job(bf16_model, pairs, tmp_path / "store", method="reward", **changes)
    warnings = list_warnings(run_here(job, tmp_path / "scratch"))
    assert list_saved_dtypes(job) == {dtype}
    assert len(warnings) == warns
    assert all("model.dtype=float32" in warning for warning in warnings)


@pytest.mark.parametrize("merge", ["merge_and_unload", "unload"])
def test_own_merge_of_a_plugin_keeps_a_small_update_or_is_refused(bf16_model, pairs, tmp_path, monkeypatch, merge):
    class Finalizer:
        def finalize(self, adapted, dtype):
            return to_classifier(getattr(adapted, merge)().to(dtype))

        def write_metadata(self, folder, model, parent):
            pass

    monkeypatch.setattr(Reward, "finalizer", lambda self: Finalizer())
    job = tiny_job(bf16_model, pairs, tmp_path / "store", method="reward", **GENTLE)
    if merge == "unload":
        with pytest.raises(ArtifactError, match="about 0%"):
            run_here(job, tmp_path / "scratch")
        assert not (run_folder(job) / "model").exists()
    else:
        assert not list_warnings(run_here(job, tmp_path / "scratch"))
        assert list_saved_dtypes(job) == {torch.float32}
        assert needs_float32(run_folder(job) / "model")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["prune", "atp"])
def test_masks_of_a_plugin_are_not_taken_for_a_wrong_merge(tiny_model, tiny_data, tmp_path, monkeypatch, name):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", method=MASKED | {"name": name}, train__max_steps=4)
    inherited = type(job.method).make_callback
    monkeypatch.setattr(type(job.method), "make_callback", lambda *args, **options: inherited(*args, **options))
    assert run_here(job, tmp_path / "scratch").status == "succeeded"


@pytest.mark.slow
@pytest.mark.parametrize("activity", ["writing weights", "merging layers", "pruning layers"])
def test_stopped_conversion_leaves_no_model_and_resumes(tiny_model, tiny_data, tmp_path, monkeypatch, activity):
    if activity == "merging layers":
        monkeypatch.setattr(lazy_model, "find_full_load_reason", lambda *_: "it is loaded whole")
    straight = tiny_job(tiny_model, tiny_data, tmp_path / "straight", method=MASKED, train__max_steps=2)
    job = straight.changed({"storage": str(tmp_path / "stopped")})
    folder = run_folder(job)
    run_here(straight, tmp_path / "scratch")

    reported = []
    with monkeypatch.context() as patch:
        patch.setattr(LocalContext, "report_progress", lambda _, what, done, total: reported.append(what))
        patch.setattr(LocalContext, "is_stop_requested", lambda _: activity in reported)
        assert run_here(job, tmp_path / "scratch").status == "stopped"
    assert reported.count(activity) == 1 and reported[-1] == activity
    assert not (folder / "model").exists() and not list(folder.glob(".*.tmp"))

    make_temporary_path(folder / "merged").mkdir()  # as a kill leaves it
    run_here(job, tmp_path / "scratch")
    assert folder_digests(folder / "model") == folder_digests(run_folder(straight) / "model")
    assert not list(folder.glob(".*.tmp"))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["encoder", "reranker", "sliced", "masked"])
def test_wrong_merge_is_refused(tiny_model, tiny_data, tmp_path, monkeypatch, kind):
    if kind in ("sliced", "masked"):
        job = tiny_job(tiny_model, tiny_data, tmp_path / "store", method=MASKED | {"recovery": kind})
    else:
        job = pooling_models.make_job(pooling_models.save_model(tmp_path / "base", kind), tmp_path)
    monkeypatch.setattr(merge_to_disk, "_read_merged", lambda name, _layer, readers, *_: readers[name]())
    with pytest.raises(ArtifactError, match="differ") as caught:
        run_here(job, tmp_path / "scratch")
    assert not (run_folder(job) / "model").exists()
    assert f"`{job.name}`" in caught.value.where and "checkpoint" in caught.value.hint
    assert list_names(run_folder(job))[-1] == checkpoint_name(job.train.max_steps)


@pytest.mark.parametrize("module", ["my_plugin", "lmray.components.methods.new_method"])
def test_own_finalizer_is_used_wherever_it_is_defined(monkeypatch, module):
    assert not Reward().has_own_conversion
    monkeypatch.setattr(Reward.finalizer, "__module__", module)
    assert Reward().has_own_conversion


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["encoder", "sliced"])
def test_fully_tuned_model_is_scored_without_its_master_weights(tiny_model, tiny_data, tmp_path, monkeypatch, kind):
    settings = {"adapter": "full", "model__dtype": "bfloat16", "train__max_steps": 1, "evaluate__base": False}
    if kind == "sliced":
        method = MASKED | {"recovery": kind}
        job = tiny_job(tiny_model, tiny_data, tmp_path / "store", method=method, evaluate__tasks=["loss"], **settings)
    else:
        base = pooling_models.save_model(tmp_path / "base", kind)
        job = pooling_models.make_job(base, tmp_path, evaluate__tasks=["retrieval"], **settings)
    evaluate = Mock(wraps=final_evaluation.evaluate_model)
    monkeypatch.setattr(final_evaluation, "evaluate_model", evaluate)
    run_here(job, tmp_path / "scratch")

    saved = load_model(run_folder(job) / "model", "bfloat16", pooling=job.method.pooling)
    torch.testing.assert_close(evaluate.call_args.args[0].state_dict(), saved.state_dict(), atol=0, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "quantization"), [("decoder", "nf4"), ("reranker", "int8")])
def test_pooling_model_is_its_adapter_on_the_original_weights(tmp_path, monkeypatch, kind, quantization):
    pytest.importorskip("bitsandbytes")
    monkeypatch.setattr(pooling_models, "WIDTH", 64)
    monkeypatch.setattr(pooling_models, "SIZES", pooling_models.SIZES | {"hidden_size": 64, "num_attention_heads": 8})
    base = pooling_models.save_model(tmp_path / "base", kind)
    job = pooling_models.make_job(base, tmp_path, model__quantization=quantization, output={"artifact": "tuned"})
    monkeypatch.setattr(Trainer, "gather_weights", lambda self: job.adapter.save(self.policy.model, tmp_path / "lora"))
    assert run_here(job, tmp_path / "scratch").artifact

    original = load_model(base, "float32", pooling=job.method.pooling)
    saved = load_model(run_folder(job) / "model", "float32", pooling=job.method.pooling)
    assert not torch.allclose(saved(IDS)[0], original(IDS)[0], atol=1e-3)
    expected = PeftModel.from_pretrained(original, tmp_path / "lora").merge_and_unload()
    torch.testing.assert_close(saved.state_dict(), expected.state_dict())


@pytest.mark.slow
@pytest.mark.parametrize("recovery", ["sliced", "masked"])
def test_layers_of_different_widths_keep_their_trained_loss(tiny_model, tiny_data, tmp_path, recovery):
    method = MASKED | {"recovery": recovery, "shape": "hetero"}
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", method=method, evaluate={"tasks": ["loss"]})
    result = run_here(job, tmp_path / "scratch")
    assert result.metrics["eval.loss"] == pytest.approx(curve(job, "eval.loss")[-1], abs=1e-5)
    assert result.metrics["model.parameters"] == load_model(run_folder(job) / "model", "float32").num_parameters()


@pytest.mark.slow
def test_fully_tuned_model_is_narrowed_only_if_pruned(bf16_model, tiny_data, pairs, tmp_path):
    reward = tiny_job(bf16_model, pairs, tmp_path / "reward", method="reward", adapter="full", **GENTLE)
    pruned = tiny_job(
        bf16_model, tiny_data, tmp_path / "pruned", method=MASKED | {"recovery": "sliced"}, adapter="full"
    )
    for job, dtype in [(reward, torch.float32), (pruned, torch.bfloat16)]:
        run_here(job, tmp_path / "scratch")
        assert list_saved_dtypes(job) == {dtype}


@pytest.mark.slow
def test_merge_before_quantizing_is_not_widened_on_a_full_disk(bf16_model, tiny_data, tmp_path, monkeypatch):
    def refuse(_list_needs):
        raise CapacityError("disk", "is full")

    monkeypatch.setattr("lmray.train.ending.quantization.check_disk", refuse)
    output = {"artifact": "gentle", "quantize": "q8_0"}
    job = tiny_job(bf16_model, tiny_data, tmp_path / "store", output=output, **GENTLE)
    warnings = list_warnings(run_here(job, tmp_path / "scratch"))
    assert "bfloat16" in warnings[0]


@pytest.mark.slow
def test_reranker_keeps_a_small_update(tmp_path):
    base = pooling_models.save_model(tmp_path / "base", "reranker")
    load_model(base, "bfloat16", pooling="rerank").save_pretrained(base)
    job = pooling_models.make_job(base, tmp_path, **GENTLE)
    run_here(job, tmp_path / "scratch")
    assert list_saved_dtypes(job) == {torch.float32}


def measure_unrounded_share(folder: Path) -> float:
    """The share of the query weights in `folder` that bfloat16 cannot hold, as `dtype: auto` loads them."""
    model = OpenedModel.from_folder(folder).load()
    weight = model.model.layers[0].self_attn.q_proj.weight
    return float((weight.bfloat16().float() != weight.float()).float().mean())


@pytest.mark.parametrize(
    ("method", "changes"),
    [
        (MASKED, {}),
        pytest.param(SLICED, {}, marks=pytest.mark.slow),
        pytest.param(MASKED | {"shape": "hetero"}, {}, marks=pytest.mark.slow),
        pytest.param(SLICED | {"name": "atp", "search": "joint"}, {"train__max_steps": 6}, marks=pytest.mark.slow),
    ],
)
def test_pruned_model_keeps_a_small_update(bf16_model, tiny_data, tmp_path, monkeypatch, method, changes):
    monkeypatch.setattr(precision, "choose_common_dtype", lambda *_, **__: ("bfloat16", "as on a GPU"))
    evaluate = Mock(wraps=final_evaluation.evaluate_model)
    monkeypatch.setattr(final_evaluation, "evaluate_model", evaluate)
    settings = {"model__dtype": "auto", "evaluate": {"tasks": ["loss"], "base": False}, "output": {"artifact": "small"}}
    job = tiny_job(bf16_model, tiny_data, tmp_path / "store", method=method, **(GENTLE | settings | changes))
    result = run_here(job, tmp_path / "scratch")

    assert not [warning for warning in list_warnings(result) if "rounding" in warning]
    assert measure_unrounded_share(run_folder(job) / "model") > 0.9
    assert {weight.dtype for weight in evaluate.call_args.args[0].parameters()} == {torch.float32}
    assert result.metrics["model.bytes"] > 4 * result.metrics["model.parameters"]
    if method.get("search") == "joint":
        assert measure_unrounded_share(run_folder(job) / "pruned") > 0.9

    artifacts = Artifacts(open_store(job.storage))
    export(artifacts, artifacts.find("small"), tmp_path / "exported")
    assert needs_float32(tmp_path / "exported")


@pytest.mark.slow
@pytest.mark.parametrize("method", [SLICED, MASKED])
def test_pruned_model_keeps_the_16_bits_that_its_job_names(bf16_model, tiny_data, tmp_path, method):
    job = tiny_job(bf16_model, tiny_data, tmp_path / "store", method=method, model__dtype="bfloat16", **GENTLE)
    warnings = list_warnings(run_here(job, tmp_path / "scratch"))
    assert list_saved_dtypes(job) == {torch.bfloat16}
    assert "train.learning_rate" in warnings[0]


@pytest.mark.slow
def test_fully_tuned_pruned_model_keeps_a_small_update(bf16_model, tiny_data, tmp_path):
    job = tiny_job(bf16_model, tiny_data, tmp_path / "store", method=SLICED, adapter="full", **GENTLE)
    run_here(job, tmp_path / "scratch")
    assert needs_float32(run_folder(job) / "model")
    assert measure_unrounded_share(run_folder(job) / "model") > 0.9


@pytest.mark.slow
@pytest.mark.parametrize(("scheme", "warns"), [("merged", False), ("q8_0", False), ("bf16", True)])
def test_merge_before_quantizing_is_widened_or_warns(bf16_model, tiny_data, tmp_path, scheme, warns):
    output = {"artifact": "gentle", "quantize": scheme}
    job = tiny_job(bf16_model, tiny_data, tmp_path / "store", output=output, **GENTLE)
    assert len(list_warnings(run_here(job, tmp_path / "scratch"))) == warns
    assert needs_float32(run_folder(job) / job.result_folder) == (scheme == "merged")
