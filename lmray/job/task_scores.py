"""The scores that say how well a model does the task that its job trains it for."""

from __future__ import annotations

from lmray.components.tasks.base import Task
from lmray.components.tasks.judge import Judge
from lmray.job.evaluate import EvaluateJob
from lmray.job.train import TrainJob
from lmray.store.metrics.names import get_metric

OWN_DATA_OUTPUTS = ("answers", "choices", "decisions", "episodes", "pooling")
"""What the tasks need that score the job's validation rows. The others measure a loss, a speed or a benchmark."""
USUAL_METRICS = {"retrieval": "ndcg_at_10", "rouge": "rougeL"}
"""By task, the metric that people quote, where that is not the task's first."""


def list_task_scores(job: TrainJob | EvaluateJob) -> dict[str, Task]:
    """The main metric of each such task, such as `eval.accuracy`, with its task. The task of
    `train.metric_for_best_model` comes first, and then the job's order holds."""
    scores = dict[str, Task]()
    first = job.validation_task if isinstance(job, TrainJob) else None
    for task in sorted(job.evaluate.tasks, key=lambda task: task != first):
        name = _name_main_metric(task)
        if task.needs in OWN_DATA_OUTPUTS and "*" not in name and get_metric(name).better:
            scores.setdefault(name, task)
    return scores


def _name_main_metric(task: Task) -> str:
    if task.name in USUAL_METRICS:
        return f"eval.{USUAL_METRICS[task.name]}"
    if isinstance(task, Judge):  # its settings decide what it reports
        return f"eval.{task.metric}"
    return f"eval.{task.metrics[0] if task.metrics else task.name}"
