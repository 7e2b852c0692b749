"""A 16-bit LayerNorm takes the float32 hidden states that trained embeddings give."""

from __future__ import annotations

from copy import deepcopy

import pytest
import torch
from transformers import AutoModelForCausalLM

from lmray.components.adapters.lora import Lora
from lmray.components.adapters.partial import Partial
from lmray.components.adapters.prompt_tuning import PromptTuning
from lmray.models.precision import cast_weights, mixed_precision
from lmray.testing.families import CONFIGS

ADAPTERS = [Lora(modules_to_save=("wte",)), Partial(train_layers=("*.wpe.*",)), PromptTuning()]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("adapter", ADAPTERS, ids=lambda adapter: adapter.name)
def test_trained_embeddings_give_the_loss_of_float32(adapter, dtype):
    original = AutoModelForCausalLM.from_config(CONFIGS["gpt2"]({}))
    original.transformer.ln_f.bias = None  # as in architectures whose norms have none
    narrow = adapter.attach(cast_weights(deepcopy(original), dtype), seed=0)
    wide = adapter.attach(original, seed=0)
    ids = torch.arange(3, 15)[None]

    with mixed_precision(narrow):
        loss = narrow(input_ids=ids, labels=ids).loss
    loss.backward()

    assert loss.item() == pytest.approx(wide(input_ids=ids, labels=ids).loss.item(), rel=torch.finfo(dtype).eps)
    assert all(weight.grad.isfinite().all() for weight in narrow.parameters() if weight.requires_grad)
