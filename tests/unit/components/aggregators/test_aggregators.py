"""Aggregators, checked against dense matrices."""

from __future__ import annotations

import pytest
import torch

from lmray.component_types import AGGREGATORS
from lmray.components.aggregators.base import SiteUpdate
from lmray.components.aggregators.fedavg import Fedavg
from lmray.components.aggregators.median import Median
from lmray.components.aggregators.stack import Stack
from lmray.components.aggregators.svd import Svd
from lmray.components.aggregators.trimmed_mean import TrimmedMean
from lmray.errors import ConfigError
from lmray.models.ops.low_rank_mean import LowRank, truncate_rank

OUTPUTS, INPUTS = 12, 20


def low_rank(rank: int, *, a=None) -> LowRank:
    return LowRank(torch.randn(OUTPUTS, rank), torch.randn(rank, INPUTS) if a is None else a)


def whole(result: dict[str, LowRank], name: str = "layer") -> torch.Tensor:
    return result[name].to_dense().double()


@pytest.fixture
def heterogeneous():
    """Updates that differ in rank, weight and layers."""
    sizes = {"north": (2, 300.0), "south": (5, 100.0), "west": (3, 50.0)}
    updates = [SiteUpdate(site, rows, {"layer": low_rank(rank)}) for site, (rank, rows) in sizes.items()]
    return [*updates, SiteUpdate("east", 50.0, {"layer": low_rank(1), "other": low_rank(2)})]


def test_stack_equals_dense_mean_for_any_ranks(heterogeneous):
    result = Stack(energy=1.0).aggregate(heterogeneous)
    expected = sum(one.weight / 500 * one.layers["layer"].to_dense().double() for one in heterogeneous)
    assert torch.allclose(whole(result), expected, atol=1e-5) and result["layer"].rank == 11
    assert torch.allclose(whole(result, "other"), whole(dict(heterogeneous[-1].layers), "other"), atol=1e-5), (
        "only site"
    )


def test_truncation_is_best_low_rank_approximation(heterogeneous):
    exact = whole(Stack(energy=1.0).aggregate(heterogeneous))
    u, values, v = torch.linalg.svd(exact, full_matrices=False)
    best = u[:, :4] * values[:4] @ v[:4]
    assert torch.allclose(whole(Svd(r=4).aggregate(heterogeneous)), best, atol=1e-5)
    rank_retained = Stack(energy=0.9).aggregate(heterogeneous)["layer"].rank
    shares = values.square().cumsum(0) / values.square().sum()
    assert shares[rank_retained - 1] >= 0.9 > shares[rank_retained - 2]


def test_zero_update_stays_zero():
    result = truncate_rank(LowRank(torch.zeros(OUTPUTS, 3), torch.randn(3, INPUTS)), max_rank=8)
    assert result.rank == 1 and not result.to_dense().any()


def test_unsuitable_updates_are_rejected(heterogeneous):
    with pytest.raises(ConfigError, match="the rank of `layer` is 2 at `north` and 5 at `south`"):
        Fedavg().aggregate(heterogeneous)
    same_rank = [SiteUpdate(site, 1.0, {"layer": low_rank(2)}) for site in ("north", "south")]
    for name in ("ffa", "median", "trimmed_mean"):
        with pytest.raises(ConfigError, match=r"factor A.*`north` and `south`"):
            AGGREGATORS.load(name)().aggregate(same_rank)
    a = torch.randn(2, INPUTS)
    two = [SiteUpdate(site, 1.0, {"layer": low_rank(2, a=a)}) for site in ("north", "south")]
    with pytest.raises(ConfigError, match="2 sites trained `layer`, and 2 are trimmed"):
        TrimmedMean().aggregate(two)


@pytest.mark.parametrize("rule", [Median(), TrimmedMean()], ids=lambda rule: rule.name)
def test_robust_aggregators_resist_an_outlier(rule):
    a = torch.randn(3, INPUTS)
    good = low_rank(3, a=a)
    near = [SiteUpdate(f"site {at}", 1.0, {"layer": LowRank(good.b_Or + 0.01 * at, a)}) for at in range(4)]
    outlier = SiteUpdate("wild", 1e9, {"layer": LowRank(-1000 * good.b_Or, a)})
    result = rule.aggregate([*near, outlier])["layer"].b_Or
    assert (result - good.b_Or).abs().max() < 0.05
