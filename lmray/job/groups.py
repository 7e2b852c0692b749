"""Which groups the scores of a job are divided into, as far as the job itself tells."""

from __future__ import annotations

from collections import Counter

from lmray.common.redaction import shorten_url
from lmray.components.tasks._labels import LabelTask
from lmray.components.tasks.base import Task
from lmray.data.fields import list_parents
from lmray.job.evaluate import EvaluateJob
from lmray.job.train import TrainJob


def scores_rows(task: Task) -> bool:
    """Whether `task` scores the validation rows one by one."""
    return task.needs not in ("model", "own_loss", "pooling")


def list_group_columns(job: TrainJob | EvaluateJob) -> set[str]:
    """The columns that `evaluate.group_by` reads: for the nested field `meta.language`, also `meta`."""
    return {name for column in job.evaluate.group_by for name in (column, *list_parents(column))}


def list_validation_sources(job: TrainJob | EvaluateJob) -> list[str]:
    """A name for each entry of the job that the validation rows are taken from."""
    if job.data is None or job.data.eval is None:
        return []
    sources = job.data.eval.sources or job.data.train
    counts = Counter(source.source for source in sources)

    names = []
    for number, source in enumerate(sources, start=1):
        name = shorten_url(source.source)
        if counts[source.source] == 1:
            names.append(name)
        elif source.sheet is None:  # the entries may differ in a filter or a mapping
            names.append(f"{name} (entry {number})")
        else:
            names.append(f"{name} (entry {number}, sheet {source.sheet})")
    return names


def has_labels(job: TrainJob | EvaluateJob) -> bool:
    return any(isinstance(task, LabelTask) or task.needs == "decisions" for task in job.evaluate.tasks)


def has_groups(job: TrainJob | EvaluateJob) -> bool:
    return bool(job.evaluate.group_by) or has_labels(job) or len(list_validation_sources(job)) > 1
