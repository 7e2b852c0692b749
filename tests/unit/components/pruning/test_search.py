"""The mask search: calibration, generator updates, budget schedule and resume."""

from __future__ import annotations

import dataclasses
import math
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from lmray.components.pruning.gates import MaskGates
from lmray.components.pruning.importance.base import zero_inputs
from lmray.components.pruning.importance.wanda_sp import accumulate_inputs, compute_scores
from lmray.components.pruning.masks import PruningBudget, retained_fraction
from lmray.components.pruning.search import MaskSearch, SearchArgs, count_stages, layer_thresholds, standardize
from lmray.components.pruning.structure import UNIT_KINDS, LayerSizes, find_structure
from lmray.errors import DivergenceError
from tests.support.two_stage import block_influence, wanda_sp
from tests.unit.components.pruning.test_gates import IDS, adapted

pytestmark = pytest.mark.integration

SINGLE_RANK: Any = SimpleNamespace(broadcast=lambda tensor: tensor, all_reduce_tensor=lambda tensor: tensor)


ARGS = SearchArgs(steps=40, learning_rate=0.02, noisy=True, proximal=100.0, stages=1, seed=0)


def make_search(*, shape="padded", layers=None, share=0.5, **changes):
    model = adapted("llama")
    gates = MaskGates(model, find_structure(model, block=4))
    gates.token_mask_BT = torch.ones_like(IDS, dtype=torch.bool)
    budget = PruningBudget(gates.structure.sizes, share, shape, layers=layers)
    settings = {"steps": 40, "learning_rate": 0.02, "noisy": True, "proximal": 100.0, "stages": 1}
    search = MaskSearch(budget, SearchArgs(**{**settings, "seed": 0, **changes}), SINGLE_RANK)
    return model, gates, search


def gradients_of(model):
    def compute_gradients(leaves):
        model.eval()
        loss = model(IDS, labels=IDS).loss
        return float(loss.detach()), list(torch.autograd.grad(loss, leaves)) if leaves else []

    return compute_gradients


def calibrate(search, gates, model):
    for step in range(1, search.calibration_steps + 1):
        search.decide(step, gates, gradients_of(model))
    assert search.calibration_steps == 4, "a tenth of 40 steps"


def test_search_step_updates_generator_but_no_model_weight():
    model, gates, search = make_search()
    before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    calibrate(search, gates, model)
    first = {name: tensor.clone() for name, tensor in search.generator.state_dict().items()}
    decision = search.decide(5, gates, gradients_of(model))
    assert decision.masks is not None and decision.metrics["prune.search_loss"] > 0
    assert all(torch.equal(tensor, before[name]) for name, tensor in model.state_dict().items())
    assert all(parameter.grad is None for parameter in model.parameters())
    moved = [name for name, tensor in search.generator.state_dict().items() if not torch.equal(tensor, first[name])]
    assert moved and "embeddings_LE" not in moved


def test_generator_is_initialized_from_calibration_scores():
    model, gates, search = make_search(learning_rate=1e-9)
    first = {name: tensor.clone() for name, tensor in search.generator.state_dict().items()}
    for step in range(1, 5):
        decision = search.decide(step, gates, gradients_of(model))
        assert all(bool(decision.masks[kind].all()) for kind in UNIT_KINDS), "nothing is removed yet"
    assert all(torch.equal(tensor, first[name]) for name, tensor in search.generator.state_dict().items())
    found = compute_scores(model, gates.structure, search.inputs)
    wanted = wanda_sp(model, gates.structure, [(IDS, IDS)] * 4)
    for kind in UNIT_KINDS:
        torch.testing.assert_close(found[kind], wanted[kind])
    search.decide(5, gates, gradients_of(model))
    assert not search.inputs
    for kind, scores in search.generator().items():
        torch.testing.assert_close(scores, standardize(wanted)[kind], rtol=0, atol=1e-3)


def test_padding_and_recomputation_add_no_activations():
    model, gates, _ = make_search()
    gates.token_mask_BT = None
    real = torch.ones_like(IDS, dtype=torch.bool)
    real[:, -2:] = False
    inputs = zero_inputs(gates.structure)
    with accumulate_inputs(model, gates.structure, inputs, lambda: gates.token_mask_BT):
        with gates.with_token_mask(real):
            model(IDS)
        model(IDS)
    short = zero_inputs(gates.structure)
    with accumulate_inputs(model, gates.structure, short):
        model(IDS[:, :-2])
    for kind in UNIT_KINDS:
        torch.testing.assert_close(inputs[kind], short[kind], rtol=1e-5, atol=1e-5)


