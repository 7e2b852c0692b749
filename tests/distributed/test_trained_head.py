"""Log-probabilities from a trained head, in layers that keep attention's output: sharded ranks have the gradient that
one process gets from all logits."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from lmray.components.adapters.full import Full
from lmray.components.adapters.lora import Lora
from lmray.components.sharding.fsdp2 import Fsdp2
from lmray.job import TrainArgs
from lmray.models.kernels.lm_loss import supervised_logits, supervised_logprobs
from lmray.models.loading.load import load_model
from lmray.models.ops.cross_entropy import cross_entropy_per_token
from lmray.train.model import make_loss_contexts
from tests.support.ranks import run_ranks

IDS = torch.randint(3, 250, (2, 12), generator=torch.Generator().manual_seed(0))
FACTORS = torch.linspace(-1, 2, 22).view(2, 11)
"""The gradient of each token's log-probability."""
CASES = [
    (Fsdp2(), Full()),
    (Fsdp2(context_parallel=2), Full()),
    (Fsdp2(context_parallel=2), Lora(r=4, modules_to_save=("embed_tokens", "lm_head"))),
]


def _load(folder: Path, adapter):
    return adapter.attach(load_model(folder, "float32").requires_grad_(False), seed=0).train()


def _compute_sharded_gradients(rank: int, folder: Path, cases: list) -> list[list[float]]:
    dist.init_process_group("gloo")
    found = []
    for sharding, adapter in cases:
        parallel = sharding.parallelize(_load(folder, adapter), lambda one: torch.optim.SGD(one.parameters()), "cpu")
        model = parallel.model
        make_loss_contexts(TrainArgs(gradient_checkpointing=True), model, None, keeps_attention=True)

        rows = slice(None) if sharding.context_parallel > 1 else slice(rank, rank + 1)
        logprobs = supervised_logprobs(model, {"input_ids": IDS[rows]}, IDS[rows])
        parallel.backward(logprobs @ FACTORS[rows].flatten(), last=True)
        gradients = [weight.grad.full_tensor().flatten() for weight in model.parameters() if weight.requires_grad]
        found.append(torch.cat(gradients).tolist())
    dist.destroy_process_group()
    return found


@pytest.mark.slow
def test_sharded_gradients_match_those_from_all_logits(tiny_model):
    found, _ = run_ranks(2, _compute_sharded_gradients, tiny_model, CASES, pool="pytorch")
    for (sharding, adapter), gradient in zip(CASES, found, strict=True):
        model = _load(tiny_model, adapter)
        logprobs = -cross_entropy_per_token(*supervised_logits(model, {"input_ids": IDS}, IDS))
        weights = [weight for weight in model.parameters() if weight.requires_grad]
        expected = torch.cat([part.flatten() for part in torch.autograd.grad(logprobs @ FACTORS.flatten(), weights)])
        assert (torch.tensor(gradient) - expected).abs().max() <= 1e-5 * expected.abs().max(), (sharding, adapter)
