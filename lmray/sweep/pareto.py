"""The Pareto front of a sweep and the choice of its best trial: pure functions of the trials' metrics."""

from __future__ import annotations

import math
import operator
from collections.abc import Mapping, Sequence
from statistics import fmean

from lmray.job import SweepJob
from lmray.sweep.record import Trial


def get_mean_metrics(job: SweepJob, trial: Trial) -> Mapping[str, float]:
    """The trial's metrics, with the mean over its seeds as the quality metric."""
    return {**trial.metrics, job.quality_metric: fmean(trial.seed_scores)} if trial.seed_scores else trial.metrics


def get_costs(job: SweepJob, trial: Trial) -> tuple[float, ...] | None:
    """The trial's objectives in order, signed so that lower is better; None if one is missing or not finite."""
    values = [get_mean_metrics(job, trial).get(name) for name in job.objectives]
    if any(value is None or not math.isfinite(value) for value in values):
        return None
    signs = [1.0 if mode == "min" else -1.0 for mode in job.objectives.values()]
    return tuple(sign * float(value or 0.0) for sign, value in zip(signs, values, strict=True))


def get_score(job: SweepJob, trial: Trial) -> float | None:
    """The trial's quality metric, signed so that lower is better; None if it is missing or not finite."""
    value = get_mean_metrics(job, trial).get(job.quality_metric, math.nan)
    if not math.isfinite(value):
        return None
    return value if job.objectives[job.quality_metric] == "min" else -value


def compute_violation(job: SweepJob, trial: Trial) -> float:
    """The sum of the trial's constraint violations, each relative to its bound; 0 if it satisfies all."""
    total = 0.0
    for bound in job.bounds:
        value = trial.metrics.get(bound.metric)
        if value is None:
            return math.inf
        if not bound.passes(value):
            total += abs(value - bound.number) / (abs(bound.number) or 1.0) or math.ulp(1.0)
    return total


def list_results(job: SweepJob, trials: Sequence[Trial]) -> list[Trial]:
    """The finished trials, without the dense trials of `prune_after_tuning` and the trials on a sample."""
    finished = [trial for trial in trials if trial.state == "finished"]
    return [trial for trial in finished if job.get_phase(trial.values) not in ("tune", "sample")]


def filter_eligible(job: SweepJob, trials: Sequence[Trial]) -> list[Trial]:
    """The finished trials that have all objectives and satisfy the constraints."""
    finished = list_results(job, trials)
    return [trial for trial in finished if get_costs(job, trial) is not None and not compute_violation(job, trial)]


def find_least_violating(job: SweepJob, trials: Sequence[Trial]) -> Trial | None:
    return min(list_results(job, trials), key=lambda trial: compute_violation(job, trial), default=None)


def find_pareto_front(job: SweepJob, trials: Sequence[Trial]) -> list[Trial]:
    """The eligible trials that no other trial dominates, sorted by the first objective. If trials are equal in all
    objectives, only the first of these trials is kept."""
    by_id = {trial.id: trial for trial in filter_eligible(job, trials)}
    costs = {name: get_costs(job, trial) or () for name, trial in by_id.items()}
    return [by_id[name] for name in list_nondominated(costs)]


def list_nondominated(costs: Mapping[str, tuple[float, ...]]) -> list[str]:
    """The names of the points that no other point dominates, sorted by their costs. A point is dominated if another
    point is at least as low in every cost. Among equal points, the first point is kept."""
    front: list[str] = []
    for name in sorted(costs, key=costs.__getitem__):  # whatever dominates a point comes before it
        if not any(all(map(operator.le, costs[other], costs[name])) for other in front):
            front.append(name)
    return front


def list_contenders(job: SweepJob, trials: Sequence[Trial]) -> list[Trial]:
    """The trials that can win: the eligible finalists if they ran with more seeds, else all eligible trials."""
    eligible = filter_eligible(job, trials)
    return [trial for trial in eligible if trial.seed_scores] or eligible


