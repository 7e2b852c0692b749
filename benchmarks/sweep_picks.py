"""Simulates `pick: tied` on sweeps whose true scores are known. Each trial is cheaper than the one before.

Shapes: K trials, N validation examples, R bootstrap resamples.
"""

from __future__ import annotations

from collections import Counter
from itertools import product

import numpy as np
from scipy.stats import norm
from scipy.stats import t as student_t

from lmray.config.search import Pick
from lmray.job import SweepJob
from lmray.sweep.margin import DEFAULT_MARGIN
from lmray.sweep.pareto import pick_best
from lmray.sweep.record import Trial
from lmray.sweep.uncertainty import Resampled, add_verdicts

NUM_RESAMPLES = 200
"""A fifth of a real sweep's, for speed. It makes the bounds noisier, not wider."""
BEST_ACCURACY = 0.85
TRIAL_NOISE = 0.15
"""Of an example's difficulty. Two equal trials then disagree on 4 % of the examples."""
LOSS_NOISE = 0.1
SCENARIOS = {
    "beyond": lambda count: np.r_[0.0, np.full(count - 1, 1.05)],
    "spread": lambda count: np.linspace(0.0, 5.0, count),
    "equal": np.zeros,
}
"""Each trial's true shortfall, in margins. `beyond` is the worst case: all cheaper trials just miss the margin."""
COLUMNS = ("too bad by overlap", "too bad", "best score too bad", "cheaper and too bad", "cheaper")
"""Shares of the sweeps in which the pick is truly beyond the margin: if ties were intervals that include zero; as it
is; if the best score were picked; and because a cheaper trial was preferred. Last, those in which one was preferred."""


def draw_scores(
    metric: str, shortfalls_K: np.ndarray, num_examples: int, generator: np.random.Generator
) -> tuple[np.ndarray, np.ndarray]:
    """Each trial's sum on each example, and the examples' counts."""
    shape = (len(shortfalls_K), num_examples)
    if metric == "eval.loss":
        tokens_N = generator.integers(5, 60, num_examples)
        losses_KN = tokens_N * generator.lognormal(0, 0.5, num_examples) * generator.lognormal(0, LOSS_NOISE, shape)
        return losses_KN * (1 + shortfalls_K[:, None]), tokens_N
    difficulty_KN = generator.normal(0, 1, num_examples) + generator.normal(0, TRIAL_NOISE, shape)
    skills_K = norm.ppf(BEST_ACCURACY - shortfalls_K) * np.hypot(1, TRIAL_NOISE)
    return (difficulty_KN < skills_K[:, None]).astype(float), np.ones(num_examples)


def simulate(metric: str, scenario: str, *, num_examples: int, num_trials: int, num_sweeps: int) -> dict[str, float]:
    """The shares that COLUMNS names."""
    generator = np.random.default_rng(0)
    sign = 1 if metric == "eval.loss" else -1
    objectives = {metric: "min" if sign == 1 else "max", "model.bytes": "min"}
    job = SweepJob.model_construct(objectives=objectives, pick=Pick(tied=True))
    shortfalls_K = DEFAULT_MARGIN * SCENARIOS[scenario](num_trials)
    is_bad_K = shortfalls_K > DEFAULT_MARGIN
    # As in a real sweep, the resamples are always the same. As weights, they take one product for all trials.
    weights_NR = generator.multinomial(num_examples, np.full(num_examples, 1 / num_examples), NUM_RESAMPLES).T * 1.0
    quantile = student_t.isf(0.025 / (num_trials - 1), num_examples - 1)

    counts = Counter[str]()
    for _ in range(num_sweeps):
        sums_KN, counts_N = draw_scores(metric, shortfalls_K, num_examples, generator)
        scores_K = sums_KN.sum(1) / counts_N.sum()
        draws_KR = (sums_KN @ weights_NR) / (counts_N @ weights_NR)
        trials = []
        resampled = {}
        for index, score in enumerate(scores_K.tolist()):
            trials.append(Trial(str(index), {}, "finished", {metric: score, "model.bytes": num_trials - index}))
            resampled[str(index)] = Resampled(draws_KR[index], num_examples, (score,))

        leader = int(np.argmin(sign * scores_K))
        winner = pick_best(job, add_verdicts(job, trials, resampled))
        assert winner is not None
        picked = int(winner.id)
        errors_K = (draws_KR - draws_KR[leader]).std(1) * np.sqrt(num_examples / (num_examples - 1))
        overlapping = np.flatnonzero(abs(scores_K - scores_K[leader]) <= quantile * errors_K)[-1]

        is_cheaper = picked != leader
        events = (
            is_bad_K[overlapping],
            is_bad_K[picked],
            is_bad_K[leader],
            is_cheaper and is_bad_K[picked],
            is_cheaper,
        )
        counts.update(name for name, happened in zip(COLUMNS, events, strict=True) if happened)
    return {name: counts[name] / num_sweeps for name in COLUMNS}


def simulate_picks(num_sweeps: int = 200) -> str:
    lines = [f"| {num_sweeps} sweeps | true scores | rows | trials | {' | '.join(COLUMNS)} |", "|---" * 9 + "|"]
    for metric, scenario, rows, trials in product(("eval.accuracy", "eval.loss"), SCENARIOS, (50, 500), (8, 32)):
        rates = simulate(metric, scenario, num_examples=rows, num_trials=trials, num_sweeps=num_sweeps)
        shares = " | ".join(f"{rate:.1%}" for rate in rates.values())
        lines.append(f"| `{metric}` | {scenario} | {rows} | {trials} | {shares} |")
    return "\n".join(lines) + "\n"
