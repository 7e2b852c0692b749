"""Checkpointed layers that keep attention's output have the gradients of plain ones, and call its kernel once."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import AutoModelForCausalLM

from lmray.components.adapters.lora import Lora
from lmray.components.methods.sft import Sft
from lmray.components.sharding.single import Single
from lmray.data.batching.batch import collate
from lmray.job import TrainArgs
from lmray.models.kernels.attention import SDPA, VARLEN, has_varlen_attention, set_packed_attention
from lmray.models.kernels.folded_lora import FoldedLora
from lmray.models.kernels.kept_attention import KEPT_OPERATORS
from lmray.train.model import make_loss_contexts
from lmray.train.step.policy import MicroBatches, Policy
from tests.cpu_kernels import use_cpu_kernels
from tests.numerics.test_prefix_sharing import make_config, make_rows


class KernelCounter(TorchDispatchMode):
    """Counts the attention kernels that run: a kept output does not get as far as this mode."""

    count = 0

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        self.count += operator.name() in KEPT_OPERATORS
        return operator(*args, **(kwargs or {}))


def compute_gradient(attention, *, checkpoints, keeps, attention_dropout=0.0) -> tuple[torch.Tensor, int]:
    """The gradient of two micro-batches under LoRA's dropout, and the kernel calls per layer and micro-batch."""
    config = make_config("qwen3")
    config.attention_dropout = attention_dropout
    torch.manual_seed(0)
    model = Lora(r=4, lora_dropout=0.3).attach(AutoModelForCausalLM.from_config(config).requires_grad_(False), seed=0)
    torch.manual_seed(1)
    weights = [torch.nn.init.normal_(weight, std=0.1) for weight in model.parameters() if weight.requires_grad]
    if attention == VARLEN:
        set_packed_attention(model, VARLEN)

    parallel = Single().parallelize(model, lambda model: torch.optim.SGD(weights), "cpu")
    args = TrainArgs(gradient_checkpointing=checkpoints)
    contexts = make_loss_contexts(args, model, None, None, FoldedLora(model), keeps_attention=keeps)
    policy = Policy(parallel, Sft().objective(), max_grad_norm=1.0, loss_contexts=contexts)
    batch = collate(policy.join_rows(make_rows()), pad_token_id=0, return_cu_seqlens=policy.needs_cu_seqlens)

    with use_cpu_kernels() if attention == VARLEN else nullcontext(), KernelCounter() as counter:
        policy.forward_backward(MicroBatches([batch, batch]))
    gradient = torch.cat([weight.grad.flatten() for weight in weights])
    return gradient, counter.count / (2 * config.num_hidden_layers)


@pytest.mark.parametrize("attention", [SDPA, VARLEN])
def test_gradients_are_equal_and_attention_is_not_recomputed(attention):
    if attention == VARLEN and not has_varlen_attention():
        pytest.skip("this PyTorch has no `varlen_attn` with windows")
    expected, num_recomputing = compute_gradient(attention, checkpoints=True, keeps=False)
    gradient, num_keeping = compute_gradient(attention, checkpoints=True, keeps=True)

    assert (num_recomputing, num_keeping) == (2, 1)
    assert expected.any() and torch.equal(gradient, expected)


def test_attention_with_dropout_is_recomputed_with_the_same_masks(monkeypatch):
    """A CPU's fused kernel has no dropout, so the operator that draws the mask stands in for a GPU's, which does."""
    monkeypatch.setattr("lmray.models.kernels.kept_attention.KEPT_OPERATORS", ("aten::bernoulli_.float",))
    expected, _ = compute_gradient(SDPA, checkpoints=False, keeps=False, attention_dropout=0.3)
    gradient, _ = compute_gradient(SDPA, checkpoints=True, keeps=True, attention_dropout=0.3)
    torch.testing.assert_close(gradient, expected)
