"""Which rows of preferences or prompts a task can score, in training and in an evaluation job."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from lmray.common.logs import get_logger
from lmray.components.methods.base import DataKind, has_good_answer
from lmray.components.tasks.base import Task
from lmray.components.tasks.judge import Judge
from lmray.config.plugins import get_plugin
from lmray.data.base import Example
from lmray.data.caching.examples import select_examples
from lmray.data.examples import DatasetSplits
from lmray.errors import DataError

logger = get_logger(__name__)


def needs_references(kind: DataKind, task: Task) -> bool:
    """Whether `task` takes the completion of a row of this `kind` for a good answer."""
    if task.needs not in ("answers", "choices"):
        return task.needs == "loss"

    # A judge, or a plug-in that reads other columns, copes with a missing answer, but would trust a bad one.
    has_bad_answers = kind != "prompts"
    if isinstance(task, Judge):
        return task.against == "reference" or (task.show_reference and has_bad_answers)
    return has_bad_answers or not get_plugin(type(task))


def describe_reference(kind: DataKind) -> str:
    return "a desirable completion" if kind == "unpaired" else "a reference answer"


def select_few_shot_pool(kind: DataKind, examples: Sequence[Example]) -> Sequence[Example]:
    """The training `examples` that a prompt may show as good ones."""
    if kind == "answers":
        return examples
    return select_examples(examples, np.fromiter((has_good_answer(kind, example) for example in examples), bool))


def keep_references(kind: DataKind, tasks: Sequence[Task], examples: DatasetSplits) -> DatasetSplits:
    """`examples` without the validation rows that lack a good answer, if a task needs one. Raises DataError if no row
    has one."""
    names = [task.name for task in tasks if needs_references(kind, task)]
    if kind == "answers" or not names or not examples.eval:
        return examples

    is_kept = np.fromiter((has_good_answer(kind, example) for example in examples.eval), bool)
    if not is_kept.any():
        found = f"no row has {describe_reference(kind)}, which the task `{names[0]}` needs"
        raise DataError("data.eval", found, hint=f"remove `{names[0]}` from `evaluate.tasks`")
    if not is_kept.all():
        found = f"{int((~is_kept).sum()):,} of the {len(is_kept):,} rows lack {describe_reference(kind)}"
        logger.warning(f"{found}, which the task `{names[0]}` needs, so they are not scored")
    return replace(examples, eval=select_examples(examples.eval, is_kept))
