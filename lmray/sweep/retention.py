"""Decides from a sweep's trials which weights are still needed. `lmray.sweep.weights` removes all other weights."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import Literal

from lmray.job import SweepJob
from lmray.job.sweep import QUANTIZE_KEY
from lmray.sweep.baseline import find_baseline
from lmray.sweep.pareto import (
    compute_violation,
    filter_eligible,
    get_costs,
    list_nondominated,
    list_results,
    pick_best,
    sort_by_score,
)
from lmray.sweep.phases import find_dense_winner
from lmray.sweep.record import Trial, is_repeat, name_repeat
from lmray.sweep.step import is_awaiting_promotion

Kept = Literal["everything", "result", "nothing"]
"""What a run keeps: `everything` that its training needs to continue, only the `result` folder that can be registered,
or `nothing`. An adapter is small, and is kept in any case."""


def plan_retention(
    job: SweepJob, runs: Sequence[Trial], *, untimed: Collection[str] = (), is_over: bool = False
) -> dict[str, Kept]:
    """Decides which weights each run keeps, by the run's id.

    Args:
        runs: The trials and their repeats.
        untimed: The ids of the trials whose speed is yet to be measured.
        is_over: Whether the winner is known and no more trials will start.
    """
    trials = [run for run in runs if not is_repeat(run.id)]
    needed = {*untimed, *_list_candidates(job, trials, is_over=is_over)}
    needed |= {name_repeat(name, 0) for name in needed}  # holds the weights of a trial that was trained again
    shared = _list_shared_trainings(job, runs, is_over=is_over)
    keeps_all = job.search.keep_weights == "all"
    may_revive = not any(trial.state == "finished" for trial in trials)

    plan = dict[str, Kept]()
    for run in runs:
        if run.is_open or is_awaiting_promotion(job, run) or run.id in shared:
            plan[run.id] = "everything"
        elif run.state == "finished":
            plan[run.id] = "result" if keeps_all or run.id in needed else "nothing"
        elif keeps_all or (run.state == "stopped" and may_revive):
            plan[run.id] = "everything"  # its checkpoints are its only copy
        else:
            plan[run.id] = "nothing"
    return plan


def _list_candidates(job: SweepJob, trials: Sequence[Trial], *, is_over: bool) -> set[str]:
    """The ids of the trials on the Pareto front, and of any other trial that may win. A trial that breaks a constraint
    is included if it beats the eligible trials, since the user may loosen the constraint."""
    costs = {}
    for trial in list_results(job, trials):
        if (objectives := get_costs(job, trial)) is not None:
            costs[trial.id] = (*objectives, compute_violation(job, trial))
            if job.pick.tied and not is_over:
                costs[trial.id] += (trial.metrics.get("model.trainable_parameters", 0.0),)
    candidates = set(list_nondominated(costs))
    if (dense := find_dense_winner(job, trials)) is not None:  # further sizes may be pruned from it
        candidates.add(dense.id)

    if is_over:
        if (winner := pick_best(job, trials)) is not None:
            candidates.add(winner.id)
        return candidates

    if job.pick.tied:  # a cheaper trial with the same score dominates the leader, but may lack the evidence
        candidates.update(trial.id for trial in sort_by_score(job, filter_eligible(job, trials))[:1])
    if job.confirm_seeds:  # with other seeds, the runner-up or the baseline may win
        candidates.update(list_nondominated({name: cost for name, cost in costs.items() if name not in candidates}))
        if (baseline := find_baseline(job, trials)) is not None:
            candidates.add(baseline.id)
    return candidates


def _list_shared_trainings(job: SweepJob, runs: Sequence[Trial], *, is_over: bool) -> set[str]:
    """The runs from whose checkpoint a trial with another `output.quantize` may yet start."""
    if QUANTIZE_KEY not in job.space:
        return set()
    twins = defaultdict[str, list[Trial]](list)
    for run in runs:
        if QUANTIZE_KEY in run.values:
            twins[repr(sorted({**run.values, QUANTIZE_KEY: None}.items()))].append(run)

    shared = set[str]()
    for group in twins.values():
        tried = [run.values[QUANTIZE_KEY] for run in group]
        is_incomplete = any(scheme not in tried for scheme in job.space[QUANTIZE_KEY].choice or ())
        may_grow = is_incomplete and not is_over and not is_repeat(group[0].id)
        if may_grow or any(run.is_open for run in group):
            shared.update(run.id for run in group)
    return shared
