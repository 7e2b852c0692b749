"""Joins a model's scores with the validation rows, and ranks the rows from the worst to the best."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal

from lmray.common.logs import get_logger
from lmray.data.base import Example
from lmray.data.caching.examples import get_locations
from lmray.data.chat.contents import list_images
from lmray.evaluate.completions import CompletionRecord, sample_evenly
from lmray.evaluate.error_table import ErrorRow, ErrorTable, save_error_table
from lmray.evaluate.evaluator import EvalData, TargetResult
from lmray.evaluate.row_places import RowPlace, find_places
from lmray.evaluate.scored_rows import list_tokenized_indices
from lmray.job import EvaluateArgs
from lmray.store.artifacts.overview import MAIN_METRICS
from lmray.store.metrics.names import get_metric
from lmray.store.storage.files import sha256_json

RowValues = Mapping[str, Mapping[int, float]]
"""By metric, without `eval.`, the value of each row that has one, by the row's index among the held-out examples."""
MAX_UNANSWERED_ROWS = 20_000
"""A loss is measured on all validation rows, however many. Only this many of the worst are copied into the table."""
logger = get_logger(__name__)


def save_target_errors(
    results: Mapping[str, TargetResult], held_out: EvalData, args: EvaluateArgs, folder: Path, warnings: list[str]
) -> dict[str, str]:
    """Writes the table of each target of an evaluation, and returns the names of the CSV files by label."""
    sheets = {}
    for label, result in results.items():
        sheets |= save_errors(partial(rank_rows, result, held_out, args), folder, label, warnings)
    return sheets


def save_errors(rank: Callable[[], ErrorTable | None], folder: Path, label: str, warnings: list[str]) -> dict[str, str]:
    """Writes the table that `rank` returns for target `label`, and returns the name of its CSV file by that label.

    The table is not worth a run's result, so a failure is logged and added to `warnings`. Only an OSError is raised:
    it is of the run's folder, to which the result could not be written either.
    """
    try:
        table = rank()
        return {} if table is None else {label: save_error_table(table, folder, label)}
    except OSError:
        raise
    except Exception as error:
        warning = f"the worst rows of `{label}` could not be listed: {type(error).__name__}: {error}"
        logger.warning(warning)
        warnings.append(warning)
        return {}


def rank_rows(
    result: TargetResult,
    held_out: EvalData,
    args: EvaluateArgs,
    *,
    values: RowValues | None = None,
    preferred: str | None = None,
) -> ErrorTable | None:
    """The rows that a target was scored on, worst first. None if no score is of single rows.

    Args:
        result: The target's completions and losses.
        held_out: The rows that `result` is of.
        args: The settings that `result` was measured with.
        values: Further scores of the rows, such as those of a training's validation.
        preferred: The metric, without `eval.`, that orders the rows if they have it.
    """
    values = {**(values or {}), **_collect_losses(result, held_out)}
    # A task's score says more than a method's score or a loss, also if it is a plug-in's, which has no rank.
    names = {name for record in result.completions for name in record.scores} or values.keys()

    num_omitted = 0
    if result.completions:
        indices = sample_evenly(range(len(held_out.examples)), args.max_examples)
        records = result.completions
    else:
        indices = sorted({index for by_index in values.values() for index in by_index})
        if len(indices) > MAX_UNANSWERED_ROWS:
            num_omitted = len(indices) - MAX_UNANSWERED_ROWS
            metric, better = _choose_order(names, preferred)
            indices.sort(key=lambda index: _rank_scores(_get_scores(values, index), None, metric, better))
            indices = indices[:MAX_UNANSWERED_ROWS]
        records = [None] * len(indices)

    locations = get_locations(held_out.examples)
    places = find_places(locations[index] for index in indices)
    rows = []
    for position, (index, record) in enumerate(zip(indices, records, strict=True)):
        row = _describe_example(held_out.examples[index], places[position])
        if record is not None:
            row = _add_completion(row, record, position)
        rows.append(replace(row, scores={**_get_scores(values, index), **row.scores}))
    return _sort_rows(rows, names, preferred, num_omitted)


