"""How often the 95 % intervals hold the true value, how often a gate on groups errs, and what intervals cost.

Each kind of score has a simulated population of rows with the scores of two models. Samples are drawn from it, and the
true value is the score of the whole population. For macro F1, it is that over the labels which the sample has.

Shapes: N rows, L labels.
"""

from __future__ import annotations

import argparse
import time
import tracemalloc
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
from scipy.special import ndtr, softmax

from lmray.components.tasks.base import ScoredExample, Task, add_up_once
from lmray.components.tasks.chrf import Chrf
from lmray.components.tasks.decision import Decision
from lmray.components.tasks.f1 import F1
from lmray.components.tasks.loss import Loss
from lmray.components.tasks.macro_f1 import count_by_label
from lmray.evaluate.confidence import summarize_uncertainty
from lmray.evaluate.group_scores import Grouping, RowScores
from lmray.evaluate.group_statistics import Sample, estimate_change, estimate_score, find_worse_groups

POPULATION = 100_000
ROW_COUNTS = (20, 100, 2000)
GROUPINGS = ((1, 30), (1, 100), (5, 30), (10, 10), (10, 30), (77, 40), (5, 300))
"""The number of groups, and the rows of each."""
Population = tuple[Task, list[ScoredExample], list[ScoredExample]]
"""A task, and the rows of the base model and of the tuned model."""


def draw_decisions(generator: np.random.Generator, shares: Sequence[float], lead: float) -> Population:
    """Two calibrated models, of which the second sees the right label with a longer `lead` over the noise."""
    expected_N = generator.choice(len(shares), POPULATION, p=np.divide(shares, sum(shares)))
    is_expected_NL = expected_N[:, None] == np.arange(len(shares))
    shared_NL = generator.normal(size=is_expected_NL.shape)

    def decide(lead: float) -> list[ScoredExample]:
        evidence_NL = lead * is_expected_NL + 0.8 * shared_NL + 0.6 * generator.normal(size=shared_NL.shape)
        chances_NL = softmax(lead * evidence_NL + np.log(shares), axis=1)
        columns = (expected_N, chances_NL.argmax(1), chances_NL.max(1), -np.log(chances_NL[is_expected_NL]))
        rows = zip(*(column.tolist() for column in columns), strict=True)
        return [ScoredExample("", "", {"accuracy": float(row[0] == row[1])}, row) for row in rows]

    return Decision(), decide(0.85 * lead), decide(lead)


def draw_losses(generator: np.random.Generator, spread: float) -> Population:
    """Rows of 1 to 99 tokens, whose losses are log-normal with the standard deviation `spread`."""
    tokens_N = generator.integers(1, 100, POPULATION)
    base_N = tokens_N * generator.lognormal(0, spread, POPULATION)
    tuned_N = base_N * generator.lognormal(-0.2, spread / 2, POPULATION)

    def to_rows(sums_N: np.ndarray) -> list[ScoredExample]:
        return [ScoredExample("", "", {}, row) for row in zip(sums_N.tolist(), tokens_N.tolist(), strict=True)]

    return Loss(), to_rows(base_N), to_rows(tuned_N)


def draw_grades(generator: np.random.Generator, failure_rate: float) -> Population:
    """Scores near 0.9. The tuned model is a little better, but scores 0 on a share of the rows."""
    ease_N = generator.normal(1.3, 0.4, POPULATION)
    tuned_N = ndtr(ease_N + generator.normal(0.1, 0.3, POPULATION)) * (generator.random(POPULATION) >= failure_rate)
    base, tuned = ([ScoredExample("", "", {"f1": score}) for score in own.tolist()] for own in (ndtr(ease_N), tuned_N))
    return F1(), base, tuned


def draw_translations(generator: np.random.Generator) -> Population:
    """The counts of chrF's six orders of n-grams, for sentences of log-normal length."""
    lengths_N = 6 + generator.lognormal(3.5, 0.8, POPULATION).astype(int)
    ease_N = generator.normal(size=POPULATION)

    def translate(skill: float) -> list[ScoredExample]:
        rates_N = ndtr(skill + 0.5 * ease_N + generator.normal(0, 0.3, POPULATION))
        columns = []
        for order in range(6):
            columns += [
                lengths_N - order,
                lengths_N - order,
                generator.binomial(lengths_N - order, rates_N ** (order + 1)),
            ]
        return [ScoredExample("", "", {}, tuple(row)) for row in np.array(columns, dtype=int).T.tolist()]

    return Chrf(), translate(1.0), translate(1.2)


