"""Which metrics `train.metric_for_best_model` can name, and the task that a validation then runs."""

from __future__ import annotations

import re
from typing import Protocol

from lmray.components.methods.base import Method, list_validation_metrics
from lmray.components.sharding.base import Sharding
from lmray.components.tasks.base import Task
from lmray.components.tasks.retrieval import Retrieval
from lmray.job.base import EvaluateArgs
from lmray.store.metrics.names import get_metric

FIELD = "train.metric_for_best_model"
TASK_OBSTACLES = {
    "loss": "runs only after training, and the method has a validation metric of its own",
    "own_loss": "does not score the validation rows",
    "model": "runs the model by itself, not on a sample of the validation rows",
    "episodes": "runs tools and environments, which only an online method does during training",
}
"""Why a task cannot run at each validation, by the model output that the task needs."""


class TrainSections(Protocol):
    """The sections of a training job that decide what a validation can measure."""

    @property
    def method(self) -> Method: ...

    @property
    def evaluate(self) -> EvaluateArgs: ...

    @property
    def sharding(self) -> Sharding: ...


def normalize_metric(name: str) -> str:
    """`eval.accuracy` for that name, and for `accuracy` and `eval_accuracy`, as `transformers` writes it."""
    return "eval." + re.sub(r"^eval[._]", "", name)


def find_task(job: TrainSections, metric: str) -> Task | None:
    """The task of `evaluate.tasks` that reports `metric`. None if there is none, or the method reports it itself."""
    if not metric.startswith("eval.") or metric in list_validation_metrics(job.method):
        return None
    return next((task for task in job.evaluate.tasks if task.reports(metric)), None)


def find_obstacle(job: TrainSections, metric: str) -> str | None:
    """Why `metric`, such as `eval.accuracy`, cannot select the best step of `job`; None if it can. What depends on the
    model, the data or the hardware is left to the plan."""
    task = find_task(job, metric)
    if task is None and metric not in list_validation_metrics(job.method):
        return f"neither `{job.method.name}` nor a task in `evaluate.tasks` reports it"
    if not get_metric(metric).better:
        return "neither its higher nor its lower values are better"
    if task is None:
        return None

    if task.needs in TASK_OBSTACLES:
        return f"the task `{task.name}` {TASK_OBSTACLES[task.needs]}"
    if task.is_deferred or task.needs_idle_machine:
        return f"the task `{task.name}` scores only after training, when it no longer keeps the workers waiting"
    if isinstance(task, Retrieval) and metric not in _list_task_metrics(task):
        return f"the task `retrieval` has `k: {list(task.k)}`"
    return find_sharding_obstacle(task, job.sharding)


def find_sharding_obstacle(task: Task, sharding: Sharding) -> str | None:
    if task.generates and "weights" in sharding.sharded_state:
        return (
            f"the task `{task.name}` generates from each worker's whole model, whose weights `{sharding.name}` shards"
        )
    return None


def list_allowed_metrics(job: TrainSections) -> list[str]:
    """The metrics that can select the best step of `job`. The first is the default."""
    names = list(list_validation_metrics(job.method))
    for task in job.evaluate.tasks:
        names += _list_task_metrics(task)
    return [name for name in dict.fromkeys(names) if find_obstacle(job, name) is None]


def _list_task_metrics(task: Task) -> list[str]:
    names = [name for name in task.metrics or (task.name,) if "*" not in name]
    if isinstance(task, Retrieval):
        names += [f"recall_at_{k}" for k in task.k]
    return [f"eval.{name}" for name in names]
