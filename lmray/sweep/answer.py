"""A sweep's answer in words: which values to use, how large and sure their gain is, and whether to search further."""

from __future__ import annotations

import math
from collections.abc import Sequence

from lmray.job import SweepJob
from lmray.job.sweep import RETENTION_METRIC
from lmray.store.artifacts.artifact import UNQUANTIZED
from lmray.store.metrics.names import get_metric
from lmray.sweep.baseline import describe_baseline, describe_gain, find_baseline
from lmray.sweep.failures import describe_failures, list_failed_regions, list_scored
from lmray.sweep.formatting import format_value
from lmray.sweep.pareto import get_price, list_contenders, pick_best, sort_by_score
from lmray.sweep.phases import describe_phases, find_unpruned_trial, is_pruned
from lmray.sweep.record import Trial
from lmray.sweep.sample_search import describe_sample_search, find_sample_winner, list_sample_trials
from lmray.sweep.staged import SIZE, is_numeric, shift
from lmray.sweep.uncertainty import JudgedTrial, find_runner_up, get_margin, get_winner_interval

MIN_TRIALS_FOR_BIAS = 8
MIN_EXAMPLES_PER_TRIAL = 10
WARNING = "Warning: "
"""Begins a note that the run's summary repeats."""


def describe_answer(job: SweepJob, trials: Sequence[Trial]) -> list[str]:
    """Returns sentences on the winner, its gain, what more data would decide, the failed trials, and the edges of the
    search space. Without a winner, only phases and failures are described. `trials` must come from `compare_trials`."""
    if (best := pick_best(job, trials)) is None:
        return list_findings(job, trials)

    why = explain_pick(job, trials, best)
    use = _recommend(best, f", {why}" if why else "")
    gain = describe_gain(job, trials) or f"The trial with {describe_baseline(job)} did not finish."
    gain = gain.removesuffix(".")
    if (baseline := find_baseline(job, trials)) is not None and baseline.id != best.id:
        gain += f"; its {_describe_difference(job, baseline)}"
    return [use, f"{gain}.", *list_findings(job, trials)]


def explain_pick(job: SweepJob, trials: Sequence[Trial], best: Trial) -> str | None:
    """A phrase that says why `pick: tied` preferred `best` to the best-scoring trial. None if that did not happen."""
    if _find_leader(job, trials, best).id == best.id:
        return None
    return f"the cheapest that is shown to be within {get_margin(job)} of the best {job.quality_metric}"


def _find_leader(job: SweepJob, trials: Sequence[Trial], best: Trial) -> Trial:
    return sort_by_score(job, list_contenders(job, trials))[0] if job.pick.tied else best


def list_findings(job: SweepJob, trials: Sequence[Trial]) -> list[str]:
    """The part of `describe_answer` that follows the winner and its gain."""
    failures = describe_failures(job, trials)
    phases = [*describe_phases(job, trials), *describe_sample_search(job, trials, warning=WARNING)]
    if (best := pick_best(job, trials)) is None:
        return [*phases, *failures]

    if job.search_fraction is not None:  # the space holds the sample's rates
        sampled = list_sample_trials(job, trials)
        winner = find_sample_winner(job, trials)
        edges = [] if winner is None else [_describe_edges(job, sampled, winner)]
        return [*phases, *failures, *edges]

    undecided = _describe_undecided(job, trials, best) if job.pick.tied else []
    forgetting = describe_forgetting(job, trials, best)
    # Check the edges of the best-scoring trial, since the cheapest trial is at the lower end by design.
    return [*phases, *forgetting, *undecided, *failures, _describe_edges(job, trials, _find_leader(job, trials, best))]


def describe_recorded_answer(job: SweepJob, trials: Sequence[Trial], winner: Trial) -> list[str]:
    """The answer of a finished sweep whose recorded `winner` differs from the trial that `pick` selects today."""
    why = ", picked by another rule when this sweep finished"
    return [_recommend(winner, why), *describe_failures(job, trials)]


def _recommend(best: Trial, why: str) -> str:
    values = ", ".join(f"{key}={format_value(value)}" for key, value in best.values.items())
    return f"Use {values} (trial {best.id}{why}), as best.yaml does."


def _describe_undecided(job: SweepJob, trials: Sequence[Trial], best: Trial) -> list[str]:
    """A sentence on the best-scoring cheaper trial that lost to `best` for lack of evidence. Empty if no trial did."""
    margin = get_margin(job)
    for trial in sort_by_score(job, list_contenders(job, trials)):
        if get_price(job, trial) >= get_price(job, best):
            continue
        if not isinstance(trial, JudgedTrial):
            missing = f"per-example scores of {job.quality_metric} on the same examples"
            return [f"Trial {trial.id} is cheaper, but without {missing} nothing shows that it is within {margin}."]
        if not trial.verdict.is_undecided:
            continue

        found = f"{trial.num_examples} validation examples cannot tell whether it is within {margin} of the best"
        if trial.verdict.num_examples_needed is not None:
            remedy = f"about {trial.verdict.num_examples_needed:,} would decide"
        elif trial.seed_scores:
            remedy = "its seeds differ too much, so raise `confirm_seeds`"
        else:
            remedy = "the best value is 0, so no fraction of it leaves any room"
        return [f"Trial {trial.id} is cheaper, but {found}: {remedy}. `pick.margin` sets how much worse it may be."]
    return []