def get_price(job: SweepJob, trial: Trial) -> tuple[float, ...]:
    """What `pick: tied` minimizes: the objectives other than the quality metric, then the trained parameters."""
    position = [*job.objectives].index(job.quality_metric)
    others = [cost for index, cost in enumerate(get_costs(job, trial) or ()) if index != position]
    if job.prune_after_tuning:  # the parameters that a recovery has trained do not make its model more expensive
        return tuple(others)
    return *others, trial.metrics.get("model.trainable_parameters", 0.0)


def sort_by_score(job: SweepJob, trials: Sequence[Trial]) -> list[Trial]:
    """Sorts eligible `trials` by the quality metric, best first. Among equal scores the most expensive trial comes
    first: equal scores are common on few examples, and do not show that the cheaper trial is as good."""

    def sort_key(trial: Trial) -> tuple:
        return get_score(job, trial), [-cost for cost in get_price(job, trial)], trial.id

    return sorted(trials, key=sort_key)


def pick_best(job: SweepJob, trials: Sequence[Trial]) -> Trial | None:
    """The trial of the Pareto front that `job.pick` selects, among the finalists if they were confirmed; None if no
    trial is eligible."""
    eligible = list_contenders(job, trials)
    if job.pick.tied:
        return _pick_cheapest_tied(job, eligible)
    optimal = find_pareto_front(job, eligible)
    if len(optimal) < 2:
        return optimal[0] if optimal else None
    by_id: dict[str, tuple[float, ...]] = {trial.id: get_costs(job, trial) or () for trial in optimal}
    if job.pick.within is not None:
        best = by_id[optimal[0].id][0]
        close = [trial for trial in optimal if by_id[trial.id][0] <= best + job.pick.within * abs(best)]
        return min(close, key=lambda trial: (*by_id[trial.id][1:], by_id[trial.id][0]))
    lows = [min(values) for values in zip(*by_id.values(), strict=True)]
    highs = [max(values) for values in zip(*by_id.values(), strict=True)]
    weights = [job.pick.weights.get(name, 0.0) for name in job.objectives] if job.pick.weights else None

    def distance(trial: Trial) -> float:
        ranges = zip(by_id[trial.id], lows, highs, strict=True)
        parts = [(value - low) / (high - low or 1.0) for value, low, high in ranges]
        if weights is None:
            return math.hypot(*parts)
        return sum(weight * part for weight, part in zip(weights, parts, strict=True))

    return min(optimal, key=distance)


def _pick_cheapest_tied(job: SweepJob, trials: Sequence[Trial]) -> Trial | None:
    """The cheapest trial that is tied with the best-scoring trial, or else the best-scoring trial itself.

    Any other trial loses if a rival is both cheaper and no worse, so its weights can be removed while the sweep runs.
    """
    by_id = {trial.id: trial for trial in sort_by_score(job, trials)}
    costs = {name: (*get_price(job, trial), get_score(job, trial) or 0.0) for name, trial in by_id.items()}
    leader = next(iter(by_id.values()), None)
    if leader is None:
        return None

    # A more expensive trial is undominated if it is cheaper in a later part of the price.
    cheapest_first = (by_id[name] for name in list_nondominated(costs))
    no_dearer = (trial for trial in cheapest_first if get_price(job, trial) <= get_price(job, leader))
    return next((trial for trial in no_dearer if trial.is_tied), leader)


def rank_trials(job: SweepJob, trials: Sequence[Trial]) -> tuple[Trial, ...]:
    """Sorts the trials, best first: the winner, the Pareto front, other finished trials by the first objective, stopped
    trials by how far they got, then the rest."""
    best = pick_best(job, trials)
    optimal = [trial.id for trial in find_pareto_front(job, trials)]
    states = ("finished", "stopped", "unfinished", "oom", "failed")

    def sort_key(trial: Trial) -> tuple:
        values = get_costs(job, trial) or (math.inf,)
        position = optimal.index(trial.id) if trial.id in optimal else len(optimal)
        progress = 0 if trial.state == "finished" else -trial.step
        is_violating = compute_violation(job, trial) > 0
        group = (states.index(trial.state), job.get_phase(trial.values) == "sample")
        return trial is not best, group, position, is_violating, progress, values, trial.id

    return tuple(sorted(trials, key=sort_key))
