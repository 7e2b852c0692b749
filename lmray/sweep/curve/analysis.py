"""Turns the finished trials of a learning curve into its points, its forecast and the sentences that explain them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np

from lmray.components.methods.base import list_validation_metrics
from lmray.components.tasks.base import ScoredExample, Task
from lmray.errors import ConfigError, LmrayError
from lmray.evaluate.confidence import Bootstrap, Room, resample_ratio, resample_task
from lmray.evaluate.scores import read_scores
from lmray.job import SweepJob
from lmray.job.sweep import FRACTION_KEY, SEED_KEY
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.storage.files import read_json
from lmray.sweep.curve.forecast import FLAT_FRACTION, CurveFit, Interval, fit_curve, widen_curve
from lmray.sweep.record import Trial
from lmray.train.validation.example_values import read_example_values


@dataclass(frozen=True)
class LearningCurve:
    job: SweepJob
    trials: Sequence[Sequence[Trial]]
    """The curve's trials, by seed, then by size."""
    sizes: Sequence[float]
    """Training examples at each size: the mean over seeds."""
    num_eval_examples: int
    fit: CurveFit

    @property
    def metric(self) -> str:
        return next(iter(self.job.objectives))

    def to_json(self) -> dict[str, Any]:
        """The format of `curve.json`, and of `details.curve` in the result."""
        points = [
            {
                "examples": round(size),
                "steps": round(sum(trial.step for trial in trials) / len(trials)),
                **asdict(point),
                "change": change and asdict(change),
                "trials": {trial.id: trial.metrics[self.metric] for trial in trials},
            }
            for size, point, change, *trials in zip(
                self.sizes, self.fit.points, (None, *self.fit.changes), *self.trials, strict=True
            )
        ]
        forecast = self.fit.forecast and {"examples": 2 * round(self.sizes[-1]), "change": asdict(self.fit.forecast)}
        head = {"metric": self.metric, "mode": self.job.objectives[self.metric], "seeds": len(self.trials)}
        head |= {"eval_examples": self.num_eval_examples, "points": points, "verdict": self.fit.verdict}
        return head | {"forecast": forecast, "summary": _summarize(self), "notes": _list_caveats(self)}


def read_curve(job: SweepJob, folder: Path, trials: Sequence[Trial]) -> LearningCurve:
    """The curve of the sweep in `folder`. Raises LmrayError unless every trial has finished with a finite metric."""
    metric, mode = next(iter(job.objectives.items()))
    fractions, seeds = (job.space[key].values or () for key in (FRACTION_KEY, SEED_KEY))
    grid = [[_find_trial(job, trials, {FRACTION_KEY: one, SEED_KEY: seed}) for one in fractions] for seed in seeds]
    folders = [folder / "trials" / trial.id for row in grid for trial in row]
    plans = [read_json(path / RunFolder.PLAN, hint=RESTART_HINT) for path in folders]
    sizes_KS = np.reshape([plan["data"]["row_counts"]["trained"] for plan in plans], (len(seeds), -1))
    values_KS = np.array([[trial.metrics[metric] for trial in row] for row in grid])
    runs, num_examples = _resample_runs(job, folders, metric)
    resampled = np.stack([run.draws_R for run in runs], axis=1)
    resampled_RKS = resampled[np.isfinite(resampled).all(axis=1)].reshape(-1, *values_KS.shape)
    fit = fit_curve(sizes_KS.mean(axis=0), values_KS, resampled_RKS, mode=mode)
    rooms_S2 = np.reshape([(run.room.below, run.room.above) for run in runs], (*values_KS.shape, 2)).mean(axis=0)
    fit = widen_curve(fit, metric, resampled_RKS, num_examples, [Room(*room) for room in rooms_S2.tolist()])
    return LearningCurve(job, grid, sizes_KS.mean(axis=0).tolist(), num_examples, fit)


def _resample_runs(job: SweepJob, folders: Sequence[Path], metric: str) -> tuple[list[Bootstrap], int]:
    """Bootstraps `metric` for the runs in `folders`, from the method's per-example values or else a task's scores.

    Returns:
        The bootstrap of each run, and the number of validation examples.
    """
    different_sets = LmrayError(f"sweep `{job.name}`", "its trials have different validation sets", hint=RESTART_HINT)
    is_own = metric in list_validation_metrics(job.job.method)
    has_loss_task = metric == "eval.loss" and job.job.method.is_generative
    stored = [read_example_values(path, metric) for path in folders if is_own and not has_loss_task]
    tables = [table_N2 for table_N2 in stored if table_N2 is not None]

    if len(tables) < len(folders):
        scores = [_read_metric_scores(path, metric) for path in folders]
        if len({tuple(example.expected for example in scored) for _, scored in scores}) > 1:
            raise different_sets
        return [resample_task(task, scored)[metric] for task, scored in scores], len(scores[0][1])

    count = len(tables[0])
    if any(len(table_N2) != count for table_N2 in tables):
        raise different_sets
    return [Bootstrap(np.divide(*table_N2.sum(0)), resample_ratio(table_N2), count) for table_N2 in tables], count


