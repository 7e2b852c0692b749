"""Chooses the metric that ranks the trials of a sweep. Each function takes a job that has its chosen values."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from lmray.components.methods.base import list_validation_metrics
from lmray.config import dump
from lmray.errors import ConfigError
from lmray.evaluate.task_choice import choose_tasks
from lmray.job import TrainJob
from lmray.job.best_metric import find_obstacle, find_task
from lmray.job.graph import list_metrics
from lmray.job.hyperparameters import MIN_ACCURACY_EXAMPLES
from lmray.job.sweep import BEST_METRIC_KEY, QUANTIZE_KEY, SPEED_METRIC, get_default_objectives
from lmray.job.task_scores import list_task_scores
from lmray.store.metrics.names import get_metric
from lmray.train.planning.prepare import prepare_training
from lmray.train.planning.references import list_unscorable_tasks
from lmray.train.planning.task_validation import check_task_validation
from lmray.train.sweep_planning.measures import choose_metric, find_mismatch, prepare_probes

LOG_LOSS = "eval.log_loss"
Points = Sequence[Mapping[str, Any]]
"""For each base model of a sweep, the values that give the job that model."""


@dataclass(frozen=True)
class Objective:
    """The metric that ranks a sweep's trials, and the reason for it."""

    metric: str
    reason: str
    missing_tasks: Sequence[object] = ()
    """The tasks that the job must add to measure the metric."""


def choose_objective(job: TrainJob) -> Objective:
    """The score of the job's task, or a smoother metric if too few rows are scored. The job must validate."""
    (default,) = get_default_objectives(job)
    score = find_score(job)
    is_named = job.train.metric_for_best_model is not None
    # Methods with rewards or preferences have their own metric. Similarity to a reference answer does not replace it.
    if score is None or not (is_named or _is_supervised(job) or job.method.pooling):
        return Objective(default, "the job's validation metric")

    task = list_task_scores(job)[score]
    metric = default if is_named else score
    num_rows = count_scored_rows(job)
    if task.reports(metric) and get_metric(metric).unit == "fraction" and num_rows < MIN_ACCURACY_EXAMPLES:
        smooth = LOG_LOSS if task.reports(LOG_LOSS) else default
        if smooth != metric:
            reason = f"{metric} is too coarse on {num_rows} scored rows; {MIN_ACCURACY_EXAMPLES} would do"
            return Objective(smooth, reason)
    return Objective(metric, "the job's own measure")


def choose_base_objective(job: TrainJob, models: Points) -> Objective | None:
    """A score that does not depend on the tokenizer, to rank base models by. None if the rows allow no such score."""
    reason = "a score of the same rows, since losses depend on the tokenizer"
    if job.validation_task is not None and get_metric(job.best_metric).better == "max":
        return Objective(job.best_metric, reason)

    probes = prepare_probes(job, models)
    if not _is_supervised(job) and not job.method.pooling:
        # A method with rewards or preferences has its own score, which similarity to a reference does not replace.
        without_tasks = job.changed({BEST_METRIC_KEY: None, "evaluate.tasks": []})
        choice = choose_metric(without_tasks, probes)
        if choice is not None and choice[1] is None:
            return Objective(choice[0], reason)

    if (score := find_score(job)) is not None:
        return Objective(score, reason)
    if job.method.pooling and not job.fits_head:
        tasks = ["retrieval"]
    elif job.data.question is not None:
        tasks = ["decision"]
    elif job.method.is_generative and all(probe.has_completions for probe in probes):
        tasks = choose_tasks(prepare_training(job).examples.train)
    else:
        return None

    try:
        score = find_score(job.changed({"evaluate.tasks": [*map(dump, job.evaluate.tasks), *tasks]}))
    except ConfigError:  # the job cannot run these tasks
        return None
    return None if score is None else Objective(score, reason, tasks)


def choose_compression_objective(job: TrainJob, models: Points) -> Objective | None:
    """The metric that ranks quantized and pruned models: a score of the job's tasks, else the loss if it compares
    between `models`, else any score that compares. None if there is no such metric."""
    reason = "of each model as it is saved"
    if job.validation_task is not None:
        return Objective(job.best_metric, reason)

    job = job.changed({QUANTIZE_KEY: "merged"})
    own = list_validation_metrics(job.method)
    for metric in list_metrics(dump(job)):
        is_score = metric.startswith("eval.") and "*" not in metric and get_metric(metric).better == "max"
        if is_score and metric not in (SPEED_METRIC, *own):
            return Objective(metric, reason)

    probes = prepare_probes(job, models)
    if job.method.rollout_config is None and find_mismatch(probes, "eval.loss") is None:
        return Objective("eval.loss", reason)
    choice = choose_metric(job, probes)
    if choice is None:
        return None
    metric, task = choice
    return Objective(metric, reason, [] if task is None else [task])


def find_score(job: TrainJob) -> str | None:
    """The score of the job's first task that its validation rows allow. If the job has a task, this reads its data."""
    # A judge is paid for each trial, so the user has to ask for it.
    scores = {name: task for name, task in list_task_scores(job).items() if not task.is_deferred}
    if not scores:
        return None
    unscorable = list_unscorable_tasks(job, has_references=bool(prepare_training(job).references))
    return next((name for name, task in scores.items() if task not in unscorable), None)


def count_scored_rows(job: TrainJob) -> int:
    num_rows = len(prepare_training(job).scored_examples)
    return min(num_rows, job.evaluate.max_examples or num_rows)


def _is_supervised(job: TrainJob) -> bool:
    return "eval.loss" in list_validation_metrics(job.method) and job.method.rollout_config is None


def find_rung_obstacle(job: TrainJob, metric: str) -> str | None:
    """Why `train.metric_for_best_model` cannot name `metric`, so that each validation measures it. None if it can."""
    task = find_task(job, metric)
    if task is None:
        return "no task of the job reports it"
    if (obstacle := find_obstacle(job, metric)) is not None:
        return obstacle
    if job.train.early_stopping_threshold:  # 0.05 nats of loss would become five points of accuracy
        return "`job.train.early_stopping_threshold` is in the unit of another metric"
    try:
        check_task_validation(job.changed({BEST_METRIC_KEY: metric}), prepare_training(job))
    except ConfigError as error:
        return error.found.removeprefix(f"is `{metric}`, but ")

    # Only a trial's plan knows what `auto` becomes, and would then refuse the trial.
    if task.generates and job.resources.workers.max > 1 and job.sharding.name == "auto":
        return "`sharding: auto` may shard the weights, which then cannot generate; `sharding: ddp` does not"
    return None
