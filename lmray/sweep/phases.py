"""The decisions of a sweep with `prune_after_tuning`: pure functions of its trials.

Reconstruction towards a tuned model is layer-wise distillation, so a model that is pruned after tuning keeps most of
its score. All sizes therefore share one tuning, and only the sizes that may win get recovery steps. A trial's
values say which phase it belongs to (`SweepJob.get_phase`), and are all that is needed to repeat the trial.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from lmray.job import SweepJob
from lmray.job.space import MODEL_KEY, list_combinations, value_of
from lmray.job.sweep import QUANTIZE_KEY, SOURCE_KEY, STEPS_KEY
from lmray.sweep.formatting import format_value
from lmray.sweep.jobs import get_timed_metrics
from lmray.sweep.pareto import find_pareto_front, get_score, pick_best, sort_by_score
from lmray.sweep.record import Trial
from lmray.sweep.staged import SIZE
from lmray.sweep.trial_jobs import apply_values

Values = dict[str, Any]
MAX_LISTED = 8
"""Maximum number of sizes that a sentence names."""


def select_phase(job: SweepJob, trials: Sequence[Trial], phase: str) -> list[Trial]:
    return [trial for trial in trials if job.get_phase(trial.values) == phase]


def find_dense_winner(job: SweepJob, trials: Sequence[Trial]) -> Trial | None:
    """The best tuning trial so far; None in a sweep without phases."""
    return pick_best(job.tuning_sweep, select_phase(job, trials, "tune"))


def is_pruned(job: SweepJob, trial: Trial) -> bool:
    """Whether the trial's model has lost weights, in a sweep with or without phases."""
    return getattr(apply_values(job, trial.values).method, "remaining", 1.0) < 1


def find_unpruned_trial(job: SweepJob, trials: Sequence[Trial], pruned: Trial) -> Trial | None:
    """The trial that shows what `pruned` would be without pruning: the trial that it was pruned from, or else the best
    dense trial with the same base model and quantization."""
    if job.prune_after_tuning:
        # An extended sweep may have found a better dense model since.
        tuned = [trial for trial in select_phase(job, trials, "tune") if trial.state == "finished"]
        parents = [trial for trial in tuned if _is_parent(trial, pruned)]
        return pick_best(job.tuning_sweep, parents)

    shared_keys = (MODEL_KEY, SOURCE_KEY, QUANTIZE_KEY)
    scored = [trial for trial in trials if trial.state == "finished" and get_score(job, trial) is not None]
    dense = [trial for trial in scored if not is_pruned(job, trial)]
    alike = [trial for trial in dense if all(trial.values.get(key) == pruned.values.get(key) for key in shared_keys)]
    return next(iter(sort_by_score(job, alike)), None)


def _is_parent(tuned: Trial, pruned: Trial) -> bool:
    return all(pruned.values.get(key) == value for key, value in tuned.values.items() if key != STEPS_KEY)


def list_pruned_values(job: SweepJob, winner: Trial, source: str) -> list[Values]:
    """For each size, the values of a trial that prunes the dense `winner` and trains no step. `source` names the
    winner's artifact."""
    sizes = list_combinations(job.job, job.pruning_space) or ()
    return [{**winner.values, **size, SOURCE_KEY: source, STEPS_KEY: 0} for size in sizes]


def add_recovery_steps(winner: Trial, values: Mapping[str, Any]) -> Values:
    """The `values` of a pruned trial, with as many steps as `winner` was tuned for."""
    recovered = dict(values)
    del recovered[STEPS_KEY]
    return {**winner.values, **recovered}


def list_recoveries(job: SweepJob, trials: Sequence[Trial], winner: Trial, source: str) -> list[Values]:
    """The values of the recovery trials that are needed now.

    Two sizes are recovered: the size that `pick` selects, and the next smaller size on the Pareto front. If the smaller
    size then wins, the next call moves on down the front. If the pick depends on speed, the whole front is recovered.

    Args:
        trials: All trials, from `compare_trials`.
        winner: The best dense trial.
        source: The `model.source` that names the winner's artifact.
    """
    pruned = [trial for trial in select_phase(job, trials, "prune") if trial.values[SOURCE_KEY] == source]
    front = sort_by_score(job, find_pareto_front(_keep_known_metrics(job), pruned))

    if not get_timed_metrics(job):  # otherwise the pick is unknown until all trials have ended
        best = pick_best(job, trials)
        sizes = [_get_size(job, trial) for trial in front]
        start = 0
        if best is not None and _get_size(job, best) in sizes:
            start = sizes.index(_get_size(job, best))
        front = front[start : start + 2]
    return [add_recovery_steps(winner, trial.values) for trial in front if value_of(job.job, SIZE, trial.values) < 1]