def list_caveats(job: SweepJob, trials: Sequence[Trial]) -> list[str]:
    """Sentences on the runner-up, on what the confidence intervals cover, and on the risk of selection bias."""
    lines = _describe_quantized_scores(trials)
    if (best := pick_best(job, trials)) is None or best.interval is None:
        return lines
    if (second := find_runner_up(job, trials)) is not None:
        lines.append(f"Against the runner-up, trial {second.id}, the winner's {_describe_difference(job, second)}.")
    if any(trial.is_tied and trial is not best for trial in trials):
        lines.append(f"= marks trials that are shown to be within {get_margin(job)} of the best {job.quality_metric}.")
    seeds = f"{len(best.seed_scores)} seeds" if best.seed_scores else "one seed (`confirm_seeds: 2` adds more)"
    lines.append(f"The 95 % intervals cover {best.num_examples} validation examples, {seeds}, and the selection.")
    if len(trials) >= MIN_TRIALS_FOR_BIAS and best.num_examples < MIN_EXAMPLES_PER_TRIAL * len(trials):
        found = f"the best of {len(trials)} trials on {best.num_examples} examples"
        lines.append(f"{WARNING}as {found}, the winner's score is optimistic; evaluate it on other data.")
    return lines


def _describe_quantized_scores(trials: Sequence[Trial]) -> list[str]:
    """A warning for each quantized base model on which trials were scored."""
    ids_by_base: dict[str, list[str]] = {}
    for trial in trials:
        if trial.scored_on is not None and trial.scored_on != UNQUANTIZED:
            ids_by_base.setdefault(trial.scored_on, []).append(trial.id)
    return [
        f"{WARNING}these trials were scored on {base}, but are served unquantized by default: {', '.join(ids)}."
        for base, ids in ids_by_base.items()
    ]


def _describe_difference(job: SweepJob, other: Trial) -> str:
    """A phrase that compares the winner's quality metric with the metric of the trial `other`."""
    metric = job.quality_metric
    interval = get_winner_interval(job, other, metric)
    if interval is None:
        return f"{metric} has no interval, for lack of per-example scores"
    low, high = interval
    return f"{metric} is {judge_difference(job, metric, interval)} (difference {low:+z.3g} to {high:+z.3g})"


def judge_difference(job: SweepJob, metric: str, interval: tuple[float, float]) -> str:
    """Says whether the winner's `metric` is significantly better, significantly worse, or within the noise. `interval`
    is the confidence interval of the winner's value minus another trial's value."""
    low, high = interval
    if low <= 0 <= high:
        return "within the noise"
    mode = job.objectives.get(metric) or get_metric(metric).better
    is_better = (high < 0) == (mode == "min")
    return f"significantly {'better' if is_better else 'worse'}"


def _describe_edges(job: SweepJob, trials: Sequence[Trial], best: Trial) -> str:
    """Where better values may lie: beyond the search space, or among the values next to `best` that failed."""
    regions = list(list_failed_regions(job, trials))
    edges = []
    borders = []
    for key, space in job.space.items():
        value = best.values.get(key)
        if not (is_numeric(space) and space.contains(value)) or len(space.corners) < 2 or key.endswith(".seed"):
            continue
        for factor, side, end, relation in ((2, "upper", max, ">="), (0.5, "lower", min, "<=")):
            failed = next((one for one in regions if (one.key, one.relation) == (key, relation)), None)
            is_near = space.loguniform is not None and shift(space, value or 1.0, factor) is None
            if failed is not None:  # a wider space would only add failures
                if value == end(trial.values[key] for trial in list_scored(trials) if key in trial.values):
                    borders.append(str(failed))
            elif (value == end(space.corners) or is_near) and (key, value) != (SIZE, 1):
                edges.append(f"{key} at its {side} end")

    sentences = []
    if borders:
        where = " and ".join(borders)
        sentences.append(f"Trial {best.id} lies next to the failed trials with {where}: better values may be there.")
    if edges:
        advice = "widen `space` and raise `search.num_trials` to look beyond"
        sentences.append(f"Trial {best.id} has {' and '.join(edges)}: {advice}.")
    if sentences:
        return " ".join(sentences)
    return f"No value lies at an edge of the {'known part of the ' if regions else ''}search space."


# What a sweep's pruned winner has forgotten. The job's own rows, which rank the trials, cannot show that.


def describe_forgetting(job: SweepJob, trials: Sequence[Trial], winner: Trial) -> list[str]:
    """A sentence that compares the winner's loss on general text with the dense model's, or says what is missing for
    that. Empty if the winner is not pruned. `trials` must come from `compare_trials`."""
    if not is_pruned(job, winner):
        return []

    if RETENTION_METRIC not in winner.metrics:
        settings = f"`extra_metrics: [{RETENTION_METRIC}]`"
        if all(task.name != "retention" for task in job.job.evaluate.tasks):
            settings = f"it in `job.evaluate.tasks`, and {settings}"
        remedy = f"The task `retention` would, as the loss on general text: a new sweep needs {settings}"
        return [f"Nothing measured what pruning has made trial {winner.id} forget. {remedy}."]

    loss = winner.metrics[RETENTION_METRIC]
    found = f"Forgetting: on the text of the task `retention`, trial {winner.id} has a loss of {format_value(loss)}"
    dense = find_unpruned_trial(job, trials, winner)
    if dense is None or RETENTION_METRIC not in dense.metrics:
        return [f"{found}. No dense trial has finished to compare it with; `{SIZE}: 1.0` makes one."]

    dense_loss = dense.metrics[RETENTION_METRIC]
    ratio = f"{math.exp(loss - dense_loss):.3g} times the perplexity"
    if (interval := get_winner_interval(job, dense, RETENTION_METRIC)) is not None:
        ratio += f" ({math.exp(interval[0]):.3g} to {math.exp(interval[1]):.3g})"
    return [f"{found}, against {format_value(dense_loss)} for the dense trial {dense.id}. That is {ratio}."]
