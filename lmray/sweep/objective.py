"""Chooses the objective of a generated sweep: the job's own metric, or a smoother metric if too few rows are scored."""

from __future__ import annotations

from dataclasses import dataclass

from lmray.components.methods.base import list_validation_metrics
from lmray.components.tasks.base import Task
from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.job.best_metric import find_obstacle
from lmray.job.hyperparameters import MIN_ACCURACY_EXAMPLES
from lmray.job.sweep import BEST_METRIC_KEY, get_default_objectives, is_known_at_rungs
from lmray.job.task_scores import list_task_scores
from lmray.store.metrics.names import get_metric
from lmray.train.planning.prepare import PreparedTraining, prepare_training
from lmray.train.planning.references import list_unscorable_tasks
from lmray.train.planning.task_validation import check_task_validation

LOG_LOSS = "eval.log_loss"
AT_RUNGS = "known at every rung, so that weak trials stop early"


@dataclass(frozen=True)
class Objective:
    """The metric that ranks a sweep's trials, and the reason for it."""

    metric: str
    reason: str
    score: str | None = None
    """The score of the job's task, if there is a task. It is shown even if another metric ranks the trials."""
    obstacle: str | None = None
    """Why the metric is known only at a trial's end."""
    needs_validation_task: bool = False
    """Whether the sweep must set `train.metric_for_best_model` to the metric, so that each rung measures the metric."""


def choose_objective(job: TrainJob) -> Objective:
    """Chooses the metric that ranks the trials of `job`. If the job has a task, this reads the job's data, which must
    include a validation set."""
    (default,) = get_default_objectives(job)
    # A judge is paid for each trial, so the user has to ask for it.
    scores = {name: task for name, task in list_task_scores(job).items() if not task.is_deferred}
    if not scores:
        return Objective(default, AT_RUNGS)

    prepared = prepare_training(job)
    unscorable = list_unscorable_tasks(job, has_references=bool(prepared.references))
    score = next((name for name, task in scores.items() if task not in unscorable), None)
    is_named = job.train.metric_for_best_model is not None
    # Methods with rewards or preferences have their own metric. Similarity to a reference answer does not replace it.
    is_supervised = "eval.loss" in list_validation_metrics(job.method) and job.method.rollout_config is None
    if score is None or not (is_named or is_supervised or job.method.pooling):
        return Objective(default, AT_RUNGS, score)

    task = scores[score]
    metric = default if is_named else score
    reason = "the job's own measure"
    num_rows = len(prepared.scored_examples)
    num_rows = min(num_rows, job.evaluate.max_examples or num_rows)
    if task.reports(metric) and get_metric(metric).unit == "fraction" and num_rows < MIN_ACCURACY_EXAMPLES:
        smooth = LOG_LOSS if task.reports(LOG_LOSS) else default
        if smooth != metric:
            reason = f"{metric} is too coarse on {num_rows} scored rows; {MIN_ACCURACY_EXAMPLES} would do"
            metric = smooth

    if metric == default or is_known_at_rungs(job, metric):
        return Objective(metric, reason, score)
    obstacle = _find_obstacle(job, prepared, task, metric)
    return Objective(metric, reason, score, obstacle, needs_validation_task=obstacle is None)


def _find_obstacle(job: TrainJob, prepared: PreparedTraining, task: Task, metric: str) -> str | None:
    if (obstacle := find_obstacle(job, metric)) is not None:
        return obstacle
    try:
        check_task_validation(job.changed({BEST_METRIC_KEY: metric}), prepared)
    except ConfigError as error:
        return error.found.removeprefix(f"is `{metric}`, but ")

    # Only a trial's plan knows what `auto` becomes, and would then refuse the trial.
    if task.generates and job.resources.workers.max > 1 and job.sharding.name == "auto":
        return "`sharding: auto` may shard the weights, which then cannot generate; `sharding: ddp` does not"
    return None
