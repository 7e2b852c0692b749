"""The cost model that turns speculative decoding on and off."""

from __future__ import annotations

from itertools import pairwise

import pytest

from lmray.inference.engines._native.speculation_cost import (
    BASELINE_INTERVAL_STEPS,
    MAX_BACKOFF_STEPS,
    MIN_BACKOFF_STEPS,
    NUM_BASELINE_STEPS,
    TRIAL_TOKENS,
    AcceptanceRate,
    SpeculationCostModel,
    count_profitable_tokens,
)


@pytest.mark.parametrize(
    ("chance", "cost_s", "saved_s", "count"),
    [
        (0.9, 0.0, 1.0, 8),
        (0.5, 0.2, 1.0, 2),  # 0.5 and 0.25 pay off, 0.125 does not
        (0.5, 0.5, 1.0, 0),
        (1.0, 0.99, 1.0, 8),
        (1.0, 1.01, 1.0, 0),
        (0.0, 0.0, 1.0, 0),
    ],
)
def test_draft_token_is_proposed_if_expected_saving_exceeds_cost(chance, cost_s, saved_s, count):
    assert count_profitable_tokens(chance, cost_s, saved_s, 8) == count


def test_acceptance_rate_counts_verified_positions_with_decay():
    chance = AcceptanceRate()
    assert chance.estimate(0.3) == pytest.approx(0.3)
    chance.update(4, 0)  # the three after the rejected one do not count
    assert chance.estimate(0.5) == pytest.approx(1 / 3)
    for _ in range(50):
        chance.update(4, 4)
    assert chance.estimate(0.5) > 0.95
    for _ in range(6):
        chance.update(4, 0)
    assert chance.estimate(0.5) < 0.6


def simulate(
    cost_model: SpeculationCostModel, chances: list[AcceptanceRate], num_steps: int, *, right: float, cost_s: float
) -> list[int]:
    """Draft tokens per step. A step takes 1 s plus `cost_s` per draft token; the first fraction `right` is accepted."""
    totals = []
    for _ in range(num_steps):
        counts = cost_model.choose_num_draft_tokens(len(chances), chances, 8)
        accepted = [int(count * right) for count in counts]
        for chance, count, number in zip(chances, counts, accepted, strict=True):
            if count:
                cost_model.record_verification(chance, count, number)
        seconds = 1.0 + cost_s * sum(counts)
        cost_model.record_step(
            len(chances), seconds, num_proposed=sum(counts), num_generated=len(chances) + sum(accepted)
        )
        totals.append(sum(counts))
    return totals


def test_accurate_cheap_drafts_use_the_full_length():
    cost_model = SpeculationCostModel()
    counts = simulate(cost_model, [AcceptanceRate()], 50, right=1.0, cost_s=0.01)
    assert counts[:NUM_BASELINE_STEPS] == [0] * NUM_BASELINE_STEPS, "the first steps are timed without"
    assert counts[10:] == [8] * 40
    assert cost_model.active
    assert cost_model.speedup == pytest.approx(9 / 1.08, rel=0.02)


def test_rejected_drafts_back_off_exponentially():
    cost_model = SpeculationCostModel()
    counts = simulate(cost_model, [AcceptanceRate()], 2000, right=0.0, cost_s=0.1)
    assert not cost_model.active
    tried = [step for step, count in enumerate(counts) if count and step > 50]
    assert {counts[step] for step in tried} == {TRIAL_TOKENS}
    waits = [after - before for before, after in pairwise(tried)]
    assert waits == sorted(waits) and waits[-1] == MAX_BACKOFF_STEPS + 1
    assert cost_model.speedup is not None and cost_model.speedup < 1.0


def test_speculation_resumes_when_drafts_are_accepted_again():
    cost_model, chances = SpeculationCostModel(), [AcceptanceRate()]
    simulate(cost_model, chances, 300, right=0.0, cost_s=0.05)
    assert not cost_model.active
    simulate(cost_model, chances, 2 * MAX_BACKOFF_STEPS, right=1.0, cost_s=0.05)
    assert cost_model.active
    assert chances[0].backoff_steps == MIN_BACKOFF_STEPS


def test_expensive_drafts_are_disabled_even_if_accepted():
    cost_model = SpeculationCostModel()
    counts = simulate(
        cost_model, [AcceptanceRate() for _ in range(4)], 100, right=1.0, cost_s=0.3
    )  # a token saves 0.25 s here
    assert not cost_model.active
    assert sum(counts[50:]) < 50
    assert cost_model.num_accepted == cost_model.num_proposed > 0


def test_speculation_is_disabled_per_sequence():
    cost_model, good, bad = SpeculationCostModel(), AcceptanceRate(), AcceptanceRate()
    for _ in range(30):
        counts = cost_model.choose_num_draft_tokens(2, [good, bad], 4)
        cost_model.record_verification(good, counts[0], counts[0]) if counts[0] else None
        cost_model.record_verification(bad, counts[1], 0) if counts[1] else None
        cost_model.record_step(2, 1.0 + 0.1 * sum(counts), num_proposed=sum(counts), num_generated=2 + counts[0])
    assert cost_model.choose_num_draft_tokens(2, [good, bad], 4)[0] == 4
    assert bad.estimate(0.5) < 0.25 < 0.9 < good.estimate(0.5)


def test_timings_are_per_batch_size_and_refreshed():
    cost_model, chances = SpeculationCostModel(), [AcceptanceRate()]
    counts = simulate(cost_model, chances, BASELINE_INTERVAL_STEPS + 10, right=1.0, cost_s=0.0)
    assert [step for step, count in enumerate(counts) if not count] == [0, 1, 2, BASELINE_INTERVAL_STEPS + 3]
    assert cost_model.choose_num_draft_tokens(2, [AcceptanceRate(), AcceptanceRate()], 4) == [0, 0]
