"""Canary rollback rule: compares a new adapter version with the current version.

Each metric is a mean over requests with its standard error. The canary is rolled back once a metric is significantly
worse than allowed (one-sided, 95 %). The test is repeated after every request, which inflates false positives; the
allowed margin absorbs that. Standard library only, immutable values.
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass, field, replace

Z_95 = 1.645
"""One-sided quantile of the normal distribution."""
PRIOR = 2.0
"""Pseudo-counts of failures and successes, so that small samples do not look certain (Agresti, Coull 1998)."""
MIN_LOST = 3
"""The fewest lost requests that can cause a rollback. Each lost request may have crashed the replicas it reached."""


@dataclass(frozen=True)
class RollbackRule:
    """Thresholds of a rollback."""

    min_requests: int = 50
    """Requests per version before any decision."""
    max_error_increase: float = 0.02
    """Allowed absolute increase of the error rate."""
    max_latency_increase: float = 0.5
    """Allowed relative increase of the TTFT (geometric mean)."""
    max_score_drop: float = 0.05
    """Allowed drop of the mean score."""


@dataclass(frozen=True)
class Moments:
    """Count, sum and sum of squares of a metric."""

    count: int = 0
    total: float = 0.0
    squares: float = 0.0

    def add(self, value: float) -> Moments:
        return Moments(self.count + 1, self.total + value, self.squares + value * value)

    def __add__(self, other: Moments) -> Moments:
        return Moments(self.count + other.count, self.total + other.total, self.squares + other.squares)

    @property
    def mean(self) -> float:
        return self.total / self.count

    @property
    def variance_of_mean(self) -> float:
        spread = max(self.squares / self.count - self.mean**2, 0.0)
        return spread / max(self.count - 1, 1)


@dataclass(frozen=True)
class VersionStats:
    """Request statistics of one version."""

    requests: int = 0
    errors: int = 0
    lost: int = 0
    """The requests that no replica completed with this version, but that the current version then served.

    They are not counted in `requests` or `errors`.
    """
    log_first_token_s: Moments = field(default_factory=Moments)
    scores: Moments = field(default_factory=Moments)

    def __add__(self, other: VersionStats) -> VersionStats:
        counts = self.requests + other.requests, self.errors + other.errors, self.lost + other.lost
        return VersionStats(*counts, self.log_first_token_s + other.log_first_token_s, self.scores + other.scores)

    def with_success(self, first_token_s: float) -> VersionStats:
        moments = self.log_first_token_s.add(math.log(max(first_token_s, 1e-6)))
        return replace(self, requests=self.requests + 1, log_first_token_s=moments)

    def with_failure(self, *, has_started: bool = False) -> VersionStats:
        """Returns a copy of the statistics with one more failed request.

        `has_started` says that the request was already counted at its first token.
        """
        return replace(self, requests=self.requests + (not has_started), errors=self.errors + 1)

    def with_lost(self) -> VersionStats:
        return replace(self, lost=self.lost + 1)

    def with_score(self, score: float) -> VersionStats:
        return replace(self, scores=self.scores.add(score))

    def summary(self) -> dict[str, float | int | None]:
        """Counts and means for reports."""
        latency = self.log_first_token_s
        scores = self.scores
        return {
            "requests": self.requests,
            "errors": self.errors,
            "lost": self.lost,
            "first_token_s": math.exp(latency.mean) if latency.count else None,
            "scores": scores.count,
            "score": scores.mean if scores.count else None,
        }


def routes_to_canary(key: str, share: float) -> bool:
    """Whether requests with `key` go to the canary. Deterministic; raising `share` only adds keys."""
    hashed = int.from_bytes(hashlib.sha256(key.encode()).digest()[:8], "big")
    return hashed < share * 2**64


def find_rollback_reason(rule: RollbackRule, current: VersionStats, canary: VersionStats) -> str | None:
    """Returns why the canary must be rolled back, or None if no metric is significantly worse than `rule` allows."""
    tried = canary.requests + canary.lost
    if canary.lost >= MIN_LOST and _exceeds(*_smoothed_rate(canary.lost, tried), rule.max_error_increase):
        return f"no response to {canary.lost} of {tried} requests that the current version served"
    if min(current.requests, canary.requests) >= rule.min_requests:
        before = (current.errors, current.requests)
        now = (canary.errors, canary.requests)
        if _has_more_errors(before, now, rule.max_error_increase):
            return f"errors: {now[0]} of {now[1]} requests, current version {before[0]} of {before[1]}"
    old = current.log_first_token_s
    new = canary.log_first_token_s
    if min(old.count, new.count) >= rule.min_requests:
        variance = old.variance_of_mean + new.variance_of_mean
        if _exceeds(new.mean - old.mean, variance, math.log1p(rule.max_latency_increase)):
            return f"TTFT {math.exp(new.mean):.3f} s, current version {math.exp(old.mean):.3f} s"
    old = current.scores
    new = canary.scores
    if min(old.count, new.count) >= rule.min_requests:
        variance = old.variance_of_mean + new.variance_of_mean
        if _exceeds(old.mean - new.mean, variance, rule.max_score_drop):
            return f"score {new.mean:.3f}, current version {old.mean:.3f}"
    return None


def _has_more_errors(current: tuple[int, int], canary: tuple[int, int], allowed: float) -> bool:
    """Whether the error rate has grown significantly by more than `allowed`."""
    old, old_variance = _smoothed_rate(*current)
    new, new_variance = _smoothed_rate(*canary)
    return _exceeds(new - old, new_variance + old_variance, allowed)


def _smoothed_rate(failures: int, requests: int) -> tuple[float, float]:
    """The smoothed failure rate and its variance."""
    count = requests + 2 * PRIOR
    rate = (failures + PRIOR) / count
    return rate, rate * (1.0 - rate) / count


def _exceeds(difference: float, variance: float, allowed: float) -> bool:
    return difference - Z_95 * math.sqrt(variance) > allowed
