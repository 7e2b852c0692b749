"""LoRA with its scale and sums folded into matmuls gives PEFT's loss and gradients."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import AutoModelForCausalLM

from lmray.components.adapters.lora import Lora
from lmray.components.methods.sft import Sft
from lmray.components.sharding.single import Single
from lmray.data.batching.batch import collate
from lmray.job import TrainArgs
from lmray.models.kernels.folded_lora import FoldedLora
from lmray.models.loading.load import load_model
from lmray.testing.families import CONFIGS
from lmray.train.model import make_loss_contexts
from lmray.train.step.policy import MicroBatches, Policy
from tests.numerics.test_prefix_sharing import make_config, make_model, make_rows
from tests.twins import MARGIN

BATCH = collate([(example,) for row in make_rows()[:2] for example in row], pad_token_id=0)
QUICK = ("qwen2", "gpt2")  # biases; transposed weights
ADAPTERS = {
    "odd scale": Lora(r=4, lora_alpha=7),
    "rslora, some layers": Lora(r=3, use_rslora=True, target_modules=("q_proj", "down_proj")),
    "dropout": Lora(r=4, lora_dropout=0.3),
}


def make_policy(model, *, folds: bool, checkpoints: bool = True) -> Policy:
    parallel = Single().parallelize(model, lambda model: torch.optim.SGD(model.parameters()), "cpu")
    folded = FoldedLora(model) if folds else None
    assert folded is None or folded.layers
    contexts = make_loss_contexts(TrainArgs(gradient_checkpointing=checkpoints), model, None, None, folded)
    return Policy(parallel, Sft().objective(), max_grad_norm=1.0, loss_contexts=contexts)


def compute_step(model, **options) -> torch.Tensor:
    """The loss and all gradients of two micro-batches."""
    model.zero_grad()
    torch.manual_seed(0)
    loss = make_policy(model, **options).forward_backward(MicroBatches([BATCH, BATCH]))
    gradients = [weight.grad.flatten() for weight in model.parameters() if weight.grad is not None]
    return torch.cat([loss.float()[None], *gradients])


def attach(adapter: Lora, model):
    model = adapter.attach(model.requires_grad_(False), seed=0)
    torch.manual_seed(0)
    for weight in model.parameters():
        if weight.requires_grad:
            torch.nn.init.normal_(weight, std=0.1)
    return model


def check_equal(model, **options) -> None:
    expected, found = (compute_step(model, folds=folds, **options) for folds in (False, True))
    assert float(found[0]) == pytest.approx(float(expected[0]), abs=1e-5)
    assert (found - expected)[1:].abs().max() <= 1e-5 * expected[1:].abs().max()


@pytest.mark.parametrize(
    "model_type",
    [pytest.param(name, marks=[] if name in QUICK else [pytest.mark.slow]) for name in ("qwen2", *CONFIGS)],
)
def test_architecture_matches_peft(model_type):
    check_equal(make_model(make_config(model_type)))


@pytest.mark.parametrize("checkpoints", [False, True])
@pytest.mark.parametrize("adapter", ADAPTERS.values(), ids=ADAPTERS)
def test_adapter_settings_match_peft(adapter, checkpoints):
    check_equal(attach(adapter, AutoModelForCausalLM.from_config(make_config("qwen3"))), checkpoints=checkpoints)


@pytest.mark.integration
@pytest.mark.parametrize("quantization", ["nf4", "int8"])
def test_quantized_base_matches_peft(wide_model, quantization):
    model = attach(ADAPTERS["odd scale"], load_model(wide_model, "float32", quantization=quantization))
    expected, found = (compute_step(model, folds=folds) for folds in (False, True))
    # LLM.int8() rounds activations to 8 bits, which turns a difference in the last bit into one of 1 in 127.
    assert (found - expected)[1:].norm() <= (1e-5 if quantization == "nf4" else 1 / 127) * expected[1:].norm()


def test_bfloat16_errs_no_more_than_peft():
    def compute(dtype, folds):
        torch.manual_seed(0)
        base = AutoModelForCausalLM.from_config(make_config("qwen3"), dtype=torch.bfloat16).to(dtype)
        base.config.dtype = dtype
        return compute_step(attach(ADAPTERS["odd scale"], base), folds=folds)[1:]

    exact = compute(torch.float32, False)
    stock, folded = ((compute(torch.bfloat16, folds) - exact).norm() for folds in (False, True))
    assert 0 < folded <= MARGIN * stock < 0.1 * exact.norm()


def test_reference_model_and_later_weights_are_seen():
    model = make_model(make_config("qwen3"))
    stock, folded = (make_policy(model, folds=folds) for folds in (False, True))

    def compute_both(policy, batch):
        return torch.stack([policy.token_logprobs(batch), policy.token_logprobs(batch, reference=True)])

    for _ in range(2):
        expected = stock.loss_no_grad(BATCH, compute_both)
        assert (expected[0] - expected[1]).abs().max() > 0.01
        torch.testing.assert_close(folded.loss_no_grad(BATCH, compute_both), expected)
        folded.step([BATCH], learning_rate=0.5)


def test_a_pass_without_gradient_inside_a_loss_keeps_the_gradient():
    model = make_model(make_config("qwen3"))
    expected, policy = compute_step(model, folds=False), make_policy(model, folds=True)
    stock = policy.objective.loss
    policy.objective = replace(
        policy.objective, loss=lambda *args: 0 * policy.logprobs_no_grad(BATCH)[0] + stock(*args)
    )
    model.zero_grad()
    policy.forward_backward(MicroBatches([BATCH, BATCH]))
    found = torch.cat([weight.grad.flatten() for weight in model.parameters() if weight.requires_grad])
    assert (found - expected[1:]).abs().max() <= 1e-5 * expected[1:].abs().max()


def test_variants_stay_with_peft():
    model = attach(Lora(use_dora=True), AutoModelForCausalLM.from_config(make_config("qwen3")))
    assert FoldedLora(model).layers == []


def test_host_work_of_recomputation_is_linear_in_depth(monkeypatch):
    def count_visits(num_layers: int) -> int:
        config = make_config("llama")
        config.num_hidden_layers = num_layers
        policy = make_policy(attach(Lora(), AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)), folds=True)
        visits, named_modules = [], torch.nn.Module.named_modules
        with monkeypatch.context() as patch:
            patch.setattr(torch.nn.Module, "named_modules", lambda *a, **k: visits.append(1) or named_modules(*a, **k))
            policy.forward_backward(MicroBatches([BATCH]))
        return len(visits)

    one, two, three = map(count_visits, (1, 2, 3))
    assert three - two == two - one > 0


def test_the_last_matmul_of_a_layer_is_not_recomputed():
    class CountMatmuls(TorchDispatchMode):
        def __torch_dispatch__(self, op, types, args=(), kwargs=None):
            if op.overloadpacket in (torch.ops.aten.mm, torch.ops.aten.addmm_):
                shapes[tuple(args[-1].shape), args[-1].is_contiguous()] += 1
            return op(*args, **(kwargs or {}))

    config, shapes = make_config("llama"), Counter()
    policy = make_policy(make_model(config), folds=True)
    with CountMatmuls():
        policy.forward_backward(MicroBatches([BATCH]))
    down, gate_or_up = (config.intermediate_size, config.hidden_size), (config.hidden_size, config.intermediate_size)
    assert shapes[down, False] == config.num_hidden_layers
    assert shapes[gate_or_up, False] == 2 * 2 * config.num_hidden_layers
