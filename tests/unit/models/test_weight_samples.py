"""A damaged result is refused even where rounding hides the damage in its outputs, and no good result is refused."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch
from peft.tuners.lora import Linear
from safetensors.torch import load_file, save_file

from lmray.errors import ArtifactError
from lmray.models import probe_comparison
from lmray.models.kernels.lm_loss import IGNORE_INDEX, supervised_logits
from lmray.models.probe import Probe
from lmray.models.registration import Candidate, verify_model
from lmray.testing.jobs import run_here, tiny_job, tiny_rows, write_jsonl
from lmray.train.ending import probe
from lmray.train.saving import conversion
from tests import pooling_models

pytestmark = pytest.mark.integration

SLOW = pytest.mark.slow
GENTLE = {"model__dtype": "bfloat16", "train__learning_rate": 2e-4, "train__max_steps": 3}
"""The outputs of such a run differ from the base model's by far less than the 3 % that rounding is allowed."""
BEST = {"train__load_best_model_at_end": True, "train__eval_steps": 1}


@pytest.fixture
def train(wide_model, tiny_data, tmp_path):
    def train_candidate(name: str = "run", data: Path = tiny_data, **changes) -> Candidate:
        if "model__quantization" in changes:
            pytest.importorskip("bitsandbytes")
        job = tiny_job(wide_model, data, tmp_path / name, **GENTLE | changes)
        return Candidate.from_details(run_here(job, tmp_path / name / "scratch").details)

    return train_candidate


def get_weights_path(candidate: Candidate) -> Path:
    assert isinstance(candidate.folder, Path)
    (path,) = candidate.folder.glob("*.safetensors")
    return path


def read_weights(path: Path) -> dict[str, torch.Tensor]:
    return {name: weight.clone() for name, weight in load_file(path).items()}


def write_weights(candidate: Candidate, weights: dict[str, torch.Tensor]) -> None:
    path = get_weights_path(candidate)
    path.unlink()
    save_file(weights, path, {"format": "pt"})


def assert_refused(candidate: Candidate, match: str = "not the model that was trained") -> None:
    with pytest.raises(ArtifactError, match=match):
        verify_model(candidate, storage=None)


def assert_accepted(candidate: Candidate) -> None:
    assert verify_model(candidate, storage=None).difference is not None


ADAPTERS = {
    "lora": {},
    "plain": {"model__kernels": "plain"},
    "qlora": {"model__quantization": "nf4"},
    "loftq": {"model__quantization": "nf4", "adapter__init_lora_weights": "loftq"},
    "dora": {"adapter__use_dora": True},
    "pissa": {"adapter__init_lora_weights": "pissa", "adapter__use_rslora": True},
    "head": {"adapter__modules_to_save": ["lm_head"], "adapter__freeze_a": True},
    "averaged_best": {"train__weight_averaging": {"last_fraction": 1.0}, **BEST},
    "adalora": {"adapter": {"name": "adalora", "init_r": 4, "target_r": 2}},
    "ia3": {"adapter": "ia3", "train__learning_rate": 5e-3},
    "prompt": {"adapter": "prompt_tuning", "data__packing": False},
}


@pytest.mark.parametrize("name", [name if name == "lora" else pytest.param(name, marks=SLOW) for name in ADAPTERS])
def test_an_erased_and_a_halved_adapter_are_refused(train, name):
    candidate = train(**ADAPTERS[name])
    assert_accepted(candidate)

    trained = read_weights(get_weights_path(candidate))
    for factor in (0.0, 0.5):
        write_weights(candidate, {key: weight * (1 if "lora_A" in key else factor) for key, weight in trained.items()})
        assert_refused(candidate)


def test_the_adapter_of_another_run_is_refused(train):
    candidate = train()
    other = train("other", train__max_steps=2)
    write_weights(candidate, read_weights(get_weights_path(other)))
    assert_refused(candidate, match=r"lora_[AB]")


def test_an_adapter_with_half_its_scale_is_refused(train):
    candidate = train()
    config = get_weights_path(candidate).with_name("adapter_config.json")
    config.write_text(json.dumps(json.loads(config.read_text()) | {"lora_alpha": 4}))
    assert_refused(candidate, match=r"scaled by 1\s+allowed: 2")


@pytest.mark.parametrize("adapter", ["full", "lisa"])
def test_a_full_model_without_its_update_is_refused(train, wide_model, adapter):
    candidate = train(adapter=adapter)
    assert_accepted(candidate)
    base = read_weights(wide_model / "model.safetensors")
    write_weights(candidate, {name: weight.bfloat16() for name, weight in base.items()})
    assert_refused(candidate)


