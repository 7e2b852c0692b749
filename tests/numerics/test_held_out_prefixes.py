"""Held-out losses and decisions with shared prefixes equal those without, and fewer tokens run through the model."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace

import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoConfig, AutoModelForCausalLM

from lmray.components.adapters.prompt_tuning import PromptTuning
from lmray.components.methods.sft import Sft
from lmray.components.sharding.single import Single
from lmray.evaluate.decisions import read_next_logprobs
from lmray.evaluate.loss import example_losses, held_out_batches
from lmray.models.kernels.attention import VARLEN, has_varlen_attention, set_packed_attention
from lmray.models.rope import RopeScaling
from lmray.train.step.policy import Policy
from tests.cpu_kernels import use_cpu_kernels
from tests.numerics.test_prefix_sharing import MODEL_TYPES, SMALL, make_config, make_model, make_rows

OPTIONS = {"batch_size": 8, "pad_token_id": 0, "device": "cpu"}
QUICK = ("llama", "mistral")


def make_unpacked_rows():
    return [(example,) for row in make_rows() for example in row]


@contextmanager
def count_tokens(model):
    sizes = []
    with model.get_input_embeddings().register_forward_hook(lambda _, args, output: sizes.append(args[0].numel())):
        yield sizes


def check_same_outputs(model, rows):
    prompts = [example.input_ids.tolist() for row in rows for example in row]
    with count_tokens(model) as unshared:
        losses = example_losses(model, rows, **OPTIONS)
        logprobs = read_next_logprobs(model, prompts, (5, 9), **OPTIONS)
    with count_tokens(model) as shared:
        shared_losses = example_losses(model, rows, shares_prefixes=True, **OPTIONS)
        shared_logprobs = read_next_logprobs(model, prompts, (5, 9), shares_prefixes=True, **OPTIONS)

    assert shared_losses == [(pytest.approx(loss, rel=1e-5), count) for loss, count in losses]
    assert shared_logprobs == [pytest.approx(values, abs=1e-5) for values in logprobs]
    assert all(fewer < 0.8 * more for fewer, more in zip(shared, unshared, strict=True)), (shared, unshared)


@pytest.mark.parametrize(
    "model_type", [pytest.param(name, marks=[] if name in QUICK else [pytest.mark.slow]) for name in MODEL_TYPES]
)
def test_listed_architecture_is_exact(model_type):
    check_same_outputs(make_model(make_config(model_type), attn_implementation=None), make_unpacked_rows())


def test_packed_rows_and_a_model_with_dropout_are_exact():
    config = AutoConfig.for_model("llama", **SMALL, attention_dropout=0.5)
    check_same_outputs(make_model(config).train(), make_rows())


def test_dynamic_rope_is_exact():
    config = AutoConfig.for_model("llama", **SMALL, max_position_embeddings=40)  # two examples are longer
    RopeScaling(rope_type="dynamic", factor=4.0).apply(config)
    check_same_outputs(make_model(config), make_unpacked_rows())


@pytest.mark.skipif(not has_varlen_attention(), reason="this PyTorch has no `varlen_attn` with windows")
def test_varlen_attention_is_exact():
    model = make_model(make_config("qwen3"))
    set_packed_attention(model, VARLEN)
    with use_cpu_kernels() as calls:
        check_same_outputs(model, make_rows())
    assert calls


@pytest.mark.parametrize("kind", ["virtual tokens", "activated LoRA", "unlisted architecture"])
def test_nothing_is_shared_where_it_would_not_be_exact(kind):
    config = AutoConfig.for_model("stablelm" if kind == "unlisted architecture" else "llama", **SMALL)
    model = AutoModelForCausalLM.from_config(config)
    if kind == "virtual tokens":
        model = PromptTuning(num_virtual_tokens=2).attach(model, seed=0)
    if kind == "activated LoRA":
        model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", alora_invocation_tokens=[5]))

    ((_, batch),) = held_out_batches(model, make_unpacked_rows(), shares_prefixes=True, **OPTIONS)
    assert batch.prefix_tree is None


@pytest.mark.parametrize("changes_tokens", [False, True])
def test_an_objective_may_measure_the_model_on_other_tokens(changes_tokens):
    def measure(policy, batch):
        if changes_tokens:
            batch = replace(batch, input_ids_BT=batch.input_ids_BT.flip(1))
        return {"eval.own": policy.token_logprobs(batch)}

    model = make_model(make_config("llama"))
    parallel = Single().parallelize(model, lambda model: torch.optim.SGD(model.parameters()), "cpu")
    policy = Policy(parallel, replace(Sft().objective(), eval_metrics=measure), max_grad_norm=1.0)
    ((_, batch),) = held_out_batches(model, make_unpacked_rows(), shares_prefixes=True, **OPTIONS)

    with count_tokens(model) as sizes:
        expected = policy.evaluate_items(replace(batch, prefix_tree=None))
        found = policy.evaluate_items(batch)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-4)
    assert (sizes[1] < sizes[0]) != changes_tokens