def test_standardize_preserves_order_across_kinds():
    scores = {"groups": torch.tensor([[9.0, 1.0]]), "channels": torch.tensor([[3.0, 2.0, 8.0]])}
    found = standardize(scores)
    flat = torch.cat([found[kind].flatten() for kind in UNIT_KINDS])
    assert flat.argsort().tolist() == [1, 3, 2, 4, 0]
    assert abs(float(flat.mean())) < 1e-6 and found["channels"][0, 0] == 0


def test_weight_step_gives_generator_no_gradient():
    model, gates, search = make_search()
    calibrate(search, gates, model)
    gates.masks = search.decide(5, gates, gradients_of(model)).masks
    search.optimizer.zero_grad(set_to_none=True)
    model.train()
    model(IDS, labels=IDS).loss.backward()
    assert any(parameter.grad is not None for parameter in model.parameters())
    assert all(parameter.grad is None for parameter in search.generator.parameters())


def test_loss_gradient_decides_which_units_are_retained():
    """Retaining the first half of the MLP raises the loss, and retaining the second half lowers it."""
    model, gates, search = make_search(noisy=False)
    calibrate(search, gates, model)
    half = gates.structure.sizes.units("channels") // 2

    def compute_gradients(leaves):
        groups, channels = leaves
        loss = channels[:, :half].sum() - channels[:, half:].sum() + 0 * groups.sum()
        return float(loss.detach()), list(torch.autograd.grad(loss, leaves))

    for step in range(5, 41):
        scores = search.decide(step, gates, compute_gradients).scores["channels"]
    assert scores[:, :half].max() < scores[:, half:].min()


@pytest.mark.parametrize("noisy", [True, False])
@pytest.mark.parametrize("shape", ["padded", "uniform"])
def test_budget_ramps_to_target_and_final_decision_has_no_noise(noisy, shape):
    model, gates, search = make_search(noisy=noisy)
    search.budget, sizes = PruningBudget(gates.structure.sizes, 0.5, shape), gates.structure.sizes
    shares = []
    for step in range(1, 41):
        decision = search.decide(step, gates, gradients_of(model))
        assert decision.masks is not None
        shares.append(float(retained_fraction(decision.masks, sizes)))
    assert shares[:4] == [1.0] * 4 and shares[-20:] == pytest.approx([0.5] * 20, abs=0.05)
    assert shares == pytest.approx(sorted(shares, reverse=True), abs=0.045), "monotonic"
    assert 0.55 < shares[10] < 0.95, "gradual"
    final = [search.decide(41, gates, gradients_of(model)) for _ in range(2)]
    last = {kind: decision.masks[kind].sum(1).tolist() for kind in UNIT_KINDS}
    if shape == "uniform":
        assert {kind: one.sum(1).tolist() for kind, one in search.budget.project(final[0].scores).items()} == last
    assert final[0].masks is None
    assert all(torch.equal(final[0].scores[kind], final[1].scores[kind]) for kind in UNIT_KINDS)
    assert float(retained_fraction(search.budget.project(final[0].scores), sizes)) <= 0.5


def test_budget_is_tightened_stage_by_stage():
    model, gates, search = make_search(stages=2)
    shares = []
    for step in range(1, 41):
        shares.append(
            float(retained_fraction(search.decide(step, gates, gradients_of(model)).masks, gates.structure.sizes))
        )
    assert shares[4:22] == pytest.approx([0.5**0.5] * 18, abs=0.045)
    assert shares[22:] == pytest.approx([0.5] * 18, abs=0.045)


@pytest.mark.parametrize("shape", ["padded", "uniform"])
@pytest.mark.parametrize("target", [1.0, 0.8, 0.5])
def test_thresholds_meet_the_budget(shape, target):
    sizes = find_structure(adapted("llama"), block=1).sizes
    scores = {kind: torch.randn(sizes.layers, sizes.units(kind), generator=torch.manual_seed(0)) for kind in UNIT_KINDS}
    budget = PruningBudget(sizes, 0.5, shape, multiple_of=8)
    levels = layer_thresholds(scores, budget, target)
    masks = {kind: (scores[kind] >= levels[kind]).float() for kind in UNIT_KINDS}
    share = float(retained_fraction(masks, sizes))
    assert target - 0.1 < share <= target + 1e-6
    if shape == "uniform":
        assert all(len(set(masks[kind].sum(1).tolist())) == 1 for kind in UNIT_KINDS)
        assert int(masks["channels"][0].sum()) % 8 == 0
    else:
        assert len(set(masks["channels"].sum(1).tolist())) > 1 or target == 1.0