@pytest.mark.parametrize("factor", [1.0, 0.5, 0.0])
@pytest.mark.parametrize(
    "kind", ["reward", pytest.param("reward_on_nf4", marks=SLOW), pytest.param("embed", marks=SLOW)]
)
def test_a_merge_must_hold_the_whole_adapter(train, tmp_path, monkeypatch, kind, factor):
    write_merged = conversion.write_merged

    def merge_scaled(base, adapter, target, **options):
        scaled = shutil.copytree(adapter, tmp_path / "scaled", dirs_exist_ok=True)
        weights = read_weights(adapter / "adapter_model.safetensors")
        weights = {name: weight * (factor if "lora_B" in name else 1) for name, weight in weights.items()}
        save_file(weights, scaled / "adapter_model.safetensors")
        return write_merged(base, scaled, target, **options)

    monkeypatch.setattr(conversion, "write_merged", merge_scaled)
    if kind == "embed":
        job = pooling_models.make_job(pooling_models.save_model(tmp_path / "base", "encoder"), tmp_path, **GENTLE)
        candidate = Candidate.from_details(run_here(job, tmp_path / "scratch").details)
    else:
        pairs = [{"chosen": row.pop("completion"), "rejected": "no", **row} for row in tiny_rows()]
        changes = {"model__quantization": "nf4"} if kind == "reward_on_nf4" else {}
        candidate = train(data=write_jsonl(tmp_path / "pairs.jsonl", pairs), method="reward", **changes)

    if factor == 1:
        assert_accepted(candidate)
    else:
        assert_refused(candidate)


def test_the_effect_finds_an_adapter_that_has_its_weights_and_is_half_applied(train, monkeypatch):
    candidate = train(train__learning_rate=6e-3)
    assert_accepted(candidate)

    forward = Linear.forward
    monkeypatch.setattr(Linear, "forward", lambda layer, x: (forward(layer, x) + layer.base_layer(x)) / 2)
    assert_refused(candidate, match="of the adapter's effect")


@SLOW
@pytest.mark.parametrize("name", ["qlora", "dora", "head", "adalora", "ia3"])
def test_trainer_and_saved_model_agree_without_the_adapter(train, monkeypatch, name):
    candidate = train(**ADAPTERS[name], model__dtype="float32")
    check_effect = mock.Mock()
    monkeypatch.setattr(probe_comparison, "_check_effect", check_effect)
    assert_accepted(candidate)

    _, stored, _, run_base = check_effect.call_args.args
    assert run_base().tolist() == pytest.approx(stored.base_outputs, abs=1e-4)
    assert stored.outputs != pytest.approx(stored.base_outputs, abs=1e-4)


def test_a_probe_of_an_earlier_release_is_compared_by_its_outputs(train):
    candidate = train()
    assert candidate.probe is not None
    fields = json.loads(candidate.probe.read_text())
    earlier = {name: fields[name] for name in ("task", "rows", "outputs", "dtype", "bits", "rope", "is_advisory")}
    candidate.probe.write_text(json.dumps(earlier))
    assert_accepted(candidate)

    stored = Probe.read(candidate.probe)
    replace(stored, outputs=[2 * output for output in stored.outputs]).save(candidate.probe)
    assert_refused(candidate, match="outputs differ")


def test_an_error_at_the_attention_sink_does_not_refuse_a_model(train, monkeypatch):
    def spoil_first_position(model, inputs, labels_BT):
        logits_NV, targets_N = supervised_logits(model, inputs, labels_BT)
        positions_N = (labels_BT[:, 1:] != IGNORE_INDEX).nonzero()[:, 1]
        logits_NV[positions_N == 0, targets_N[positions_N == 0]] -= 100
        return logits_NV, targets_N

    with monkeypatch.context() as patch:
        patch.setattr("lmray.models.probe.supervised_logits", spoil_first_position)
        candidate = train()
    assert_accepted(candidate)


def test_the_sampled_weights_stay_within_their_budget(train, wide_model, monkeypatch):
    monkeypatch.setattr(probe, "MAX_GATHERED_VALUES", 40_000)
    candidate = train(adapter="full")
    assert candidate.probe is not None
    sizes = {name: weight.numel() for name, weight in load_file(wide_model / "model.safetensors").items()}
    sampled = [sizes[sample.name] for sample in Probe.read(candidate.probe).weights]
    assert 4096 <= sum(sampled) <= 40_000 < sum(sizes.values())
