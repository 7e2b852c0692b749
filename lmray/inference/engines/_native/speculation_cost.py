"""Cost model of speculative decoding: weighs the cost of verifying a draft token against its acceptance rate.

The j-th draft token of a sequence is accepted only if all earlier ones are, with probability p^j (as in Leviathan et
al., arXiv 2211.17192, section 3.2, p is taken as constant). It then saves the time of one decoded token; its cost is
the time that it adds to the step.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass
from statistics import median

INITIAL_ACCEPTANCE_RATE = 0.5
"""Acceptance rate assumed before any observation."""
PRIOR_WEIGHT = 2.0
"""Weight, in tokens, of the overall acceptance rate in the estimate for one sequence."""
DECAY = 0.8
"""Decay of one sequence's acceptance rate, per verification."""
SLOW_DECAY = 0.99
"""Decay of the overall statistics, per verification."""
MIN_BACKOFF_STEPS, MAX_BACKOFF_STEPS = 16, 256
"""Steps without draft tokens before speculation is retried for a sequence; doubles after each failure."""
TRIAL_TOKENS = 2
NUM_TIMINGS = 9
"""Number of step times remembered per batch size."""
NUM_BASELINE_STEPS = 3
"""Steps without speculation that are timed first; the very first one may be unusually slow."""
BASELINE_INTERVAL_STEPS = 64
"""Speculative steps after which a step without speculation is timed again."""


@dataclass
class AcceptanceRate:
    """Exponentially decayed acceptance rate of draft tokens."""

    accepted: float = 0.0
    verified: float = 0.0
    backoff_steps: int = MIN_BACKOFF_STEPS
    idle_steps: int = 0
    """Steps since the last proposal."""

    def update(self, num_proposed: int, num_accepted: int, decay: float = DECAY) -> None:
        """Record a verification. Draft tokens after the first rejected one do not count."""
        self.accepted = decay * self.accepted + num_accepted
        self.verified = decay * self.verified + num_accepted + (num_accepted < num_proposed)
        self.backoff_steps = MIN_BACKOFF_STEPS if num_accepted else min(2 * self.backoff_steps, MAX_BACKOFF_STEPS)
        self.idle_steps = 0

    def estimate(self, prior: float) -> float:
        """The probability that the next draft token is accepted, smoothed toward `prior`."""
        return (self.accepted + PRIOR_WEIGHT * prior) / (self.verified + PRIOR_WEIGHT)


def count_profitable_tokens(rate: float, cost_s: float, saved_s: float, limit: int) -> int:
    """Number of draft tokens, up to `limit`, whose expected saving exceeds their cost. Each takes `cost_s` to verify
    and saves `saved_s` if accepted."""
    count = 0
    while count < limit and rate ** (count + 1) * saved_s > cost_s:
        count += 1
    return count


class SpeculationCostModel:
    """Step times by batch size and acceptance statistics; chooses the number of draft tokens."""

    def __init__(self) -> None:
        self.overall = AcceptanceRate(PRIOR_WEIGHT * INITIAL_ACCEPTANCE_RATE, PRIOR_WEIGHT)
        self.num_proposed = self.num_accepted = 0
        self.active = False
        """Whether speculation paid off in the last step that could have used it."""
        self._plain_s: defaultdict[int, deque[float]] = defaultdict(lambda: deque(maxlen=NUM_TIMINGS))
        self._cost_s: defaultdict[int, deque[float]] = defaultdict(lambda: deque(maxlen=NUM_TIMINGS))
        self._age: defaultdict[int, int] = defaultdict(int)
        self._baseline_s = self._actual_s = 0.0

    def choose_num_draft_tokens(self, batch_size: int, acceptances: list[AcceptanceRate], limit: int) -> list[int]:
        """Number of draft tokens for each sequence of a step, up to `limit`."""
        if len(self._plain_s[batch_size]) < NUM_BASELINE_STEPS or self._age[batch_size] >= BASELINE_INTERVAL_STEPS:
            return [0] * len(acceptances)  # time a step without speculation
        cost_s = max(0.0, median(self._cost_s[batch_size])) if self._cost_s[batch_size] else 0.0
        saved_s = median(self._plain_s[batch_size]) / batch_size
        prior = self.overall.estimate(INITIAL_ACCEPTANCE_RATE)
        counts = [count_profitable_tokens(rate.estimate(prior), cost_s, saved_s, limit) for rate in acceptances]
        self.active = any(counts)
        for index, acceptance in enumerate(acceptances):
            acceptance.idle_steps += 1
            if not counts[index] and acceptance.idle_steps > acceptance.backoff_steps:
                counts[index] = min(TRIAL_TOKENS, limit)
        return counts

    def record_verification(self, acceptance: AcceptanceRate, num_proposed: int, num_accepted: int) -> None:
        self.num_proposed += num_proposed
        self.num_accepted += num_accepted
        acceptance.update(num_proposed, num_accepted)
        self.overall.update(num_proposed, num_accepted, SLOW_DECAY)

    def record_step(self, batch_size: int, seconds: float, *, num_proposed: int, num_generated: int) -> None:
        """Record the duration of a decode-only step, including drafting."""
        if not num_proposed:
            self._plain_s[batch_size].append(seconds)
            self._age[batch_size] = 0
        elif self._plain_s[batch_size]:
            plain_s = median(self._plain_s[batch_size])
            self._cost_s[batch_size].append((seconds - plain_s) / num_proposed)
            self._age[batch_size] += 1
            self._baseline_s = SLOW_DECAY * self._baseline_s + num_generated * plain_s / batch_size
            self._actual_s = SLOW_DECAY * self._actual_s + seconds

    @property
    def speedup(self) -> float | None:
        """Speedup of recent speculative steps over plain decoding; None before the first."""
        return self._baseline_s / self._actual_s if self._actual_s else None
