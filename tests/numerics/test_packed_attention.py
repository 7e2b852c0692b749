"""`varlen` and FlexAttention give the loss and gradients of eager attention on separate examples: packed, and with
shared prefixes. On a CPU, with stand-ins for the kernels."""

from __future__ import annotations

import pytest
import torch
from transformers import AutoConfig

from lmray.components.methods.sft import Sft
from lmray.components.sharding.single import Single
from lmray.data.batching.batch import collate
from lmray.data.batching.prefix_sharing import PrefixSharing
from lmray.evaluate.loss import example_losses
from lmray.job import TrainArgs
from lmray.models import layers
from lmray.models.kernels.attention import FLEX, VARLEN, has_varlen_attention, set_packed_attention
from lmray.models.kernels.packing_support import probe_packing_support
from lmray.train.model import make_loss_contexts
from lmray.train.step.policy import MicroBatches, Policy
from tests.cpu_kernels import use_cpu_kernels
from tests.numerics.test_prefix_sharing import MODEL_TYPES, SMALL, make_config, make_model, make_rows

pytestmark = pytest.mark.skipif(not has_varlen_attention(), reason="this PyTorch has no `varlen_attn` with windows")
QUICK = ("qwen3", "mistral", "gemma2")


def compute_gradient(model, rows, *, shares=False, args=None) -> tuple[float, torch.Tensor]:
    parallel = Single().parallelize(model, lambda model: torch.optim.SGD(model.parameters()), "cpu")
    contexts = make_loss_contexts(args or TrainArgs(), model, None)
    sharing = PrefixSharing(attention_cost=0.01)
    policy = Policy(parallel, Sft().objective(), max_grad_norm=1.0, prefix_sharing=sharing, loss_contexts=contexts)
    options = {"pad_length": lambda length: length + 3, "return_cu_seqlens": policy.needs_cu_seqlens}
    batch = collate(policy.join_rows(rows), pad_token_id=0, **options)
    if shares:
        batch = policy.prefix_sharing.attach_tree(batch, lambda length: length + 3)
        assert batch.num_computed_tokens < 0.75 * batch.num_tokens
    model.zero_grad()
    loss = policy.forward_backward(MicroBatches([batch]))
    return float(loss), torch.cat([weight.grad.flatten() for weight in model.parameters() if weight.grad is not None])


def check_against_eager(model, attention: str, args: TrainArgs) -> None:
    expected_loss, expected = compute_gradient(model, [(example,) for row in make_rows() for example in row])
    set_packed_attention(model, attention)
    for shares in (False, True):
        with use_cpu_kernels() as calls:
            loss, gradient = compute_gradient(model, make_rows(), shares=shares, args=args)
        assert set(calls) == {attention.removesuffix("_attention")}
        assert loss == pytest.approx(expected_loss, abs=1e-5)
        assert (gradient - expected).abs().max() <= 1e-5 * expected.abs().max()
    assert model.config.get_text_config()._attn_implementation == "eager"


@pytest.mark.parametrize(
    "model_type", [pytest.param(name, marks=[] if name in QUICK else [pytest.mark.slow]) for name in MODEL_TYPES]
)
def test_architecture_is_exact_with_gradient_checkpointing(model_type):
    config = make_config(model_type)
    support = probe_packing_support(config)
    attention = FLEX if support.traits.needs_flex else VARLEN
    assert (attention == FLEX) == (model_type in ("gemma2", "gpt_oss"))
    assert (support.flex_limitation if attention == FLEX else support.varlen_limitation) is None
    model = make_model(config, attn_implementation="eager")
    check_against_eager(model, attention, TrainArgs(gradient_checkpointing=True))


@pytest.mark.slow
@pytest.mark.parametrize("checkpoints", [False, True])
def test_varlen_is_exact_in_compiled_layers(monkeypatch, checkpoints):
    monkeypatch.setattr(layers, "BACKEND", "aot_eager")
    model = make_model(make_config("mistral"), attn_implementation="eager")
    check_against_eager(model, VARLEN, TrainArgs(torch_compile=True, gradient_checkpointing=checkpoints))


def test_a_window_of_one_more_token_would_be_detected():
    model = make_model(make_config("mistral"), attn_implementation="eager")
    expected, _ = compute_gradient(model, make_rows())
    set_packed_attention(model, VARLEN)
    with use_cpu_kernels(window_shift=1):
        assert compute_gradient(model, make_rows())[0] != pytest.approx(expected, abs=1e-4)


def test_validation_loss_uses_it_and_other_calls_do_not():
    model = make_model(make_config("qwen3")).eval()
    options = {"batch_size": 2, "pad_token_id": 0, "device": "cpu"}
    expected = example_losses(model, make_rows(), **options)
    set_packed_attention(model, VARLEN)
    with use_cpu_kernels() as calls:
        model.generate(input_ids=torch.tensor([[0, 5, 6]]), attention_mask=torch.tensor([[0, 1, 1]]), max_new_tokens=2)
        assert not calls
        found = example_losses(model, make_rows(), **options)
    assert calls and found == [(pytest.approx(loss, rel=1e-5), count) for loss, count in expected]


@pytest.mark.parametrize(
    ("model_type", "settings", "limitation"),
    [
        ("llama", {"attention_dropout": 0.1}, "dropout"),
        ("llama", {"head_dim": 12}, "multiple of 8"),
        ("llama", {"head_dim": 512}, "256"),
        ("stablelm", {}, "boundaries"),
        ("gemma2", {}, "soft cap"),
        ("mamba", {}, "recurrent"),
    ],
)
def test_what_varlen_would_get_wrong_is_probed(model_type, settings, limitation):
    config = AutoConfig.for_model(model_type, **SMALL | settings)
    assert limitation in probe_packing_support(config).varlen_limitation
