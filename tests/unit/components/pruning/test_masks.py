"""Masks: costs, budgets, projections. Shapes as in `lmray/components/pruning/masks.py`."""

from __future__ import annotations

import pytest
import torch

from lmray.components.pruning.masks import (
    PruningBudget,
    budget_loss,
    make_full_masks,
    min_fraction,
    project,
    retained_fraction,
)
from lmray.components.pruning.structure import UNIT_KINDS, LayerSizes
from lmray.errors import ConfigError

SIZES = LayerSizes(layers=3, hidden=32, groups=4, heads_per_group=2, head_dim=8, channels=96, block=1)


def random_scores(sizes: LayerSizes, seed: int = 0) -> dict:
    rng = torch.Generator().manual_seed(seed)
    return {kind: torch.randn(sizes.layers, sizes.units(kind), generator=rng) for kind in ("groups", "channels")}


def test_full_masks_retain_everything():
    assert float(retained_fraction(make_full_masks(SIZES), SIZES)) == 1.0
    assert SIZES.prunable == 3 * (2 * 32 * 32 + 2 * 32 * 64 + 3 * 96 * 32)  # k, v; q, o; gate, up, down


def test_budget_loss_is_symmetric_log_ratio_with_gradient():
    masks = {kind: one.requires_grad_() for kind, one in make_full_masks(SIZES).items()}
    loss = budget_loss(masks, SIZES, 0.5)
    assert float(loss.detach()) == pytest.approx(0.6931, abs=1e-4)
    loss.backward()
    assert (masks["channels"].grad > 0).all() and (masks["groups"].grad > masks["channels"].grad[0, 0]).all()
    half = {kind: one * 0.25 for kind, one in make_full_masks(SIZES).items()}
    assert float(budget_loss(half, SIZES, 0.5)) == pytest.approx(0.6931, abs=1e-4)


@pytest.mark.parametrize("target", [0.3, 0.6, 0.8, 1.0])
def test_uniform_masks_are_within_one_step_of_budget(target):
    masks = project(random_scores(SIZES), SIZES, target, shape="uniform", multiple_of=8)
    retained = float(retained_fraction(masks, SIZES))
    groups, channels = ({int(row.sum()) for row in masks[kind]} for kind in ("groups", "channels"))
    assert len(groups) == len(channels) == 1 and channels.pop() % 8 == 0
    step = 8 * 3 * 32 * 3 / SIZES.prunable
    assert retained <= target + 1e-6 and (retained > target - step or retained == pytest.approx(1.0))


@pytest.mark.parametrize("target", [0.25, 0.6, 0.8])
def test_padded_masks_are_within_one_channel_of_budget(target):
    masks = project(random_scores(SIZES), SIZES, target, shape="padded", multiple_of=8)
    retained = float(retained_fraction(masks, SIZES))
    assert target - 3 * 32 * 3 / SIZES.prunable < retained <= target + 1e-6
    assert all((masks[kind].sum(1) >= 1).all() for kind in masks)


@pytest.mark.parametrize("target", [0.3, 0.6, 0.8])
def test_hetero_widths_are_multiples_within_one_step_of_budget(target):
    masks = project(random_scores(SIZES), SIZES, target, shape="hetero", multiple_of=8)
    widths = masks["channels"].sum(1)
    assert (widths % 8 == 0).all() and (widths >= 8).all()
    assert target - 8 * 3 * 32 / SIZES.prunable < float(retained_fraction(masks, SIZES)) <= target + 1e-6


def test_highest_scores_are_retained():
    scores = random_scores(SIZES)
    masks = project(scores, SIZES, 0.6, shape="uniform", multiple_of=8)
    for kind, one in masks.items():
        for layer in range(SIZES.layers):
            kept, gone = scores[kind][layer][one[layer] > 0], scores[kind][layer][one[layer] == 0]
            assert len(gone) == 0 or kept.min() >= gone.max()


