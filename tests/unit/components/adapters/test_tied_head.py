"""An adapter with a trained, tied output head leaves its base model and the other adapters as they are."""

from __future__ import annotations

import pytest
import torch
from transformers import GPT2Config, GPT2LMHeadModel

from lmray.components.adapters.lora import Lora
from lmray.models.loading.opened import attach_adapter
from tests.unit.components.adapters.parts import compute_logits, randomize


def make_base():
    """PEFT does not recognize its embedding, `wte`, by name."""
    torch.manual_seed(0)
    return GPT2LMHeadModel(GPT2Config(vocab_size=512, n_positions=64, n_embd=16, n_layer=1, n_head=2)).eval()


@pytest.mark.parametrize("names", [("lm_head", "ln_f"), ("ln_f", "lm_head"), ("wte", "ln_f")], ids="-".join)
def test_each_adapter_and_the_base_model_keep_their_logits(tmp_path, names):
    expected = {}
    model = make_base()
    for name in names:
        adapter = Lora(modules_to_save=(name,))
        trained = randomize(adapter.attach(make_base(), seed=0)).eval()
        adapter.save(trained, tmp_path / name)
        handle = f"adapter{len(expected)}"
        expected[handle] = compute_logits(trained)
        model = attach_adapter(model, tmp_path / name, handle)

    with model.disable_adapter():
        torch.testing.assert_close(compute_logits(model), compute_logits(make_base()))
    for handle, logits in expected.items():
        model.set_adapter(handle)
        torch.testing.assert_close(compute_logits(model), logits)