def rank_completions(records: Sequence[CompletionRecord]) -> ErrorTable | None:
    """The table of a run that has stored none, such as a sweep's trial. Its rows have no file and no number."""
    rows = []
    for position, record in enumerate(records):
        row = ErrorRow("", None, record.prompt, record.expected, images=record.images)
        rows.append(_add_completion(row, record, position))
    return _sort_rows(rows, {name for record in records for name in record.scores}, None)


def average_by_row(indices: Sequence[int], sums: Iterable[Sequence[float]]) -> dict[int, float]:
    """The mean value of each row. `sums` has a sum and a count for each of `indices`, in which a row may repeat."""
    totals = defaultdict[int, float](float)
    counts = defaultdict[int, float](float)
    for index, (total, count) in zip(indices, sums, strict=True):
        totals[index] += total
        counts[index] += count
    return {index: totals[index] / count for index, count in counts.items() if count}


def _collect_losses(result: TargetResult, held_out: EvalData) -> RowValues:
    """The loss per token of each row, if the task `loss` was run."""
    for task, scored in result.task_scores:
        if task.name == "loss":
            indices = list_tokenized_indices(held_out)
            if indices is not None and len(indices) == len(scored):
                return {"loss": average_by_row(indices, (item.statistics for item in scored))}
    return {}


def _describe_example(example: Example, place: RowPlace) -> ErrorRow:
    """The row of `example`, without scores."""
    row = ErrorRow(place.file, place.row, "", "", sheet_row=place.sheet_row)
    if not example.messages:
        return replace(row, prompt=example.text or "", input_digest=sha256_json(example.text))

    record = CompletionRecord.from_example(example)
    turns = [[turn["role"], turn["content"], turn.get("tool_calls")] for turn in example.prompt]
    digest = sha256_json([turns, example.tools, [image.digest for image in list_images(example.prompt)]])
    row = replace(row, prompt=record.prompt, expected=record.expected, images=record.images, input_digest=digest)
    if example.rejected is not None:
        return replace(row, rejected=replace(example, messages=example.rejected).completion)
    if example.label is False:
        return replace(row, expected="", rejected=record.expected)
    return row


def _add_completion(row: ErrorRow, record: CompletionRecord, position: int) -> ErrorRow:
    return replace(
        row,
        answer=record.answer or record.transcript,
        scores=_keep_finite(record.scores),
        confidence=record.confidence,
        completion_index=position,
    )


def _get_scores(values: RowValues, index: int) -> dict[str, float]:
    return _keep_finite({name: by_index[index] for name, by_index in values.items() if index in by_index})


def _keep_finite(scores: Mapping[str, float]) -> dict[str, float]:
    return {name: float(value) for name, value in scores.items() if math.isfinite(value)}


def _sort_rows(
    rows: Sequence[ErrorRow], names: Collection[str], preferred: str | None, num_omitted: int = 0
) -> ErrorTable | None:
    if not rows or not names:
        return None
    metric, better = _choose_order(names, preferred)
    ranked = sorted(rows, key=lambda row: _rank_scores(row.scores, row.confidence, metric, better))
    return ErrorTable(metric, better, ranked, num_omitted)


def _choose_order(names: Collection[str], preferred: str | None) -> tuple[str, Literal["min", "max"]]:
    """The score that orders the rows, with its direction: `preferred`, or else the main one of the scores `names`."""
    main_names = (name.removeprefix("eval.") for name in MAIN_METRICS)
    metric = next((name for name in (preferred, *main_names) if name is not None and name in names), min(names))
    return metric, "min" if get_metric(f"eval.{metric}").better == "min" else "max"


def _rank_scores(scores: Mapping[str, float], confidence: float | None, metric: str, better: str) -> tuple[float, ...]:
    """The sort key of a row, which is the lowest for the worst row."""
    score = scores.get(metric)
    if score is None:
        return (math.inf,)

    # Most rows tie if an answer is either right or wrong. Then confidently wrong is worst, and unsure comes next.
    confidence = confidence or 0.0
    return (
        score if better == "max" else -score,
        confidence if score else -confidence,
        scores.get("preference_margin", 0.0),
        -scores.get("loss", 0.0),
    )