def _keep_known_metrics(job: SweepJob) -> SweepJob:
    """`job` with only the objectives and constraints that can rule out a size before its recovery. Speed is measured
    later, so the number of parameters stands in for speed."""
    timed = get_timed_metrics(job)
    objectives = {name: mode for name, mode in job.objectives.items() if name not in timed}
    if timed:
        objectives.setdefault("model.parameters", "min")
    constraints = {name: bound for name, bound in job.constraints.items() if name.startswith("model.")}
    return job.model_copy(update={"objectives": objectives, "constraints": constraints})


def _get_size(job: SweepJob, trial: Trial) -> Values:
    return {key: value for key, value in trial.values.items() if key in job.pruning_space}


def list_untried_sizes(job: SweepJob, trials: Sequence[Trial]) -> list[Values]:
    """The sizes to which the dense winner has not been pruned; none in a sweep without phases."""
    if not job.prune_after_tuning:
        return []
    winner = find_dense_winner(job, trials)
    tuned = {} if winner is None else {key: value for key, value in winner.values.items() if key != STEPS_KEY}
    ended = [trial for trial in select_phase(job, trials, "prune") if not trial.is_open]
    tried = [_get_size(job, trial) for trial in ended if tuned.items() <= trial.values.items()]
    return [dict(size) for size in list_combinations(job.job, job.pruning_space) or () if size not in tried]


def _list_unrecovered_sizes(job: SweepJob, trials: Sequence[Trial], winner: Trial) -> list[Values]:
    """The sizes that `list_recoveries` asks for, and whose recovery trials have not ended."""
    # An extended sweep has the prunings of its earlier dense winners too.
    latest = max(select_phase(job, trials, "prune"), key=lambda trial: (len(trial.id), trial.id))
    source = latest.values[SOURCE_KEY]
    ended = [trial.values for trial in trials if not trial.is_open]
    missing = [values for values in list_recoveries(job, trials, winner, source) if values not in ended]
    return [{key: value for key, value in values.items() if key in job.pruning_space} for values in missing]


def describe_sizes(sizes: Sequence[Values]) -> str:
    names = [" with ".join(f"{key}={format_value(value)}" for key, value in size.items()) for size in sizes]
    more = f" and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else ""
    return ", ".join(names[:MAX_LISTED]) + more


def describe_phases(job: SweepJob, trials: Sequence[Trial]) -> list[str]:
    """Sentences on the dense model, the recoveries, and what is missing; none in a sweep without phases."""
    winner = find_dense_winner(job, trials)
    if winner is None:
        return []

    score = f"{job.quality_metric} {format_value(winner.metrics[job.quality_metric])}"
    num_tuned = len(select_phase(job, trials, "tune"))
    dense = f"Trial {winner.id} is the best of {num_tuned} on the dense model, with {score}."

    pruned = [trial for trial in select_phase(job, trials, "prune") if trial.state == "finished"]
    if not pruned:
        return [f"{dense} No pruned model has finished."]
    recovered = [trial for trial in select_phase(job, trials, "recover") if trial.state == "finished"]
    steps = f"only {_list_ids(recovered)} had recovery steps" if recovered else "none had recovery steps"
    sentences = [f"{dense} Of the {len(pruned) + len(recovered)} trials that were pruned after tuning, {steps}."]

    if untried := list_untried_sizes(job, trials):
        sentences.append(f"Not tried yet, so the winner may change: {describe_sizes(untried)}.")
    elif unrecovered := _list_unrecovered_sizes(job, trials, winner):
        sentences.append(f"Not recovered, although recovery may change the winner: {describe_sizes(unrecovered)}.")

    if ahead := [trial for trial in recovered if _beats(job, trial, winner)]:
        found = f"The dense model is beaten by {_list_ids(ahead)}, after twice its steps"
        sentences.append(f"{found}. The further steps may be the cause, so the cost of pruning is unknown.")
    return sentences


def _beats(job: SweepJob, trial: Trial, other: Trial) -> bool:
    score = get_score(job, trial)
    rival = get_score(job, other)
    return score is not None and rival is not None and score < rival


def _list_ids(trials: Sequence[Trial]) -> str:
    return ", ".join(sorted(trial.id for trial in trials))
