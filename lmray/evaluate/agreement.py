"""Agreement between a judge and people on which of two completions is better.

Cohen 1960, A Coefficient of Agreement for Nominal Scales, over the outcomes win, tie and loss.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from lmray.evaluate.completions import CompletionRecord
from lmray.evaluate.confidence import wilson_interval


@dataclass(frozen=True)
class JudgeAgreement:
    rate: float
    """Fraction of the votes with the judge's outcome."""
    low: float
    high: float
    """95 % Wilson interval."""
    kappa: float | None
    """Cohen's kappa: 0 is chance, 1 is perfect. None if both sides gave one and the same outcome throughout."""
    num_votes: int
    num_unjudged: int
    """Further votes, on prompts for which the judge gave no verdict."""


def measure_agreement(votes: Iterable[tuple[str, CompletionRecord, CompletionRecord]]) -> JudgeAgreement | None:
    """`votes` hold a person's outcome (`win`, `tie` or `loss`) for a target's completion, that completion, and the
    other target's. The judge prefers the one with the higher score. None if it scored no such pair."""
    outcomes = [(outcome, _compare(own, other)) for outcome, own, other in votes]
    pairs = [pair for pair in outcomes if pair[1] is not None]
    if not pairs:
        return None
    count, (people, judge) = len(pairs), (Counter(side) for side in zip(*pairs, strict=True))
    rate = sum(first == second for first, second in pairs) / count
    chance = sum(people[outcome] * judge[outcome] for outcome in people) / count**2
    kappa = (rate - chance) / (1 - chance) if chance < 1 else None
    return JudgeAgreement(rate, *wilson_interval(rate, count), kappa, count, len(outcomes) - count)


def _compare(own: CompletionRecord, other: CompletionRecord) -> str | None:
    first, second = (item.scores.get("judge_score", item.scores.get("judge_win_rate")) for item in (own, other))
    if first is None or second is None:
        return None
    return "tie" if first == second else "win" if first > second else "loss"
