"""Paired confidence intervals between a sweep's winner and its other trials, from their per-example scores.

The standard error of a difference comes from a bootstrap over the validation examples, with the same resamples for all
trials, and from the seeds if trials were repeated. The winner is selected among all trials, so the intervals hold for
all its comparisons at once (Bonferroni). An interval for a single comparison would often mistake noise for a gain.
That an interval includes zero does not make two trials equally good: `lmray.sweep.margin` decides on ties.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import fmean, variance

import numpy as np
from scipy.stats import t as student_t

from lmray.evaluate.confidence import (
    CONFIDENCE_LEVEL,
    NO_ROOM,
    Room,
    ScoreInterval,
    estimate_difference,
    estimate_interval,
    is_score,
    resample_ratio,
    resample_task,
)
from lmray.evaluate.scores import SCORES_FILE, read_scores
from lmray.job import SweepJob
from lmray.job.sweep import RETENTION_METRIC
from lmray.sweep.baseline import find_baseline
from lmray.sweep.formatting import find_task_score
from lmray.sweep.margin import DEFAULT_MARGIN, Margin, PairedScores, Verdict, judge_trials
from lmray.sweep.pareto import filter_eligible, get_score, list_contenders, pick_best, sort_by_score
from lmray.sweep.phases import find_unpruned_trial, is_pruned
from lmray.sweep.record import Trial, name_repeat, read_repeats
from lmray.train.validation.digests import read_validation_digests
from lmray.train.validation.example_values import read_example_values


@dataclass(frozen=True)
class Resampled:
    """A trial's score on each bootstrap resample, and its scores with several seeds."""

    draws: np.ndarray
    num_examples: int
    seeds: tuple[float, ...]
    digest: str | None = None
    """The digest of the trial's examples, in their order. None if the trial has not recorded it."""
    room: Room = NO_ROOM


@dataclass(frozen=True)
class JudgedTrial(Trial):
    """An eligible trial that could be compared with the best-scoring trial, example by example."""

    verdict: Verdict = field(kw_only=True)


def get_margin(job: SweepJob) -> Margin:
    return Margin(job.quality_metric, job.pick.margin or DEFAULT_MARGIN)


def resample_losses(losses_N2: np.ndarray) -> Resampled:
    """Bootstrap resamples of the loss. `losses_N2` has each example's summed loss and its number of tokens."""
    return Resampled(resample_ratio(losses_N2), len(losses_N2), (float(np.divide(*losses_N2.sum(0))),))


def can_pair(trial: Resampled, other: Resampled) -> bool:
    """Whether two trials were scored on the same examples, and on enough examples to estimate a variance."""
    if trial.digest and other.digest and trial.digest != other.digest:
        return False
    return trial.num_examples == other.num_examples >= 2


def compute_interval(
    trial: Resampled,
    other: Resampled,
    *,
    num_trials: int,
    repeated: Sequence[Sequence[float]] = (),
    metric: str = "eval.loss",
) -> tuple[float, float] | None:
    """The confidence interval of the score of `trial` minus the score of `other`. None unless `can_pair` holds.

    Args:
        num_trials: The number of trials among which one of the two was selected. More trials widen the interval.
        repeated: The scores of each trial that ran with several seeds. The variance between seeds is pooled over them.
        metric: What was scored. Unlike a loss, a score needs room for the rows that the sample has missed.
    """
    if not can_pair(trial, other):
        return None
    count = trial.num_examples
    parts = [(float(np.nanvar(trial.draws - other.draws)) * count / (count - 1), count - 1)]
    pooled, num_repeats = _pool_variance(repeated)
    if num_repeats:
        parts.append((pooled * (1 / len(trial.seeds) + 1 / len(other.seeds)), num_repeats))
    total = sum(part for part, _ in parts)
    delta = fmean(trial.seeds) - fmean(other.seeds)
    freedom = total**2 / sum(part**2 / degrees for part, degrees in parts) if total else 1.0  # Welch-Satterthwaite
    half = math.sqrt(total) * float(student_t.isf((1 - CONFIDENCE_LEVEL) / 2 / max(1, num_trials - 1), freedom))
    room = trial.room - other.room
    if not is_score(metric) and room == NO_ROOM:
        return delta - half, delta + half
    single = estimate_difference(metric, delta, trial.draws - other.draws, count, room)
    return min(delta - half, single.low), max(delta + half, single.high)


def _pool_variance(repeated: Sequence[Sequence[float]]) -> tuple[float, int]:
    """The variance between seeds, and its degrees of freedom."""
    num_repeats = sum(len(scores) - 1 for scores in repeated)
    return sum(variance(scores) * (len(scores) - 1) for scores in repeated) / max(1, num_repeats), num_repeats