def _find_trial(job: SweepJob, trials: Sequence[Trial], values: Mapping[str, Any]) -> Trial:
    trial = next((trial for trial in trials if trial.values == values), None)
    metric = next(iter(job.objectives))
    where = f"sweep `{job.name}`, trial with " + ", ".join(f"{key}={value}" for key, value in values.items())
    if trial is None or trial.state != "finished":
        hint = "the same command resumes it" if trial is None or trial.is_open else f"fix the job; {RESTART_HINT}"
        raise LmrayError(where, f"did not finish: {(trial and trial.error) or 'it was stopped'}", hint=hint)
    if not math.isfinite(trial.metrics.get(metric, math.nan)):
        allowed = ", ".join(name for name in trial.metrics if name.startswith("eval."))
        raise ConfigError(where, f"has no value of `{metric}`", allowed=allowed, hint="another metric trains nothing")
    return trial


def _read_metric_scores(folder: Path, metric: str) -> tuple[Task, Sequence[ScoredExample]]:
    for task, scored in read_scores(folder):
        if metric.removeprefix("eval.") in task.aggregate(scored):
            return task, scored
    raise ConfigError("objectives", f"`{metric}` has no scores of single examples to bootstrap", hint="use `eval.loss`")


def format_change(change: Mapping[str, float]) -> str:
    """Formats the fields of an Interval as `+0.25 [+0.1, +0.4]`."""
    return f"{change['value']:+.2g} [{change['low']:+.2g}, {change['high']:+.2g}]"


def _summarize(curve: LearningCurve) -> str:
    """What one more doubling is likely to bring, or why the curve cannot tell."""
    fit = curve.fit
    sizes = [round(size) for size in curve.sizes]
    metric = curve.metric

    def describe(change: Interval) -> str:
        return f"{change.value:+.2g} (95 % interval {change.low:+.2g} to {change.high:+.2g})"

    def describe_step(index: int) -> str:
        change = describe(fit.changes[index])
        return f"from {sizes[index]:,} to {sizes[index + 1]:,} examples, {metric} changed by {change}"

    last = describe_step(len(fit.changes) - 1)
    is_max = curve.job.objectives[metric] == "max"
    if fit.forecast is not None:
        return (
            f"Doubling the data from {sizes[-1]:,} to {2 * sizes[-1]:,} examples is likely to change {metric}, now "
            f"{fit.points[-1].value:.3g}, by {describe(fit.forecast)}. The curve says nothing about more than that."
        )
    if fit.verdict == "not monotone":
        worst = int(np.argmin([change.high if is_max else -change.low for change in fit.changes]))
        advice = "More seeds tell whether that is chance; if not, look at the data and the training settings."
        return f"The curve is not monotone, so there is no forecast: {describe_step(worst)}. {advice}"
    if fit.verdict == "flat":
        advice = "It shows no gain from more of the same data; the limit may be the model, the steps or the metric."
        return f"The curve is flat: {last}, within {100 * FLAT_FRACTION:g} % of its value. {advice}"
    if fit.verdict == "accelerating":
        advice = "More data is likely to help, but a curve that has not begun to level off cannot tell how much."
        return f"The gains are still growing: {last}, more per doubling than before. {advice}"
    if all(change.low > 0 if is_max else change.high < 0 for change in fit.changes):
        advice = "More seeds tell whether that is chance."
        return f"Every doubling so far helped, but too unevenly to tell what the next would bring: {last}. {advice}"
    advice = "More validation examples or more seeds narrow the intervals."
    return f"The curve is too noisy to tell what more data would bring: {last}. {advice}"


def _list_caveats(curve: LearningCurve) -> list[str]:
    job = curve.job.job
    num_seeds = len(curve.trials)
    intervals = f"Intervals: a bootstrap over {curve.num_eval_examples:,} validation examples, paired across sizes"
    if num_seeds == 1:
        notes = [f"{intervals}. They leave out the variance between seeds and subsets; `--seeds 3` adds it."]
    else:
        notes = [f"{intervals}, and the variance between {num_seeds} seeds, each with its own subsets."]
    if job.data.eval is not None and (job.data.eval.by or job.data.eval.by_prompt or job.data.eval.by_content):
        notes.append("The bootstrap takes examples as independent: if those of a group are alike, it is too narrow.")
    if job.train.max_steps is None:
        notes.append(
            f"Steps grow with the size (`num_train_epochs: {job.train.num_train_epochs:g}`), so a gain comes from more "
            "steps as well as more data; `train.max_steps` gives every size the same steps."
        )
    else:
        notes.append(
            f"Every size has `max_steps: {job.train.max_steps}`, so smaller ones train for more epochs and may "
            "overfit; with `train.max_steps=null`, steps grow with the size."
        )
    if job.train.early_stopping_patience or job.train.load_best_model_at_end:
        notes.append("Each size chose its last step on the same validation set, which flatters all of them.")
    return notes
