"""The answer of a sweep over base models: the best trial of each model, and whether the winner is really better."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from lmray.common.units import human_count, human_seconds
from lmray.job import SweepJob
from lmray.job.space import MODEL_KEY, value_of
from lmray.job.sweep import SOURCE_KEY
from lmray.sweep.answer import judge_difference
from lmray.sweep.formatting import format_value
from lmray.sweep.pareto import compute_violation, get_mean_metrics, rank_trials
from lmray.sweep.record import Trial
from lmray.sweep.staged import RATE
from lmray.sweep.uncertainty import get_winner_interval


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