def compare_trials(
    job: SweepJob, folder: Path, trials: Sequence[Trial], *, with_seeds: bool = True, winner_id: str | None = None
) -> list[Trial]:
    """Returns `trials` with their `seed_scores`, `is_tied` and `interval` filled in.

    Args:
        folder: The sweep's run folder, which holds the trials' per-example scores.
        with_seeds: Whether to include the finalists' repeats with other seeds.
        winner_id: The trial that the intervals refer to. By default it is the trial that `pick` selects.
    """
    metric = job.quality_metric
    resampled = dict[str, Resampled]()
    compared = list[Trial]()
    finalists = [trial.id for trial in list_finalists(job, folder, trials)] if with_seeds else []
    for trial in trials:
        repeats = []
        if trial.id in finalists:
            same_seed = name_repeat(trial.id, 0)  # trained only for its weights
            repeats = [run for run in read_repeats(folder, trial.id) if run.id != same_seed][: job.confirm_seeds]
        runs = [run for run in (trial, *repeats) if run.state == "finished" and metric in run.metrics]
        parts = [part for run in runs if (part := _resample(folder / "trials" / run.id, metric, run.metrics[metric]))]
        scores = tuple(run.metrics[metric] for run in runs)
        if parts and len(parts) == len(runs):
            resampled[trial.id] = replace(parts[0], draws=np.mean([part.draws for part in parts], 0), seeds=scores)
        seconds = trial.seconds + sum(run.seconds for run in repeats)
        compared.append(replace(trial, seconds=seconds, seed_scores=scores if len(scores) > 1 else ()))
    if job.compares_base_models:
        compared = [_add_own_interval(trial, resampled.get(trial.id), metric) for trial in compared]
    compared = add_verdicts(job, compared, resampled)
    winner = next((trial for trial in compared if trial.id == winner_id), None)
    winner = winner or pick_best(job, compared)
    compared = _add_score_interval(job, folder, _add_intervals(compared, resampled, winner, metric), winner)
    return _add_retention_interval(job, folder, compared, winner)


def _add_own_interval(trial: Trial, resampled: Resampled | None, metric: str) -> Trial:
    if resampled is None:
        return trial
    interval = estimate_interval(
        metric, fmean(resampled.seeds), resampled.draws, resampled.num_examples, resampled.room
    )
    return trial if interval is None else replace(trial, own_interval=(interval.low, interval.high))


def add_verdicts(job: SweepJob, trials: Sequence[Trial], resampled: Mapping[str, Resampled]) -> list[Trial]:
    """Returns `trials`, in which each eligible trial that pairs with the best-scoring trial is now a `JudgedTrial`."""
    contenders = sort_by_score(job, list_contenders(job, trials))
    if not contenders or (reference := resampled.get(contenders[0].id)) is None:
        return list(trials)
    eligible = [trial.id for trial in filter_eligible(job, trials) if trial.id in resampled]
    paired = [name for name in eligible if can_pair(resampled[name], reference)]
    if not paired:
        return list(trials)

    sign = 1.0 if job.objectives[job.quality_metric] == "min" else -1.0
    seed_variance, num_repeats = _pool_variance([trial.seed_scores for trial in trials if trial.seed_scores])
    scores = PairedScores(
        means_K=sign * np.array([fmean(resampled[name].seeds) for name in paired]),
        draws_KR=sign * np.stack([resampled[name].draws for name in paired]),
        num_examples=reference.num_examples,
        num_seeds_K=np.array([len(resampled[name].seeds) for name in paired]),
        seed_variance=seed_variance,
        num_repeats=num_repeats,
        room=reference.room.below + reference.room.above,
    )
    positions = {name: index for index, name in enumerate(paired)}
    rivals = [positions[trial.id] for trial in contenders if trial.id in positions]
    verdicts = judge_trials(scores, get_margin(job), rivals=rivals, num_trials=len(trials))

    def judge(trial: Trial) -> Trial:
        verdict = verdicts[positions[trial.id]]
        return JudgedTrial(**vars(trial) | {"is_tied": verdict.is_tied, "verdict": verdict})

    return [judge(trial) if trial.id in positions else trial for trial in trials]


def _add_intervals(
    trials: Sequence[Trial], resampled: Mapping[str, Resampled], best: Trial | None, metric: str
) -> list[Trial]:
    if best is None or (reference := resampled.get(best.id)) is None:
        return list(trials)
    repeated = [trial.seed_scores for trial in trials if trial.seed_scores]
    compare = partial(compute_interval, other=reference, num_trials=len(trials), repeated=repeated, metric=metric)
    intervals = {name: (0.0, 0.0) if name == best.id else compare(own) for name, own in resampled.items()}
    return [replace(trial, interval=intervals.get(trial.id), num_examples=reference.num_examples) for trial in trials]


