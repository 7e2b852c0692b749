"""The weight of each site's update in a round: its share of the training rows, however many steps it took.

Wang et al., "FedNova", arXiv 2007.07481: each update is divided by its number of steps, so that a fast site does not
outvote a slow one, and the weighted mean is multiplied by a common number of steps. Differs from the paper in: the
choice of that number, and the cap on a site's rows, which nobody can verify.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from statistics import median_low

MAX_AMPLIFICATION = 4.0
"""The largest multiple of a site's update that a round adds to the global adapter. A site with 95 % of the rows and one
example per round taught a tiny model less without a bound; at a quarter of the speed, it taught less with 2."""


@dataclass(frozen=True)
class SiteWeight:
    """How a site's update enters a round."""

    share: float
    """Its say in the round, from 0 to 1."""
    weight: float
    """Its weight in the aggregator's mean, relative to the others'."""
    scale: float = 1.0
    """The factor by which it is multiplied before."""


def cap_rows(rows: Mapping[str, float], max_ratio: float | None) -> dict[str, float]:
    """Each site's `rows`, up to `max_ratio` times the median. It is the lower median, which half of the sites cannot
    raise."""
    if max_ratio is None:
        return dict(rows)
    max_rows = max_ratio * median_low(rows.values())
    return {site: min(count, max_rows) for site, count in rows.items()}


def weight_products(rows: Mapping[str, float], steps: Mapping[str, float]) -> dict[str, SiteWeight]:
    """Weights of updates that can be scaled, by site of `steps`. A site that is only in `rows` is late: its share stays
    free for its update, or else the others would have the whole say in the rounds that it misses."""
    shares = _normalize(rows)
    present = sum(shares[site] for site in steps)

    # Updates are extrapolated to the fastest site's steps, unless that amplifies the noise of a few steps too much.
    max_steps = MAX_AMPLIFICATION * min(count / shares[site] for site, count in steps.items())
    common_steps = min(max(steps.values()), max_steps)
    return {
        site: SiteWeight(shares[site], rows[site], scale=present * common_steps / count)
        for site, count in steps.items()
    }


def weight_factors(rows: Mapping[str, float], steps: Mapping[str, float]) -> dict[str, SiteWeight]:
    """Weights of adapters that can only be averaged, by site of `steps`. The common number of steps is then the
    weighted harmonic mean."""
    shares = _normalize({site: rows[site] for site in steps})
    return {site: SiteWeight(shares[site], rows[site] / count) for site, count in steps.items()}


def weight_by_samples(samples: Mapping[str, float], steps: Mapping[str, float]) -> dict[str, SiteWeight]:
    """Weights for rounds whose `weighting` is `samples`: by the examples seen in the round, which follow speed."""
    shares = _normalize(samples)
    max_steps = max(steps.values())
    return {site: SiteWeight(shares[site], samples[site], scale=max_steps / count) for site, count in steps.items()}


def list_fractions(weights: Collection[SiteWeight]) -> tuple[float, ...]:
    """The fractions of a round's update to try in turn. The last one amplifies no site's update."""
    total = sum(site.weight for site in weights)
    amplification = max(site.scale * site.weight / total for site in weights)
    return (1.0, 0.5, 0.25) if amplification > 2 else (1.0, 0.5)


def _normalize(counts: Mapping[str, float]) -> dict[str, float]:
    total = sum(counts.values())
    return {site: count / total for site, count in counts.items()}
