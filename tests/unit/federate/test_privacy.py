"""Site-level differential privacy, checked against its definition."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch

from lmray.components.aggregators.base import SiteUpdate
from lmray.errors import ConfigError
from lmray.federate.prepare import check_aggregator
from lmray.federate.privacy import compute_epsilon, compute_noisy_mean
from lmray.job import Privacy
from lmray.models.ops.low_rank_mean import LowRank


def delta_of(spent: float, noise: float, rounds: int) -> float:
    """Delta by numerical integration of the definition: one site shifts the mean of the composed Gaussian."""
    x, distance = np.linspace(-60, 60, 2_000_001), math.sqrt(rounds) / noise
    near, far = (np.exp(-((x - at) ** 2) / 2) / math.sqrt(2 * math.pi) for at in (0.0, distance))
    return float(np.maximum(far - math.exp(spent) * near, 0).sum() * (x[1] - x[0]))


@pytest.mark.parametrize(("noise", "rounds"), [(1.0, 1), (2.0, 10), (8.0, 100)])
def test_epsilon_matches_definition(noise, rounds):
    found = compute_epsilon(Privacy(clip=1.0, noise=noise, delta=1e-5), rounds)
    assert delta_of(found, noise, rounds) == pytest.approx(1e-5, rel=1e-3)


def update(site: str, size: float, a) -> SiteUpdate:
    b = torch.zeros(6, 2)
    b[0, 0] = size
    return SiteUpdate(site, 100.0, {"layer": LowRank(b, a)})


def test_clipping_bounds_one_sites_influence():
    a, quiet = torch.randn(2, 8), Privacy(clip=1.0, noise=1e-9)
    before = {"layer": LowRank(torch.ones(6, 2), a)}
    near = update("near", 1.5, a)  # within the clipping bound
    for size in (3.0, 1e6):
        found = compute_noisy_mean([update("far", size, a)], before, quiet, num_sites=4)["layer"].b_Or
        assert float((found - 1).norm()) == pytest.approx(1.0 / 4, rel=1e-4)
    alone = compute_noisy_mean([near], {}, Privacy(clip=10.0, noise=1e-9), num_sites=1)["layer"]
    assert torch.allclose(alone.b_Or, near.layers["layer"].b_Or, atol=1e-6) and torch.equal(alone.a_rI, a)


def test_noise_has_configured_scale_and_is_fresh():
    a = torch.randn(2, 8)
    one = SiteUpdate("site", 1.0, {"layer": LowRank(torch.zeros(4000, 2), a)})
    found = [compute_noisy_mean([one], {}, Privacy(clip=0.5, noise=3.0), num_sites=5)["layer"].b_Or for _ in range(2)]
    assert float(found[0].std()) == pytest.approx(0.5 * 3.0 / 5, rel=0.05) and not torch.equal(*found)


def test_settings_that_break_accounting_are_rejected(make):
    private = {"privacy": {"clip": 1.0, "noise": 1.0}, "max_norm_ratio": None, "tolerance": None}
    frozen = {"adapter__freeze_a": True}
    check_aggregator(make(aggregator="ffa", protect=private, job=frozen))
    with pytest.raises(ConfigError, match=r"aggregator: conflicts with `protect.privacy`"):
        check_aggregator(make(protect=private))
    with pytest.raises(ConfigError, match=r"max_norm_ratio: conflicts with `protect.privacy`"):
        check_aggregator(make(aggregator="ffa", protect=private | {"max_norm_ratio": 10.0}, job=frozen))
    with pytest.raises(ConfigError, match=r"tolerance: conflicts with `protect.privacy`"):
        check_aggregator(make(aggregator="ffa", protect=private | {"tolerance": 0.0}, job=frozen))
    with pytest.raises(ConfigError, match="3 rounds spend an epsilon of 8"):
        check_aggregator(
            make(aggregator="ffa", protect=private | {"privacy": {**private["privacy"], "max_epsilon": 8}}, job=frozen)
        )
    with pytest.raises(ConfigError, match="freeze_a: `median` needs"):
        check_aggregator(make(aggregator="median"))


def test_secure_aggregation_rejects_settings_that_need_updates(make):
    hidden = {"secure_aggregation": True, "max_norm_ratio": None}
    with pytest.raises(ConfigError, match="`stack` needs each site's update"):
        check_aggregator(make(protect=hidden))
    with pytest.raises(ConfigError, match="superlink"):
        check_aggregator(make(aggregator="fedavg", protect=hidden))
