"""What a sweep's pages and its terminal output open with: a table of baseline and winner, one sentence, then notes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from lmray.common.units import human_count, human_seconds
from lmray.job import SweepJob
from lmray.job.space import MODEL_KEY, value_of
from lmray.job.sweep import SOURCE_KEY
from lmray.job.task_scores import list_task_scores
from lmray.sweep.answer import explain_pick, judge_difference, list_caveats, list_findings
from lmray.sweep.baseline import describe_baseline, describe_gain, find_baseline
from lmray.sweep.failures import describe_failures
from lmray.sweep.formatting import find_task_score, format_value, list_shown_metrics
from lmray.sweep.pareto import compute_violation, get_mean_metrics, pick_best, rank_trials
from lmray.sweep.record import Trial
from lmray.sweep.staged import RATE
from lmray.sweep.uncertainty import get_winner_interval


@dataclass(frozen=True)
class Summary:
    """The table, conclusion and notes of a sweep. Without a winner there are only notes. Backticks enclose code."""

    head: Sequence[str] = ()
    rows: Sequence[Sequence[str]] = ()
    """One row for each metric and each varied key, so that the table stays narrow however many there are. A sweep over
    base models has one row for each model instead."""
    sentence: str = ""
    notes: Sequence[str] = ()


def summarize_sweep(
    job: SweepJob, trials: Sequence[Trial], *, recorded: Trial | None = None, is_over: bool = True
) -> Summary:
    """Compares the sweep's winner with its baseline.

    Args:
        trials: All trials, from `compare_trials`.
        recorded: The winner that a finished sweep has stored. It stands even if `pick_best` prefers another trial.
        is_over: Whether the sweep has ended. Until then, the summary says that the best trial "leads so far".
    """
    picked = pick_best(job, trials)
    winner = recorded or picked
    if winner is None:
        return Summary(notes=list_findings(job, trials))

    baseline = find_baseline(job, trials)
    notes = list(_describe_task_score(job, trials, winner))
    if baseline is None:
        notes.append(describe_gain(job, trials) or f"The trial with {describe_baseline(job)} has not finished.")
    elif job.prune_after_tuning:
        adapter = "; its parameters include its adapter's" if baseline.made.is_adapter else ""
        notes.append(f"The baseline is {describe_baseline(job)}{adapter}.")

    if winner is picked:
        if why := explain_pick(job, trials, winner):
            notes.append(f"Trial {winner.id} is {why}.")
        notes += [*list_findings(job, trials), *list_caveats(job, trials)]
    else:
        notes.append(f"Trial {winner.id} was picked by another rule when this sweep finished.")
        notes += describe_failures(job, trials)

    verb = "wins" if is_over else "leads so far"
    if job.compares_base_models and len(best := select_best_trials(job, trials, winner)) > 1:
        if baseline is not None and winner is picked and (gain := describe_gain(job, trials)):
            notes.insert(0, gain)
        head, rows = tabulate_base_models(job, best)
        return Summary(head, rows, judge_base_models(job, best, verb), notes)

    head, rows = _tabulate(job, trials, baseline, winner)
    sentence = _conclude(job, trials, baseline, winner, verb)
    return Summary(head, rows, sentence, notes)


def _tabulate(
    job: SweepJob, trials: Sequence[Trial], baseline: Trial | None, winner: Trial
) -> tuple[list[str], list[list[str]]]:
    if baseline is None:
        columns = {"winner": winner}
    elif baseline.id == winner.id:
        columns = {"baseline and winner": winner}
    else:
        columns = {"baseline": baseline, "winner": winner}
    head = ["", *(f"{role} ({trial.id})" for role, trial in columns.items())]

    score = find_task_score(job, trials)
    metrics = sorted(list_shown_metrics(job, trials), key=lambda name: name != score)
    metric_rows = []
    for name in metrics:
        metric_rows.append([name, *(_format_metric(job, trial, name) for trial in columns.values())])
    value_rows = []
    for key in job.space:
        value_rows.append([key, *(format_value(trial.values.get(key)) for trial in columns.values())])

    if "baseline" in columns:
        head.append("difference (95 % interval)")
        for name, row in zip(metrics, metric_rows, strict=True):
            row.append(_format_difference(job, columns["baseline"], winner, name))
        for row in value_rows:
            row.append("")
    return head, [*metric_rows, *value_rows]


def _format_metric(job: SweepJob, trial: Trial, metric: str) -> str:
    return format_value(get_mean_metrics(job, trial).get(metric))


def _format_difference(job: SweepJob, baseline: Trial, winner: Trial, metric: str) -> str:
    before = get_mean_metrics(job, baseline).get(metric)
    after = get_mean_metrics(job, winner).get(metric)
    if before is None or after is None:
        return ""
    if metric.startswith("model.") and before:
        return f"{100 * (after - before) / before:+z.1f} %"

    difference = f"{after - before:+z.3g}"
    interval = get_winner_interval(job, baseline, metric)
    # Trials that agree on every example get an interval of no width, which would claim a certainty.
    if interval is None or interval[0] == interval[1]:
        return difference
    return f"{difference} ({interval[0]:+z.3g} to {interval[1]:+z.3g})"


def _conclude(job: SweepJob, trials: Sequence[Trial], baseline: Trial | None, winner: Trial, verb: str) -> str:
    """The sentence that names the winner. It gives the task's score first, because a better loss is no gain to the user
    unless the score improves too."""
    metrics = dict.fromkeys([find_task_score(job, trials) or job.quality_metric, job.quality_metric])
    scores = " and ".join(f"{name} {_format_metric(job, winner, name)}" for name in metrics)
    if baseline is None:
        return f"Trial {winner.id} {verb}, with {scores}."
    if baseline.id == winner.id:
        return f"The baseline {verb}, with {scores}."

    clauses = [_compare(job, baseline, winner, name) for name in metrics]
    return f"Trial {winner.id} {verb}: against the baseline, {', and '.join(clauses)}."


def _compare(job: SweepJob, baseline: Trial, winner: Trial, metric: str) -> str:
    before = _format_metric(job, baseline, metric)
    after = _format_metric(job, winner, metric)
    if before == after:
        return f"its {metric} stays at {after}"
    interval = get_winner_interval(job, baseline, metric)
    if interval is None:
        return f"its {metric} goes from {before} to {after}, with no interval"
    return f"its {metric} of {after} is {judge_difference(job, metric, interval)}"


def _describe_task_score(job: SweepJob, trials: Sequence[Trial], winner: Trial) -> Iterator[str]:
    """Yields a note if no trial measured the task's score, or if the score covers only the first of several seeds."""
    score = find_task_score(job, trials)
    wanted = next(iter(list_task_scores(job.job)), None)
    if score is None and wanted is not None:
        remedy = "`lmray run best.yaml` trains the winner again and scores it"
        if wanted not in job.extra_metrics:
            remedy += f"; with `extra_metrics: [{wanted}]`, a new sweep scores each finished trial"
        yield f"No trial measured the task's score, {wanted}. {remedy}."
    elif score not in (None, job.quality_metric) and winner.seed_scores:
        yield f"{job.quality_metric} is the mean over the seeds, and {score} is that of the first seed."