def test_final_masks_match_threshold_masks():
    """Final scores need one global threshold: per-layer ones make groups and channels incomparable."""
    sizes = LayerSizes(layers=6, hidden=64, groups=3, heads_per_group=3, head_dim=64, channels=256, block=1)
    for seed in range(40):
        rng = torch.manual_seed(seed)
        scores = {kind: torch.randn(sizes.layers, sizes.units(kind), generator=rng) for kind in UNIT_KINDS}
        scores["groups"] += seed % 5 - 2
        search = MaskSearch(PruningBudget(sizes, 0.6, "uniform", multiple_of=16), ARGS, SINGLE_RANK)
        search.generator.init_scores(scores)
        with torch.no_grad():
            above = {kind: (one > 0).sum(1).tolist() for kind, one in search._thresholded_scores(0.6).items()}
        found = search.budget.project(search._final_scores())
        assert {kind: one.sum(1).int().tolist() for kind, one in found.items()} == above


def test_one_step_search_ranks_by_wanda_scores():
    model, gates, search = make_search(steps=1)
    assert search.decide(1, gates, gradients_of(model)).masks is not None
    decision = search.decide(2, gates, gradients_of(model))
    wanted = standardize(wanda_sp(model, gates.structure, [(IDS, IDS)]))
    assert decision.masks is None
    for kind in UNIT_KINDS:
        assert torch.equal(decision.scores[kind].argsort(), wanted[kind].argsort())


def test_uniform_search_has_uniform_masks_in_every_step():
    model, gates, search = make_search()
    search.budget = PruningBudget(gates.structure.sizes, 0.5, "uniform")
    for step in range(1, 8):
        masks = search.decide(step, gates, gradients_of(model)).masks
        assert all(len(set(masks[kind].sum(1).tolist())) == 1 for kind in UNIT_KINDS)


@pytest.mark.parametrize("stop", [3, 5, 8])
def test_resumed_search_matches_uninterrupted_one(stop):
    model, gates, search = make_search()

    def decided(search, step):
        gates.token_mask_BT = torch.ones_like(IDS, dtype=torch.bool)
        gates.token_mask_BT[:, step:] = False  # each step sees different tokens
        return search.decide(step, gates, gradients_of(model))

    for step in range(1, stop):
        decided(search, step)
    _, _, other = make_search()
    other.load_state_dict({name: tensor.clone() for name, tensor in search.state_dict().items()})
    for step in range(stop, stop + 4):
        one, two = (decided(each, step) for each in (search, other))
        assert all(torch.equal(one.scores[kind], two.scores[kind]) for kind in UNIT_KINDS)


def test_proximal_strength_ramps_up():
    _, _, search = make_search()
    strengths = [search.proximal_strength(step) for step in (1, 20, 40)]
    assert strengths == pytest.approx([100 * math.expm1(step / 40) / math.expm1(1) for step in (1, 20, 40)])
    assert strengths[-1] == 100


@pytest.mark.parametrize(("share", "stages"), [(1.0, 1), (0.7, 1), (2 / 3, 1), (0.6, 2), (0.4, 3), (0.2, 4)])
def test_no_stage_removes_more_than_a_third(share, stages):
    assert count_stages(share) == stages


@pytest.mark.parametrize(
    ("loss", "slope", "found"), [(math.nan, 0.0, "loss is nan"), (1.0, math.inf, "gradient is not")]
)
def test_non_finite_loss_or_gradient_raises_without_update(loss, slope, found):
    model, gates, search = make_search()
    calibrate(search, gates, model)
    search.decide(5, gates, gradients_of(model))
    before = {name: tensor.clone() for name, tensor in search.generator.state_dict().items()}
    with pytest.raises(DivergenceError, match=f"search step 6: the search {found}"):
        search.decide(6, gates, lambda leaves: (loss, [torch.full_like(leaf, slope) for leaf in leaves]))
    assert all(torch.equal(tensor, before[name]) for name, tensor in search.generator.state_dict().items())


@pytest.mark.parametrize("shape", ["uniform", "padded"])
@pytest.mark.parametrize("share", [0.3, 0.5])
def test_least_influential_layers_are_dropped_first(shape, share):
    model, gates, search = make_search(shape=shape, layers=1, share=share)
    calibrate(search, gates, model)
    influence = block_influence(model, [(IDS, IDS)] * 4)
    stays = influence.index(max(influence))
    assert search.influence.tolist() == pytest.approx([one * 4 * IDS.numel() for one in influence], rel=1e-4)
    for step in range(5, 42):
        decision = search.decide(step, gates, gradients_of(model))
        masks = search.budget.project(decision.scores) if decision.masks is None else decision.masks
        assert not any(bool(masks[kind][1 - stays].any()) for kind in UNIT_KINDS)
        assert all(bool(masks[kind][stays].any()) for kind in UNIT_KINDS)
    assert decision.masks is None and float(retained_fraction(masks, gates.structure.sizes)) <= share + 1e-6
    if share == 0.5:
        assert all(bool(masks[kind][stays].all()) for kind in UNIT_KINDS), "one of two layers is the whole budget"