@pytest.mark.parametrize("shape", ["padded", "hetero"])
def test_more_important_layers_retain_more(shape):
    scores = random_scores(SIZES)
    scores["channels"][1] += 5.0
    masks = project(scores, SIZES, 0.6, shape=shape, multiple_of=8)
    widths = masks["channels"].sum(1).tolist()
    assert widths[1] > widths[0] and widths[1] > widths[2]


@pytest.mark.parametrize("shape", ["uniform", "padded", "hetero"])
def test_budget_below_minimum_is_rejected_with_allowed_range(shape):
    with pytest.raises(ConfigError, match=r"method.remaining: 0.05 is less than one") as caught:
        project(random_scores(SIZES), SIZES, 0.05, shape=shape, multiple_of=8)
    assert "to 1" in str(caught.value) and min_fraction(SIZES, 8) > 0.05


def test_original_width_is_allowed_even_if_not_a_multiple():
    sizes = LayerSizes(layers=2, hidden=32, groups=2, heads_per_group=2, head_dim=8, channels=100, block=1)
    scores = {kind: torch.randn(2, sizes.units(kind), generator=torch.manual_seed(0)) for kind in UNIT_KINDS}
    cut = [project(scores, sizes, share, shape="uniform", multiple_of=64) for share in (1.0, 0.7)]
    counts = [int(masks["channels"][0].sum()) for masks in cut]
    assert counts == [100, 64]


def test_padded_masks_ignore_multiple_of():
    sizes = LayerSizes(layers=2, hidden=32, groups=2, heads_per_group=2, head_dim=8, channels=96, block=1)
    padded, uniform = (PruningBudget(sizes, 0.5, shape, multiple_of=64) for shape in ("padded", "uniform"))
    assert padded.min_remaining < 0.3 < 0.5 < uniform.min_remaining
    scores = {kind: torch.randn(2, sizes.units(kind), generator=torch.manual_seed(0)) for kind in UNIT_KINDS}
    assert float(retained_fraction(padded.project(scores, 0.3), sizes)) <= 0.3
    assert PruningBudget(sizes, 0.5, "hetero", multiple_of=64).min_remaining == uniform.min_remaining


@pytest.mark.parametrize("shape", ["uniform", "padded", "hetero"])
def test_dropped_layer_leaves_its_budget_to_the_others(shape):
    budget = PruningBudget(SIZES, 0.5, shape, multiple_of=8, layers=2)
    scores = random_scores(SIZES)
    for one in scores.values():
        one[0] = -torch.inf
    masks = budget.project(scores)
    assert not any(bool(masks[kind][0].any()) for kind in UNIT_KINDS)
    step = 8 * 3 * 32 * 2 / SIZES.prunable
    assert 0.5 - step < float(retained_fraction(masks, SIZES)) <= 0.5 + 1e-6
    assert budget.layer_fraction == pytest.approx(2 / 3)
    assert budget.min_remaining == pytest.approx(PruningBudget(SIZES, 0.5, shape, multiple_of=8).min_remaining * 2 / 3)


@pytest.mark.parametrize("shape", ["uniform", "padded", "hetero"])
@pytest.mark.parametrize("layers", range(1, 81))
def test_layers_that_exactly_fill_the_budget_stay_unpruned(shape, layers):
    """23 / 40 * 40 is less than 23 in floating point."""
    sizes = LayerSizes(layers=80, hidden=24, groups=2, heads_per_group=1, head_dim=4, channels=8, block=1)
    scores = {kind: torch.zeros(80, sizes.units(kind)) for kind in UNIT_KINDS}
    for one in scores.values():
        one[layers:] = -torch.inf
    masks = PruningBudget(sizes, layers / 80, shape, multiple_of=4, layers=layers).project(scores)
    assert all(bool(masks[kind][:layers].all()) and not bool(masks[kind][layers:].any()) for kind in UNIT_KINDS)
