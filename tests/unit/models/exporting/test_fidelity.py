"""The comparison of a quantized model with its source: its figures against a naive twin, and what it refuses."""

from __future__ import annotations

import math

import pytest
import torch

from lmray.errors import ArtifactError
from lmray.models.exporting import fidelity
from lmray.models.exporting.fidelity import Comparison, check_fidelity, load_dequantized
from lmray.models.exporting.gguf_writer import write_gguf
from lmray.models.loading.load import load_model
from lmray.testing.tiny import tiny_model_folder, tiny_tokenizer

SEQUENCES = [list(range(5, 35)), list(range(90, 50, -1)), [7, 8, 9]]


def check(source, written, tmp_path):
    """Checks the `q8_0` file of the model in `written` against the one in `source`."""
    write_gguf(written, tmp_path / "model.gguf", type="q8_0", name="model")
    return check_fidelity(source, tmp_path / "model.gguf", "q8_0", SEQUENCES, where="here", hint="none")


def save_changed(source, target, change):
    model = load_model(source, "float32").requires_grad_(False)
    change(model)
    model.save_pretrained(target)
    tiny_tokenizer().save_pretrained(target)
    return target


@torch.no_grad()
def test_figures_are_those_of_loaded_models_on_the_ends_of_single_rows(tiny_model, tmp_path, monkeypatch):
    monkeypatch.setattr(fidelity, "MAX_POSITIONS", 30)
    write_gguf(tiny_model, tmp_path / "model.gguf", type="q8_0", name="model")
    original = load_model(tiny_model, "float32")
    quantized = load_model(tiny_model, "float32")
    load_dequantized(quantized, tmp_path / "model.gguf")
    p, q = (
        torch.cat([model(torch.tensor([ids])).logits[0, -10:] for ids in SEQUENCES]).double().softmax(-1)
        for model in (original, quantized)
    )
    kl = float((p * (p / q).log()).sum(-1).mean())
    uniform_kl = float((p * (p * p.shape[1]).log()).sum(-1).mean())

    measured = Comparison(tiny_model, SEQUENCES).measure(tmp_path / "model.gguf")
    rounding = 8 * torch.finfo(torch.float32).eps  # of log-probabilities, which are about -8
    assert measured.num_tokens == 23 and measured.kl == pytest.approx(kl, abs=rounding)
    assert measured.relative_kl == pytest.approx(kl / uniform_kl, abs=rounding)


def test_harm_is_seen_in_a_model_whose_distributions_are_nearly_uniform(tiny_model, tmp_path):
    flat = save_changed(tiny_model, tmp_path / "flat", lambda model: model.model.norm.weight.mul_(0.02))
    harmed = save_changed(flat, tmp_path / "harmed", lambda model: model.model.layers[1].mlp.up_proj.weight.neg_())
    assert check(flat, flat, tmp_path).relative_kl < 0.01
    with pytest.raises(ArtifactError, match="relative KL"):
        check(flat, harmed, tmp_path)
    assert Comparison(flat, SEQUENCES).measure(tmp_path / "model.gguf").kl < 0.01


def test_a_model_that_amplifies_any_error_may_lose_more(tmp_path):
    chaotic = tiny_model_folder(tmp_path / "chaotic", hidden_size=256, num_hidden_layers=3)
    assert check(chaotic, chaotic, tmp_path).relative_kl > fidelity.TOLERANCES["q8_0"].max_relative_kl


def test_outliers_that_the_scheme_cannot_hold_are_no_excuse(tiny_model, tmp_path):
    def add_outliers(model):  # the same function, but one weight in each block decides its scale
        for layer in model.model.layers:
            layer.post_attention_layernorm.weight[0] /= 1000
            layer.mlp.up_proj.weight[:, 0] *= 1000
            layer.mlp.gate_proj.weight[:, 0] *= 1000

    source = save_changed(tiny_model, tmp_path / "outliers", add_outliers)
    with pytest.raises(ArtifactError, match="relative KL"):
        check(source, source, tmp_path)


def test_nan_is_refused(tiny_model, tmp_path):
    broken = save_changed(tiny_model, tmp_path / "broken", lambda model: model.model.norm.weight.fill_(math.nan))
    with pytest.raises(ArtifactError, match="KL nan"):
        check(tiny_model, broken, tmp_path)