def _add_score_interval(job: SweepJob, folder: Path, trials: list[Trial], winner: Trial | None) -> list[Trial]:
    """Gives the baseline the interval of its task score minus the winner's task score. The score correlates with the
    objective that selected the winner, so this interval is widened for the number of trials too."""
    score = find_task_score(job, trials)
    baseline = find_baseline(job, trials)
    if score is None or score == job.quality_metric or winner is None or baseline is None or baseline.id == winner.id:
        return trials
    if score not in baseline.metrics or score not in winner.metrics:
        return trials

    own = _resample(folder / "trials" / baseline.id, score, baseline.metrics[score])
    other = _resample(folder / "trials" / winner.id, score, winner.metrics[score])
    if own is None or other is None:
        return trials
    interval = compute_interval(own, other, num_trials=len(trials), metric=score)
    if interval is None:
        return trials
    return [replace(trial, score_intervals={score: interval}) if trial is baseline else trial for trial in trials]


def _add_retention_interval(job: SweepJob, folder: Path, trials: list[Trial], winner: Trial | None) -> list[Trial]:
    """Gives the dense counterpart of a pruned winner the interval of its loss on general text minus the winner's."""
    if winner is None or RETENTION_METRIC not in winner.metrics or not is_pruned(job, winner):
        return trials
    dense = find_unpruned_trial(job, trials, winner)
    if dense is None or RETENTION_METRIC not in dense.metrics:
        return trials

    own = _resample(folder / "trials" / dense.id, RETENTION_METRIC, dense.metrics[RETENTION_METRIC])
    other = _resample(folder / "trials" / winner.id, RETENTION_METRIC, winner.metrics[RETENTION_METRIC])
    if own is None or other is None:
        return trials
    interval = compute_interval(own, other, num_trials=len(trials), metric=RETENTION_METRIC)
    if interval is None:
        return trials
    intervals = {**dense.score_intervals, RETENTION_METRIC: interval}
    return [replace(trial, score_intervals=intervals) if trial.id == dense.id else trial for trial in trials]


def get_winner_interval(job: SweepJob, other: Trial, metric: str) -> tuple[float, float] | None:
    """The interval of the winner's `metric` minus the `metric` of `other`, if `compare_trials` has computed it."""
    interval = other.interval if metric == job.quality_metric else other.score_intervals.get(metric)
    return None if interval is None else (-interval[1], -interval[0])


def estimate_own_interval(folder: Path, trial: Trial, metric: str) -> ScoreInterval | None:
    """The interval of one trial's `metric`, which leaves out seeds and selection. None without per-example scores."""
    value = trial.metrics[metric]
    resampled = _resample(folder / "trials" / trial.id, metric, value)
    if resampled is None:
        return None
    return estimate_interval(metric, value, resampled.draws, resampled.num_examples, resampled.room)


def find_runner_up(job: SweepJob, trials: Sequence[Trial]) -> Trial | None:
    """The trial that comes second. With `pick: tied` it is the best-scoring trial other than the winner. Otherwise it
    is the trial that `pick` would select without the winner."""
    best = pick_best(job, trials)
    others = [trial for trial in filter_eligible(job, trials) if best is not None and trial.id != best.id]
    if job.pick.tied:
        others = [trial for trial in others if trial.seed_scores] or others
        return min(others, key=lambda trial: get_score(job, trial) or 0.0, default=None)
    return pick_best(job, others)


def list_finalists(job: SweepJob, folder: Path, trials: Sequence[Trial]) -> list[Trial]:
    """The trials that `confirm_seeds` repeats: the winner, the runner-up and the baseline, by their first seed."""
    if not job.confirm_seeds:
        return []
    compared = compare_trials(job, folder, trials, with_seeds=False)
    found = (pick_best(job, compared), find_runner_up(job, compared), find_baseline(job, compared))
    return list({trial.id: trial for trial in found if trial is not None}.values())


def _resample(run: Path, metric: str, value: float) -> Resampled | None:
    """Bootstrap resamples of `metric`; None if the run has no per-example scores behind its `value`."""
    digests = read_validation_digests(run)
    order = digests.order if digests else None
    # Scores can be paired even if the prompts differ. The sweep's `InputGuard` has checked that the rows are the same.
    rows = (digests.answers or digests.rows) if digests else None

    values_N2 = read_example_values(run, metric)
    if values_N2 is not None:
        found = resample_losses(values_N2)
        if math.isclose(found.seeds[0], value, rel_tol=1e-2, abs_tol=1e-6):
            return replace(found, digest=order)

    if not (run / SCORES_FILE).is_file():
        return None
    for task, scored in read_scores(run):
        if scored and metric.removeprefix("eval.") in task.aggregate(scored):
            found = resample_task(task, scored).get(metric)
            digest = order if task.needs == "loss" else rows
            return found and Resampled(found.draws_R, len(scored), (value,), digest, found.room)
    return None
