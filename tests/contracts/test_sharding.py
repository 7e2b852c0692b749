"""Contract of every sharding strategy, on one worker."""

from __future__ import annotations

import pytest
import torch

from lmray.component_types import SHARDINGS
from lmray.components.optim.adamw_torch import AdamwTorch
from lmray.components.sharding._state import optimizer_tensors, set_optimizer_tensors
from lmray.errors import CheckpointError
from lmray.models.loading.load import load_model


@pytest.fixture(params=SHARDINGS.names())
def strategy(request):
    chosen, reason = SHARDINGS.load(request.param)().resolve(workers=1)
    assert reason
    return chosen


def place(strategy, folder):
    return strategy.parallelize(load_model(folder, "float32"), optimizer, "cpu")


def optimizer(model):
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    return AdamwTorch().make_optimizer([{"params": trained}], learning_rate=0.1, weight_decay=0.0)


def values(placed) -> dict[str, torch.Tensor]:
    return {name: tensor.clone() for name, tensor in placed.full_state_dict().items()}


def step(placed) -> float:
    """Two micro-batches, then the optimizer; returns the gradient's norm."""
    for number, ids in enumerate(([5, 6, 7], [8, 9]), 1):
        placed.backward(placed.model(torch.tensor([ids])).logits.square().sum(), last=number == 2)
    norm = float(placed.clip_grad_norm(1e-3))
    placed.optimizer_step()
    return norm


def test_parallelized_model_trains(strategy, tiny_model):
    placed = place(strategy, tiny_model)
    before = values(placed)
    assert step(placed) > 1e-3
    assert any(not torch.equal(before[name], after) for name, after in values(placed).items())
    assert all(parameter.grad is None for parameter in placed.model.parameters())
    assert placed.all_reduce_sum(2.5) == 2.5


def test_gradients_are_clipped_to_the_norm_and_not_below(strategy, tiny_model):
    placed = place(strategy, tiny_model)
    placed.backward(placed.model(torch.tensor([[5, 6, 7]])).logits.square().sum(), last=True)
    norm = placed.clip_grad_norm(1e-3)
    assert norm > 1e-3 and float(placed.clip_grad_norm(1e9)) == pytest.approx(1e-3, rel=1e-2)


def test_resume_matches_uninterrupted_training(strategy, tiny_model, tmp_path):
    straight, broken = place(strategy, tiny_model), place(strategy, tiny_model)
    step(straight), step(broken)
    broken.save(tmp_path)
    again = place(strategy, tiny_model)
    again.load(tmp_path)
    step(straight), step(again)
    for name, tensor in values(straight).items():
        torch.testing.assert_close(values(again)[name], tensor, atol=0, rtol=0)


def test_state_of_other_parameters_is_rejected(strategy, tiny_model, tmp_path):
    placed = place(strategy, tiny_model)
    step(placed)
    placed.save(tmp_path)
    model = load_model(tiny_model, "float32").requires_grad_(False)
    model.model.norm.weight.requires_grad_(True)
    other = strategy.parallelize(model, optimizer, "cpu")
    with pytest.raises(CheckpointError, match="does not match"):
        other.load(tmp_path)


def test_full_state_dict_has_only_trained_weights_by_default(strategy, tiny_model):
    model = load_model(tiny_model, "float32").requires_grad_(False)
    model.model.norm.weight.requires_grad_(True)
    placed = strategy.parallelize(model, optimizer, "cpu")
    assert set(placed.full_state_dict()) == {"model.norm.weight"}
    assert set(model.state_dict()) == set(placed.full_state_dict(trained_only=False))


def test_optimizer_group_counters_are_saved():
    one, other = (torch.optim.SGD([torch.nn.Parameter(torch.zeros(2))], lr=0.1) for _ in range(2))
    one.param_groups[0]["k"] = 7
    set_optimizer_tensors(other, optimizer_tensors(one), "checkpoint")
    assert other.param_groups[0]["k"] == 7 and list(optimizer_tensors(other)) == ["group.0.k"]