def test_resume_restores_influence_and_dropped_layers():
    model, gates, search = make_search(layers=1)
    calibrate(search, gates, model)
    middle = {name: tensor.clone() for name, tensor in search.state_dict().items()}
    _, _, again = make_search(layers=1)
    again.load_state_dict(middle)
    assert torch.equal(again.influence, search.influence) and bool(again.influence.any())
    search.decide(5, gates, gradients_of(model))
    again.load_state_dict(search.state_dict())
    assert torch.equal(again.dropped, search.dropped) and int(again.dropped.sum()) == 1


@pytest.mark.parametrize("stages", [1, 2])
def test_budget_ramp_starts_from_retained_layers(stages):
    """Otherwise nothing would be pruned or searched until the budget fell below their fraction."""
    _, _, search = make_search(layers=1, share=0.3, stages=stages)
    targets = [search._target(step) for step in range(5, 41)]
    staying = [search._num_layers(step) for step in range(5, 42)]
    assert targets == sorted(targets, reverse=True) and targets[-1] == 0.3
    assert targets[0] == pytest.approx(0.5 - 0.2 / 12 if stages == 1 else 0.3**0.5)
    assert staying == ([1] * 37 if stages == 1 else [2] * 18 + [1] * 19)


def test_stages_drop_layers_gradually():
    sizes = LayerSizes(30, 64, 2, 2, 16, 128, 1)
    stages = count_stages(0.33)
    args = SearchArgs(steps=40, learning_rate=None, noisy=False, proximal=0.0, stages=stages, seed=0)
    search = MaskSearch(PruningBudget(sizes, 0.33, "uniform", layers=10), args, SINGLE_RANK)
    staying = [search._num_layers(step) for step in range(5, 42)]
    assert sorted(set(staying), reverse=True) == [21, 15, 10] and staying == sorted(staying, reverse=True)
    left = [1.0, *sorted({search._target(step) for step in range(5, 41)}, reverse=True)]
    assert all(after >= before * 2 / 3 - 1e-9 for before, after in pairwise(left)) and left[-1] == 0.33
    search.influence = torch.arange(30, dtype=torch.float64)
    assert search._least_influential(21).nonzero().flatten().tolist() == list(range(9))


def test_every_stage_has_a_feasible_number_of_layers():
    """`remaining` may slightly exceed the layers' fraction, and a layer has a minimum size."""

    def staying(remaining: float, layers: int, multiple_of: int) -> list[int]:
        sizes = LayerSizes(12, 64, 1, 4, 16, 128, 1)
        args = SearchArgs(
            steps=40, learning_rate=None, noisy=False, proximal=0.0, stages=count_stages(remaining), seed=0
        )
        budget = PruningBudget(sizes, remaining, "uniform", multiple_of=multiple_of, layers=layers)
        search = MaskSearch(budget, args, SINGLE_RANK)
        found = [search._num_layers(step) for step in range(5, 42)]
        for step, count in zip(range(5, 42), found, strict=True):
            share = search._target(step) if step <= 40 else remaining
            assert count == layers or dataclasses.replace(budget, layers=count).min_remaining <= share
        return sorted(set(found), reverse=True)

    assert staying(0.334, 4, 8) == [9, 6, 4]
    assert staying(0.5, 6, 128) == [8, 6], "nine would each keep 94 %, and there is no such layer"


def test_encoder_updates_are_smaller_than_head_updates():
    """The encoder moves all scores of a layer at once; Adam's first step is as long as the learning rate."""
    model, gates, search = make_search(noisy=False)
    calibrate(search, gates, model)
    search.decide(5, gates, gradients_of(model))
    before = {name: one.clone() for name, one in search.generator.named_parameters()}
    search.decide(6, gates, gradients_of(model))
    moved = {name: float((one - before[name]).abs().max()) for name, one in search.generator.named_parameters()}
    heads = max(one for name, one in moved.items() if name.startswith("heads."))
    rest = max(one for name, one in moved.items() if not name.startswith("heads."))
    assert 0 < rest < 0.2 * heads


def test_a_short_search_moves_the_scores_no_faster_than_one_of_32_steps():
    def get_rate(steps: int) -> float:
        return make_search(steps=steps, learning_rate=None, warm_start_rows=1)[2].learning_rate

    assert get_rate(1) == get_rate(4) == get_rate(32) == pytest.approx(2 * get_rate(64))


def test_a_resumed_search_keeps_its_learning_rate_from_before_the_cap():
    _, _, search = make_search(steps=4, learning_rate=None, warm_start_rows=1)
    capped = search.learning_rate
    state = search.state_dict()
    search.load_state_dict(state)
    assert search.learning_rate == capped

    del state["learning_rate"]
    search.load_state_dict(state)
    assert search.learning_rate == pytest.approx(8 * capped)

    _, _, again = make_search(steps=4, learning_rate=None, warm_start_rows=1)
    again.load_state_dict(search.state_dict())
    assert again.learning_rate == search.learning_rate
