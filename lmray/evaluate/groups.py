"""Divides the validation rows into groups, by source, by label and by the job's columns, and stores their scores."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.components.tasks.base import ScoredExample, Task
from lmray.components.tasks.decision import Decision
from lmray.components.tasks.loss import Loss
from lmray.components.tasks.macro_f1 import MacroF1
from lmray.data.base import Example
from lmray.data.caching.examples import StoredExamples
from lmray.data.fields import get_field, has_field, list_neighbors
from lmray.data.images.files import drop_embedded
from lmray.errors import ArtifactError, ConfigError, did_you_mean
from lmray.evaluate.confidence import TaskScores
from lmray.evaluate.evaluator import EvalData
from lmray.evaluate.group_report import summarize_groups
from lmray.evaluate.group_scores import (
    GROUPS_FILE,
    LABEL,
    SOURCE,
    Grouping,
    GroupScores,
    RowScores,
    format_group,
    read_group_scores,
)
from lmray.evaluate.headline import choose_headline_metric
from lmray.evaluate.scored_rows import list_scored_examples
from lmray.job import EvaluateArgs, EvaluateJob, TrainJob
from lmray.job.groups import has_groups, has_labels, list_validation_sources, scores_rows
from lmray.result_details import Details

WHERE = "evaluate.group_by"
MAX_LISTED_COLUMNS = 50
logger = get_logger(__name__)


def check_group_columns(job: TrainJob | EvaluateJob, examples: Sequence[Example]) -> None:
    """Raises ConfigError if none of the validation `examples` has a column of `evaluate.group_by`, or if the job has no
    score that could be grouped."""
    if not job.evaluate.group_by:
        return
    if not examples:
        raise ConfigError(WHERE, "there are no validation rows to group", hint="add `eval: {split: 0.1}` to `data`")
    has_loss = isinstance(job, TrainJob) and job.has_token_loss and not job.method.pooling
    if not has_loss and not any(map(scores_rows, job.evaluate.tasks)):
        allowed = "tasks such as `loss`, `accuracy`, `decision` and `f1`"
        hint = "add such a task to `evaluate.tasks`, or remove `group_by`"
        raise ConfigError(WHERE, "no task scores the validation rows one by one", allowed=allowed, hint=hint)

    for column in job.evaluate.group_by:
        if any(has_field(example.columns, column) for example in examples):
            continue
        names = dict.fromkeys(name for example in examples for name in list_neighbors(example.columns, column))
        allowed = ", ".join(map(format_group, list(names)[:MAX_LISTED_COLUMNS]))
        hint = did_you_mean(column, names) or "scores by source and by label need no `group_by`"
        raise ConfigError(WHERE, f"no validation row has the column `{column}`", allowed=allowed, hint=hint)


def has_same_groups(folder: Path, args: EvaluateArgs, examples: Sequence[Example]) -> bool:
    """Whether the finished run in `folder` has grouped the validation `examples` by the cells that they have now. A run
    key does not cover the columns that the model does not see."""
    if not args.group_by:
        return True
    try:
        stored = read_group_scores(folder)
    except ArtifactError:
        return False
    if stored is None or not stored.groupings:  # a trial has no groups
        return True
    return all(_group_by_column(examples, column) in stored.groupings for column in args.group_by)


def save_group_scores(
    folder: Path,
    job: TrainJob | EvaluateJob,
    held_out: EvalData,
    targets: Mapping[str, TaskScores],
) -> Details:
    """Writes `groups.json` into the run's `folder`, if the job has groups. Only an error in writing is raised; any
    other is named in the file and in the result.

    Args:
        targets: The scores of each target. The run's own target is the last.

    Returns:
        The result's `groups` and `group_problems`.
    """
    (folder / GROUPS_FILE).unlink(missing_ok=True)
    if not has_groups(job) or not held_out.examples:
        return Details()

    try:
        stored = _collect(job, held_out, targets)
        tables = summarize_groups(stored)
    except Exception as error:  # a plug-in's task may raise anything, and its run has succeeded
        stored = GroupScores(problems=[redact_urls(f"the scores by group failed: {type(error).__name__}: {error}")])
        tables = []
    if not stored.shown and not stored.problems:
        return Details()

    stored.save(folder)
    for problem in stored.problems:
        logger.warning(problem)
    return Details(groups=tables, group_problems=list(stored.problems))


def _collect(job: TrainJob | EvaluateJob, held_out: EvalData, targets: Mapping[str, TaskScores]) -> GroupScores:
    examples = list(held_out.examples)
    # A location does not identify a row, since the sheets of a workbook have the same file and the same row numbers.
    index_of = {id(example): index for index, example in enumerate(examples)}
    decoded = EvalData(examples, held_out.rows)  # the tasks share the examples, which are slow to decode

    scores: dict[str, dict[str, RowScores]] = {}
    problems: dict[str, None] = {}
    rows_by_task: dict[str, list[int] | None] = {}
    for target, task_scores in targets.items():
        scores[target] = {}
        for task, scored in task_scores:
            if not scored or not scores_rows(task):
                continue
            if task.name not in rows_by_task:  # all targets have the same rows
                rows_by_task[task.name] = _list_rows(task, scored, decoded, job.evaluate, index_of)
            rows = rows_by_task[task.name]
            if rows is None or len(rows) != len(scored):
                problem = f"the task `{task.name}` has no scores by group, since its scores are not of single rows"
                problems[problem] = None
                continue

            for name, values in _split_metrics(task, scored, rows).items():
                if all(map(math.isfinite, values.sums)):
                    scores[target][f"eval.{name}"] = values
                else:
                    problems[f"`eval.{name}` of `{target}` has no scores by group, since it is not finite"] = None

    own = [*scores.values()][-1] if scores else {}
    return GroupScores(_list_groupings(job, held_out.examples), scores, _choose_shown(own), list(problems))


def _list_rows(
    task: Task, scored: Sequence[ScoredExample], held_out: EvalData, args: EvaluateArgs, index_of: Mapping[int, int]
) -> list[int] | None:
    """The index of the validation row behind each of `scored`; None if that is not known."""
    examples = list_scored_examples(task, scored, held_out, args)
    if examples is None:
        return None
    return [index_of[id(example)] for example in examples]


def _split_metrics(task: Task, scored: Sequence[ScoredExample], rows: Sequence[int]) -> dict[str, RowScores]:
    """By name, the metrics of `task` for which each row has a value of its own."""
    if isinstance(task, Loss):
        return {"loss": _add_up([(row, *item.statistics[:2]) for row, item in zip(rows, scored, strict=True)])}
    if isinstance(task, MacroF1):  # it means nothing inside one label, and a row's own score is whether it is right
        return {
            "accuracy": _add_up([(row, item.scores["macro_f1"], 1) for row, item in zip(rows, scored, strict=True)])
        }

    metrics = {}
    for name, value in task.aggregate(scored).items():
        values = [(row, item.scores[name], 1) for row, item in zip(rows, scored, strict=True) if name in item.scores]
        if not values:
            continue
        # Some tasks leave out a row without the score, and others count it as 0.
        total = math.fsum(score for _, score, _ in values)
        if len(values) < len(scored) and math.isclose(total / len(scored), value):
            values = [(row, item.scores.get(name, 0.0), 1) for row, item in zip(rows, scored, strict=True)]
        metrics[name] = _add_up(values, is_exact=math.isclose(total / len(values), value, rel_tol=1e-6))

    if isinstance(task, Decision) and len(scored[0].statistics) > 2:  # a chat server gives no probabilities
        metrics["log_loss"] = _add_up([(row, item.statistics[3], 1) for row, item in zip(rows, scored, strict=True)])
    return metrics


def _add_up(values: Sequence[tuple[int, *tuple[float, ...]]], *, is_exact: bool = True) -> RowScores:
    """Joins triples of a row, a sum and a count. A long text, or a conversation, may be several sequences."""
    sums: dict[int, float] = {}
    counts: dict[int, float] = {}
    for row, total, count in values:
        sums[row] = sums.get(row, 0.0) + float(total)
        counts[row] = counts.get(row, 0) + int(count)

    rows = sorted(row for row, count in counts.items() if count)
    return RowScores(rows, [sums[row] for row in rows], [counts[row] for row in rows], is_exact)


def _choose_shown(scores: Mapping[str, RowScores]) -> list[str]:
    """The main score, and the loss."""
    values = {name: math.fsum(own.sums) / math.fsum(own.counts) for name, own in scores.items() if own.rows}
    if not values:
        return []
    shown = [choose_headline_metric(values) or next(iter(values))]
    if "eval.loss" in values and "eval.loss" not in shown:
        shown.append("eval.loss")
    return shown


def _list_groupings(job: TrainJob | EvaluateJob, examples: Sequence[Example]) -> list[Grouping]:
    """The job's own columns come first, since the user has asked for them."""
    groupings = [_group_by_column(examples, column) for column in job.evaluate.group_by]

    if len(list_validation_sources(job)) > 1:
        groupings.append(_group_by_source(job, examples))

    if has_labels(job):
        groupings.append(_make_grouping(LABEL, [example.completion.strip() for example in examples]))
    return groupings


