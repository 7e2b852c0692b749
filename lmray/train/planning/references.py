"""Which validation rows have a reference answer, and which tasks can be scored without any."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from lmray.components.tasks.base import Task
from lmray.data.base import Example
from lmray.data.caching.examples import select_examples
from lmray.evaluate.references import describe_reference, needs_references
from lmray.job import TrainJob


def select_references(job: TrainJob, examples: Sequence[Example]) -> Sequence[Example]:
    """The validation `examples` whose completion the job's method takes for a good answer."""
    has_reference = np.fromiter(map(job.method.has_reference, examples), bool)
    if has_reference.all():
        return examples
    return select_examples(examples, has_reference)


def select_scored(job: TrainJob, examples: Sequence[Example], references: Sequence[Example]) -> Sequence[Example]:
    """The rows on which tasks score answers. All tasks read the same answers, so one that compares them with a
    reference narrows the rows for all."""
    compares = any(task.needs != "loss" and _needs_references(job, task) for task in job.evaluate.tasks)
    return references if compares and references else examples


def list_unscorable_tasks(job: TrainJob, *, has_references: bool) -> list[Task]:
    if has_references or job.data.eval is None:
        return []
    return [task for task in job.evaluate.tasks if _needs_references(job, task)]


def drop_unscorable_tasks(job: TrainJob, *, has_references: bool) -> TrainJob:
    """`job` without the tasks that would reward an empty or an undesirable answer."""
    unscorable = list_unscorable_tasks(job, has_references=has_references)
    if not unscorable:
        return job
    tasks = tuple(task for task in job.evaluate.tasks if task not in unscorable)
    return job.model_copy(update={"evaluate": job.evaluate.model_copy(update={"tasks": tasks})})


def find_reference_warnings(job: TrainJob, *, has_references: bool) -> Iterator[str]:
    missing = describe_reference(job.method.data_kind)
    for task in list_unscorable_tasks(job, has_references=has_references):
        if task.needs == "loss" and job.quantize:  # `add_quantized_loss` adds it to any such job
            continue
        yield f"the task `{task.name}` is left out, because no validation row has {missing}"


def _needs_references(job: TrainJob, task: Task) -> bool:
    return needs_references(job.method.data_kind, task)
