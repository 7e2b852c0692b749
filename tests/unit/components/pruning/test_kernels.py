"""The fused kernels under masks, against the stock modules with their hooks."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch

from lmray.components.pruning.gates import MaskGates
from lmray.components.pruning.kernels import MaskedKernels
from lmray.components.pruning.structure import UNIT_KINDS, find_structure
from tests.unit.components.pruning.test_gates import IDS, adapted

IDS_1N, POSITIONS_1N = IDS[:1], torch.arange(IDS.shape[1])[None]


def make_gates(name: str, *, is_soft: bool = False) -> MaskGates:
    model = adapted(name)
    gates = MaskGates(model, find_structure(model, block=1))
    for kind in UNIT_KINDS:
        drawn = torch.rand_like(gates.masks[kind])
        gates.masks[kind].copy_(drawn if is_soft else drawn > 0.4)
    return gates


@pytest.mark.parametrize("name", ["llama with biases", "qwen2"])
@pytest.mark.parametrize("phase", ["tuning", "search", "frozen", "dropped layer", "disabled"])
def test_loss_and_gradients_equal_those_of_the_stock_modules(name, phase):
    gates = make_gates(name, is_soft=phase == "search")
    model, kernels = gates.model.train(phase != "search"), MaskedKernels(gates)
    gates.is_frozen = phase not in ("tuning", "search")
    for kind in UNIT_KINDS if phase == "dropped layer" else ():
        gates.masks[kind][0] = 0
    leaves = [parameter for parameter in model.parameters() if parameter.requires_grad]
    leaves += [gates.masks[kind].requires_grad_() for kind in UNIT_KINDS] if phase == "search" else []
    found = []
    for context in (nullcontext(), kernels.activate(POSITIONS_1N)):
        with context, gates.disabled() if phase == "disabled" else nullcontext():
            loss = model(IDS_1N, position_ids=POSITIONS_1N, labels=IDS_1N, use_cache=False).loss
        found.append([loss, *torch.autograd.grad(loss, leaves)])
    torch.testing.assert_close(found[1], found[0], rtol=1e-4, atol=1e-6)


def test_frozen_masks_save_no_activation_of_a_pruned_channel_and_no_copy_of_a_weight():
    gates, shapes = make_gates("llama"), set()
    gates.masks["channels"][:] = torch.arange(64) < 21
    gates.is_frozen = True
    saving = torch.autograd.graph.saved_tensors_hooks(lambda one: shapes.add(tuple(one.shape)) or one, lambda one: one)
    with MaskedKernels(gates).activate(POSITIONS_1N), saving:
        gates.model.train()(IDS_1N, position_ids=POSITIONS_1N, use_cache=False)
    assert (17, 42) in shapes and not shapes & {(17, 128), (42, 32), (32, 42), (21, 32), (32, 21)}
