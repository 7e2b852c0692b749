"""`comparison.html`: metrics, confidence intervals and completions of several targets side by side."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from lmray.common.units import human_seconds
from lmray.context import Result
from lmray.evaluate.baseline_report import render_evaluation_baselines
from lmray.evaluate.completions import CompletionRecord
from lmray.evaluate.error_page import render_target_errors
from lmray.evaluate.group_report import render_groups_section
from lmray.evaluate.hosted.usage import describe_usage
from lmray.evaluate.judge_report import render_judge_section
from lmray.evaluate.metric_table import (
    describe_left_out,
    describe_seen,
    format_delta,
    format_metric,
    format_name,
    list_compared_metrics,
)
from lmray.evaluate.page import INTERVALS, get_change_style, render_completions, render_confusions
from lmray.result_details import EvaluationDetails
from lmray.store.metrics.names import get_metric
from lmray.store.metrics.page import Cell, number_cell, render_heading, render_page, render_paragraph, render_table
from lmray.store.storage.files import write_atomic

MAX_PROMPTS_SHOWN = 50
"""Maximum prompts shown, starting with those on which the targets' scores differ most."""


def write_comparison(
    path: Path, *, name: str, result: Result, completions: Mapping[str, Sequence[CompletionRecord]]
) -> None:
    """Write the report of evaluation `name`."""
    details = EvaluationDetails.from_json(result.details)
    num_targets = len(details.targets)
    summary = render_paragraph(f"{num_targets} target(s) in {human_seconds(result.seconds)}", "quiet")
    body = [render_heading(name, 1), summary, *_render_metrics(details), *render_judge_section(path.parent)]
    body += render_evaluation_baselines(details)
    body += render_groups_section(path.parent)
    body += render_target_errors(Path(result.run), details.reference, details.error_sheets, completions)
    body += [*render_confusions(completions), *_render_completions(completions, Path(result.run))]
    write_atomic(path, render_page(name, body))


def _render_metrics(details: EvaluationDetails) -> Iterator[str]:
    targets = details.targets
    reference = details.reference
    deltas = details.deltas
    labels = [reference, *(label for label in targets if label != reference)]
    yield render_heading("Metrics")
    rows = []
    for name in list_compared_metrics(targets):
        cells = (_cell(name, targets[label], deltas.get(label, {}).get(name)) for label in labels)
        rows.append((Cell(format_name(name.partition(".")[2]), title=get_metric(name).help), *cells))
    yield render_table(rows, ("held out", *map(number_cell, labels)))
    if deltas:
        caption = f"Small print: difference from {reference}, with the {INTERVALS}. Colored if it excludes zero."
        yield render_paragraph(caption, "quiet")
    if details.left_out_rows:
        yield render_paragraph(describe_left_out(details.left_out_rows, details.rows))
    yield from map(render_paragraph, describe_seen(details.seen_rows, details.rows))
    yield from map(render_paragraph, describe_usage(details.servers))
    if any(name.endswith("_stderr") for name in targets[reference]):
        yield render_paragraph("±: standard error over the examples.", "quiet")


def _cell(name: str, metrics: Mapping[str, float], delta: Mapping[str, float] | None) -> Cell:
    text = format_metric(name, metrics)
    if delta is None:
        return number_cell(text)
    style = get_change_style(name, low=delta["low"], high=delta["high"])
    return number_cell(text, note=format_delta(delta), note_style=style)


def _render_completions(completions: Mapping[str, Sequence[CompletionRecord]], run: Path) -> Iterator[str]:
    by_label = {label: records for label, records in completions.items() if records}
    if not by_label:
        return
    by_prompt = [*zip(*by_label.values(), strict=True)]
    order = sorted(range(len(by_prompt)), key=lambda row: (-_score_range(by_prompt[row]), row))[:MAX_PROMPTS_SHOWN]
    yield render_heading("Completions")
    yield render_paragraph(f"{len(order)} of {len(by_prompt)}, largest score differences first.", "quiet")
    for index in order:
        yield render_completions(by_prompt[index][0], zip(by_label, by_prompt[index], strict=True), run=run)


def _score_range(completions: Sequence[CompletionRecord]) -> float:
    """Range of the mean scores of the completions of one prompt."""
    means = [sum(completion.scores.values()) / max(len(completion.scores), 1) for completion in completions]
    return max(means) - min(means)