# The answer of a sweep over base models: the best trial of each model, and whether the winner is really better.


def get_base_model(job: SweepJob, trial: Trial) -> str:
    """The base model of `trial`, for display."""
    section = trial.values.get(MODEL_KEY)
    if SOURCE_KEY not in trial.values and isinstance(section, Mapping) and "source" in section:
        return format_value(section["source"])
    return format_value(value_of(job.job, SOURCE_KEY, trial.values))


def select_best_trials(job: SweepJob, trials: Sequence[Trial], winner: Trial) -> dict[str, Trial]:
    """The best trial of each base model, finished if any is. The winner comes first, and stands for its model."""
    # With the score as the only objective, a smaller trial of the same model does not come before a better trial.
    by_score = job.model_copy(update={"objectives": {job.quality_metric: job.objectives[job.quality_metric]}})
    best = {get_base_model(job, winner): winner}
    for trial in rank_trials(by_score, trials):
        best.setdefault(get_base_model(job, trial), trial)
    return best


def tabulate_base_models(job: SweepJob, best: Mapping[str, Trial]) -> tuple[list[str], list[list[str]]]:
    """Header and rows of the table of `best`, which comes from `select_best_trials`."""
    metric = job.quality_metric
    head = [
        "base model",
        "trial",
        "rate",
        f"{metric} (95 % interval)",
        "minus the winner's",
        "parameters",
        "worker time",
    ]
    winner = next(iter(best.values()))

    rows = []
    for model, trial in best.items():
        row = [model, trial.id, format_value(value_of(job.job, RATE, trial.values))]
        score = _get_score(job, trial)
        if score is None:
            rows.append([*row, trial.state, "", "", ""])
            continue

        row.append(format_value(score) + _format_interval(trial.own_interval, ".3g"))
        if trial.id == winner.id:
            row.append("")
        else:
            row.append(f"{score - (_get_score(job, winner) or 0.0):+z.3g}{_format_interval(trial.interval, '+z.3g')}")
        parameters = trial.metrics.get("model.parameters")
        row.append("-" if parameters is None else human_count(int(parameters)))
        row.append(human_seconds(trial.seconds / max(1, len(trial.seed_scores))))  # the seconds include all seeds
        rows.append(row)
    return head, rows


def _get_score(job: SweepJob, trial: Trial) -> float | None:
    return get_mean_metrics(job, trial).get(job.quality_metric) if trial.state == "finished" else None


def _format_interval(interval: tuple[float, float] | None, spec: str) -> str:
    # Trials that agree on every example get an interval of no width, which would claim a certainty.
    if interval is None or interval[0] == interval[1]:
        return ""
    return f" ({interval[0]:{spec}} to {interval[1]:{spec}})"


def judge_base_models(job: SweepJob, best: Mapping[str, Trial], verb: str) -> str:
    """The sentences that name the winning model, and compare it with the best trial of each other model."""
    (name, winner), *others = best.items()
    metric = job.quality_metric
    sentences = [f"{name} {verb}, with {metric} {format_value(_get_score(job, winner))} in trial {winner.id}."]

    for model, trial in others:
        interval = get_winner_interval(job, trial, metric)
        if _get_score(job, trial) is None:
            sentences.append(f"No trial of {model} has finished, so nothing shows which model is better.")
        elif interval is None:
            sentences.append(f"Without scores of the same examples, nothing shows that it is better than {model}.")
        elif interval[0] <= 0 <= interval[1]:
            noise = f"on {winner.num_examples} validation examples, the difference is within the noise"
            sentences.append(f"It is not shown to be better than {model}: {noise}.")
        else:
            excuse = ", which breaks `constraints`" if compute_violation(job, trial) else ""
            sentences.append(f"It is {judge_difference(job, metric, interval)} than {model}{excuse}.")
    return " ".join(sentences)
