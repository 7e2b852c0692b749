"""Adapters of several sites as one, against the whole matrices."""

from __future__ import annotations

import pytest
import torch

from lmray.aggregators.base import Update
from lmray.aggregators.fedavg import Fedavg
from lmray.aggregators.median import Median
from lmray.aggregators.stack import Stack
from lmray.aggregators.svd import Svd
from lmray.aggregators.trimmed_mean import TrimmedMean
from lmray.components import AGGREGATORS
from lmray.errors import ConfigError
from lmray.ops.low_rank_mean import LowRank, compressed

OUTPUTS, INPUTS = 12, 20


def low_rank(rank: int, *, a=None) -> LowRank:
    return LowRank(torch.randn(OUTPUTS, rank), torch.randn(rank, INPUTS) if a is None else a)


def whole(found: dict[str, LowRank], name: str = "layer") -> torch.Tensor:
    return found[name].whole().double()


@pytest.fixture
def unlike():
    """Sites of other ranks, sizes and layers."""
    sizes = {"north": (2, 300.0), "south": (5, 100.0), "west": (3, 50.0)}
    updates = [Update(site, rows, {"layer": low_rank(rank)}) for site, (rank, rows) in sizes.items()]
    return [*updates, Update("east", 50.0, {"layer": low_rank(1), "other": low_rank(2)})]


def test_a_stack_is_the_mean_of_whole_matrices_whatever_the_ranks(unlike):
    found = Stack(energy=1.0).combined(unlike)
    expected = sum(one.counts / 500 * one.layers["layer"].whole().double() for one in unlike)
    assert torch.allclose(whole(found), expected, atol=1e-5) and found["layer"].rank == 11
    assert torch.allclose(whole(found, "other"), whole(dict(unlike[-1].layers), "other"), atol=1e-5), "who trained it"


def test_what_is_lost_is_the_least_that_can_be(unlike):
    exact = whole(Stack(energy=1.0).combined(unlike))
    u, values, v = torch.linalg.svd(exact, full_matrices=False)
    best = u[:, :4] * values[:4] @ v[:4]
    assert torch.allclose(whole(Svd(r=4).combined(unlike)), best, atol=1e-5)
    kept = Stack(energy=0.9).combined(unlike)["layer"].rank
    shares = values.square().cumsum(0) / values.square().sum()
    assert shares[kept - 1] >= 0.9 > shares[kept - 2]


def test_nothing_learned_stays_nothing():
    found = compressed(LowRank(torch.zeros(OUTPUTS, 3), torch.randn(3, INPUTS)), max_rank=8)
    assert found.rank == 1 and not found.whole().any()


@pytest.mark.parametrize("name", AGGREGATORS.names())
def test_one_site_is_itself_and_equal_sites_are_one(name):
    rule, one = AGGREGATORS.load(name)(), low_rank(3)
    for count in (1, 3):
        found = rule.combined([Update(f"site {at}", 10.0, {"layer": one}) for at in range(count)])
        assert torch.allclose(whole(found), one.whole().double(), atol=1e-4)


@pytest.mark.parametrize("name", AGGREGATORS.names())
def test_the_order_of_sites_does_not_matter(name):
    a, rule = torch.randn(3, INPUTS), AGGREGATORS.load(name)()
    updates = [Update(f"site {at}", at + 1.0, {"layer": low_rank(3, a=a)}) for at in range(5)]
    found, other = (whole(rule.combined(order)) for order in (updates, updates[::-1]))
    assert torch.allclose(found, other, atol=1e-4)


def test_rules_that_would_average_wrongly_say_so(unlike):
    with pytest.raises(ConfigError, match="the rank of `layer` is 2 at `north` and 5 at `south`"):
        Fedavg().combined(unlike)
    same_rank = [Update(site, 1.0, {"layer": low_rank(2)}) for site in ("north", "south")]
    for name in ("ffa", "median", "trimmed_mean"):
        with pytest.raises(ConfigError, match="needs one factor A everywhere"):
            AGGREGATORS.load(name)().combined(same_rank)
    a = torch.randn(2, INPUTS)
    two = [Update(site, 1.0, {"layer": low_rank(2, a=a)}) for site in ("north", "south")]
    with pytest.raises(ConfigError, match="2 sites trained `layer`, and 2 are left out"):
        TrimmedMean().combined(two)


@pytest.mark.parametrize("rule", [Median(), TrimmedMean()], ids=lambda rule: rule.name)
def test_a_site_that_sends_anything_moves_a_robust_mean_little(rule):
    a = torch.randn(3, INPUTS)
    good = low_rank(3, a=a)
    near = [Update(f"site {at}", 1.0, {"layer": LowRank(good.b_Or + 0.01 * at, a)}) for at in range(4)]
    wild = Update("wild", 1e9, {"layer": LowRank(-1000 * good.b_Or, a)})
    found = rule.combined([*near, wild])["layer"].b_Or
    assert (found - good.b_Or).abs().max() < 0.05