def _group_by_source(job: TrainJob | EvaluateJob, examples: Sequence[Example]) -> Grouping:
    """A row's file does not tell its source: several entries may name one file, and a pattern may match another's."""
    assert isinstance(examples, StoredExamples)
    assert job.data is not None and job.data.eval is not None
    names = list_validation_sources(job)
    first = len(job.data.train) if job.data.eval.sources else 0
    sources = examples.store.decoder.find_sources(examples.indices) - first
    return _make_grouping(SOURCE, [names[source] for source in sources.tolist()])


def _group_by_column(examples: Sequence[Example], column: str) -> Grouping:
    cells = []
    for example in examples:
        value = get_field(example.columns, column)
        # The cell of a `ClassLabel` is an index, which may stand for another name in each file.
        if isinstance(examples, StoredExamples):
            names = examples.store.decoder.get_class_names(example.where).get(column)
            value = _name_classes(value, names) if names else value
        cells.append(_format_cell(value))
    return _make_grouping(f"column {column}", cells)


def _name_classes(value: object, names: Sequence[str]) -> object:
    """`value` with the `names` in place of their indices. A negative index means that the row has no label."""
    if isinstance(value, list):
        return [_name_classes(item, names) for item in value]
    if type(value) is not int or value >= len(names):
        return value
    if value < 0:
        return None
    return names[value] or value


def _make_grouping(by: str, values: Sequence[str | None]) -> Grouping:
    index_of: dict[str | None, int] = {}
    groups = [index_of.setdefault(value, len(index_of)) for value in values]
    return Grouping(by, list(index_of), groups)


def _format_cell(value: object) -> str | None:
    """The cell as text, which is the same in every file format. None if the row has no value."""
    if value is None or value != value:  # NaN differs from itself
        return None
    if isinstance(value, bool | list | dict):
        return json.dumps(drop_embedded(value), ensure_ascii=False, sort_keys=True, default=str)

    # A table with an empty cell in a column of integers writes the others as `7.0`.
    text = str(value).strip()
    whole = text.removesuffix(".0")
    if whole.isdigit():
        return whole
    return text or None