POPULATIONS: dict[str, tuple[Callable[[np.random.Generator], Population], tuple[str, ...]]] = {
    "5 equal labels": (
        partial(draw_decisions, shares=[1] * 5, lead=2.5),
        ("accuracy", "macro_f1", "calibration_error", "log_loss"),
    ),
    "2 labels, one in 2 % of the rows": (
        partial(draw_decisions, shares=[98, 2], lead=3.0),
        ("accuracy", "macro_f1", "log_loss"),
    ),
    "10 labels, each half as frequent as the last": (
        partial(draw_decisions, shares=[0.5**rank for rank in range(10)], lead=3.0),
        ("macro_f1",),
    ),
    "77 equal labels": (partial(draw_decisions, shares=[1] * 77, lead=3.3), ("macro_f1",)),
    "log-normal, σ = 0.3": (partial(draw_losses, spread=0.3), ("loss",)),
    "log-normal, σ = 1": (partial(draw_losses, spread=1.0), ("loss",)),
    "near 0.9": (partial(draw_grades, failure_rate=0.0), ("f1",)),
    "near 0.9, with 5 % at 0": (partial(draw_grades, failure_rate=0.05), ("f1",)),
    "sentences of unequal length": (draw_translations, ("chrf",)),
}


def simulate_coverage(population: Population, names: Sequence[str], num_rows: int, num_samples: int) -> np.ndarray:
    """For each of `names`, the share of samples whose interval holds the true score, and the true difference."""
    task, *models = population
    truths = [task.aggregate(rows) for rows in models]
    by_label = [count_by_label(rows, add_up_once) for rows in models if "macro_f1" in names]
    generator = np.random.default_rng(num_rows)
    is_held = []
    for _ in range(num_samples):
        chosen = generator.integers(0, POPULATION, num_rows).tolist()
        base, tuned = ([rows[index] for index in chosen] for rows in models)
        for truth, (hits_L, mistakes_L) in zip(truths, by_label, strict=False):
            labels = [*{int(row.statistics[0]) for row in base}]
            truth["macro_f1"] = np.mean((2 * hits_L / (2 * hits_L + mistakes_L))[labels])

        found = summarize_uncertainty({"base": [(task, base)], "tuned": [(task, tuned)]})
        for name in names:
            own = found["intervals"]["tuned"][f"eval.{name}"]
            delta = found["deltas"]["tuned"][f"eval.{name}"]
            is_held.append(own["low"] <= truths[1][name] <= own["high"])
            is_held.append(delta["low"] <= truths[1][name] - truths[0][name] <= delta["high"])
    return np.reshape(is_held, (num_samples, len(names), 2)).mean(0)


def simulate_group_coverage(population: Population, num_rows: int, num_samples: int) -> np.ndarray:
    """The same two shares for the intervals in a table of groups, of the first score that rows have."""
    samples = []
    for rows in population[1:]:
        pairs = [(*row.scores.values(), 1) if row.scores else row.statistics for row in rows]
        samples.append(make_sample(*np.transpose(pairs)))
    old, new = samples

    generator = np.random.default_rng(num_rows)
    is_held = []
    for chosen in generator.integers(0, POPULATION, (num_samples, num_rows)):
        estimates = (estimate_score(new.take(chosen)), estimate_change(new.take(chosen), old.take(chosen)))
        for estimate, truth in zip(estimates, (new.value, new.value - old.value), strict=True):
            is_held.append(estimate.low is None or estimate.high is None or estimate.low <= truth <= estimate.high)
    return np.reshape(is_held, (num_samples, 2)).mean(0)


def make_sample(sums_N: np.ndarray, counts_N: np.ndarray) -> Sample:
    return Sample.from_scores(RowScores(range(len(sums_N)), sums_N.tolist(), counts_N.tolist()))


CHANGES: dict[str, Callable[[np.random.Generator, int], np.ndarray]] = {
    "normal": lambda generator, count: generator.normal(size=count),
    "exponential gains": lambda generator, count: 1 - generator.exponential(size=count),
    "log-normal gains, σ = 1": lambda generator, count: (np.exp(0.5) - generator.lognormal(size=count)) / 2.16,
    "1 row in 10 gains, the others lose": lambda generator, count: (1 - 10 * (generator.random(count) < 0.1)) / 3,
    "1 row in 50 gains, the others lose": lambda generator, count: (1 - 50 * (generator.random(count) < 0.02)) / 7,
}
"""Changes in the loss of rows, with a mean of 0 and a standard deviation of 1."""


