"""Leads from the per-example scores of a task back to the rows that they were measured on."""

from __future__ import annotations

from collections.abc import Sequence

from lmray.components.tasks.base import ScoredExample, Task
from lmray.data.base import Example
from lmray.evaluate.completions import sample_evenly
from lmray.evaluate.evaluator import EvalData
from lmray.job import EvaluateArgs


def list_scored_examples(
    task: Task, scored: Sequence[ScoredExample], held_out: EvalData, args: EvaluateArgs
) -> Sequence[Example] | None:
    """The example behind each of `scored`. None if the task does not score the validation rows one by one."""
    if task.needs in ("model", "own_loss", "pooling"):  # these bring their own rows, or merge rows into queries
        return None

    if task.needs == "loss":  # packing changes the order of the examples, and those that are too long have no loss
        by_where = {example.where: example for example in held_out.examples}
        places = [item.where for row in held_out.rows for item in row]
        examples = [by_where[where] for where in places if where in by_where]
    else:
        examples = sample_evenly(held_out.examples, args.max_examples)
    return examples if len(examples) == len(scored) else None
