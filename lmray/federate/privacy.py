"""Site-level differential privacy: clips each site's update and adds Gaussian noise to their mean, so that the result
does not reveal whether a site took part.

McMahan et al., "Learning Differentially Private Recurrent Language Models", arXiv 1710.06963, algorithm 1, with all
sites in every round. The rounds are Gaussian mechanisms on the same sites, whose composition is again Gaussian, so the
accounting is exact: Dong et al., "Gaussian Differential Privacy", arXiv 1905.02383, corollaries 2.13 and 3.3. Differs
from the papers in: it is applied to LoRA's factor B, with a shared frozen A.

An absent site counts as a zero update: the mean is always over all sites.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Mapping, Sequence

import torch
from scipy.optimize import brentq
from scipy.stats import norm

from lmray.components.aggregators.base import SiteUpdate
from lmray.job.federate import Privacy
from lmray.models.ops.low_rank_mean import LowRank

MAX_EPSILON = 1e4
"""Upper end of the search; a larger epsilon is reported as infinite."""


def compute_epsilon(privacy: Privacy, rounds: int) -> float:
    """The epsilon spent by `rounds` rounds, at `privacy.delta`."""
    mu = math.sqrt(rounds) / privacy.noise

    def excess_delta(spent: float) -> float:
        """The delta at epsilon `spent`, minus the allowed delta."""
        near = norm.cdf(-spent / mu + mu / 2)
        far = norm.logcdf(-spent / mu - mu / 2)
        return float(near - math.exp(min(700.0, spent + far)) - privacy.delta)

    if excess_delta(0.0) <= 0:
        return 0.0
    return math.inf if excess_delta(MAX_EPSILON) > 0 else float(brentq(excess_delta, 0.0, MAX_EPSILON))  # type: ignore[arg-type]


def compute_noisy_mean(
    updates: Sequence[SiteUpdate], previous: Mapping[str, LowRank], privacy: Privacy, *, num_sites: int
) -> dict[str, LowRank]:
    """The next global factors: `previous`, plus the noised mean of the clipped updates of B."""
    first = updates[0].layers
    start = {name: previous[name].b_Or if previous else torch.zeros_like(pair.b_Or) for name, pair in first.items()}
    sums = {name: torch.zeros_like(b_Or, dtype=torch.float64) for name, b_Or in start.items()}
    for update in updates:
        deltas = {name: update.layers[name].b_Or.double() - start[name].double() for name in start}
        l2_norm = math.sqrt(sum(float(delta.square().sum()) for delta in deltas.values()))
        for name, delta in deltas.items():
            sums[name] += delta * min(1.0, privacy.clip / max(l2_norm, 1e-12))
    generator = torch.Generator().manual_seed(secrets.randbits(63))  # not the job's seed, which would reveal the noise
    factors = {}
    for name, summed in sums.items():
        noise = torch.randn(summed.shape, generator=generator, dtype=torch.float64) * privacy.noise * privacy.clip
        factors[name] = LowRank((start[name] + (summed + noise) / num_sites).to(start[name].dtype), first[name].a_rI)
    return factors