def simulate_gate(score: str, changes: str, harm: float, grouping: tuple[int, int], num_samples: int) -> float:
    """The share of samples that fail the gate, if one group is worse by `harm` and no other is. A row that
    gains is one on which the old model fails, so that a sample without such a row has no sign of it."""
    generator = np.random.default_rng(0)
    num_groups, num_rows = grouping
    groups_N = np.repeat(range(num_groups), num_rows)
    groupings = [Grouping("source", [str(group) for group in range(num_groups)], groups_N.tolist())]
    ones_N = np.ones(len(groups_N))
    num_failed = 0
    for _ in range(num_samples):
        changes_N = CHANGES[changes](generator, len(groups_N)) + harm * (groups_N == 0)
        sums_2N = np.maximum([changes_N, -changes_N], 0)
        if score == "loss":
            sums_2N += generator.gamma(4, 0.25, len(groups_N))
        else:  # the rarest gain is nearly that from 0 to 1
            sums_2N = 1 - np.minimum(sums_2N / 7, 1)
        new, old = (make_sample(sums_N, ones_N) for sums_N in sums_2N)
        num_failed += bool(find_worse_groups(new, old, groupings, better="min" if score == "loss" else "max").worse)
    return num_failed / num_samples


def print_row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def print_head(*cells: str) -> None:
    print()
    print_row(*cells)
    print("|---" * len(cells) + "|")


def format_shares(shares: np.ndarray) -> str:
    return " / ".join(f"{100 * share:.0f}" for share in shares)


def print_coverage(num_samples: int) -> None:
    print_head("metric", "rows", *(f"{count:,} rows" for count in ROW_COUNTS))
    of_groups = []
    for description, (draw, names) in POPULATIONS.items():
        population = draw(np.random.default_rng(0))
        shares = [simulate_coverage(population, names, count, num_samples) for count in ROW_COUNTS]
        for index, name in enumerate(names):
            print_row(f"`{name}`", description, *(format_shares(own[index]) for own in shares))
        if names[0] in ("accuracy", "loss", "f1"):
            shares = [simulate_group_coverage(population, count, num_samples) for count in ROW_COUNTS]
            of_groups.append((f"`{names[0]}` of a group", description, *map(format_shares, shares)))
    for row in of_groups:
        print_row(*row)


def print_gates(num_samples: int) -> None:
    print_head("score", "changes of the rows", *(f"{num_groups} × {num_rows}" for num_groups, num_rows in GROUPINGS))
    cases = [*((changes, 0) for changes in CHANGES), *(("normal", harm) for harm in (1, 3, 7))]
    for score in ("loss", "0 to 1"):
        for changes, harm in cases:
            rates = [simulate_gate(score, changes, harm, grouping, num_samples) for grouping in GROUPINGS]
            description = f"{changes}, and one group is worse by {harm} σ" if harm else changes
            print_row(score, description, *(f"{100 * rate:.1f}" for rate in rates))


def print_costs() -> None:
    print_head(f"two models on {POPULATION:,} rows", "CPU seconds", "peak MB")
    for description in ("77 equal labels", "log-normal, σ = 1", "near 0.9", "sentences of unequal length"):
        task, base, tuned = POPULATIONS[description][0](np.random.default_rng(0))
        targets = {"base": [(task, base)], "tuned": [(task, tuned)]}
        start = time.process_time()
        summarize_uncertainty(targets)
        seconds = time.process_time() - start

        tracemalloc.start()  # it slows the code down, so it gets a call of its own
        summarize_uncertainty(targets)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        print_row(f"`{task.name}`", f"{seconds:.2f}", f"{peak / 1e6:.0f}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="lmray bench intervals", description=__doc__)
    parts = ("coverage", "gates", "cost")
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--samples", type=int, default=200, help="samples for each cell")
    args = parser.parse_args()

    if "coverage" in args.parts:
        print_coverage(args.samples)
    if "gates" in args.parts:
        print_gates(args.samples)
    if "cost" in args.parts:
        print_costs()


if __name__ == "__main__":
    main()
