"""The summary of the task `judge`, as a line of text and as a section of a report."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from lmray.components.tasks._judge.providers import describe_adaptation
from lmray.store.metrics.page import number_cell, render_heading, render_paragraph, render_table
from lmray.store.storage.files import read_json
from lmray.store.upgrade.run_files import upgrade_record

SUMMARY = "judge.json"
MAX_UNPARSED_SHOWN = 20


def read_judge_summary(folder: Path) -> dict[str, Any] | None:
    """The summary in a run folder; None if the run has no judge."""
    path = folder / SUMMARY
    if not path.is_file():
        return None
    return upgrade_record(read_json(path, hint="remove it"), str(path))


def describe_target(summary: Mapping[str, Any], label: str) -> str:
    target = summary["targets"][label]
    text = f"{label}: model-judged {_name_metric(summary)} {_format_value(target)} over {target['num_scored']} examples"
    return text + (f"; both orders agree in {_format_consistency(target)}" if summary["against"] else "")


def render_judge_section(folder: Path) -> Iterator[str]:
    """The section of the run in `folder`; empty if it has no judge."""
    if (summary := read_judge_summary(folder)) is None:
        return
    is_pairwise = summary["against"] is not None
    targets = summary["targets"]
    yield render_heading("Model-judged scores")
    yield render_paragraph(f"Judged by the model {summary['judge']}, not by people. Rubric: {summary['rubric']}")
    for name in summary.get("adapted", ()):
        yield render_paragraph(f"For the judge, {describe_adaptation(name)}.")
    head = [_name_metric(summary), "scored", "no verdict", "verdicts", *["both orders agree"] * is_pairwise]
    rows = []
    for label, target in targets.items():
        verdicts = ", ".join(f"{count} × {verdict.title()}" for verdict, count in target["verdicts"].items())
        cells = [_format_value(target), str(target["num_scored"]), str(len(target["unparsed"])), verdicts]
        rows.append((label, *map(number_cell, cells + [_format_consistency(target)] * is_pairwise)))
    yield render_table(rows, ("", *map(number_cell, head)))
    caption = "Ratings from 1 to 5 are scaled to 0 to 1."
    if is_pairwise:
        caption = "A is the response shown first: unequal counts of A and B are position bias. Equal completions tie."
    yield render_paragraph(f"In brackets: 95 % Wilson interval, which ignores the judge's errors. {caption}", "quiet")
    if unparsed := [(label, *row) for label, target in targets.items() for row in target["unparsed"]]:
        shown = unparsed[:MAX_UNPARSED_SHOWN]
        yield render_paragraph(f"Left out of the scores ({len(shown)} of {len(unparsed)}; all are in {SUMMARY}):")
        yield render_table(shown, ("target", "row", "reason"))


def _name_metric(summary: Mapping[str, Any]) -> str:
    return f"win rate against {summary['against']}" if summary["against"] else "score"


def _format_value(target: Mapping[str, Any]) -> str:
    return f"{target['value']:.3g} [{target['low']:.2f}, {target['high']:.2f}]"


def _format_consistency(target: Mapping[str, Any]) -> str:
    return f"{target['consistent']} of {target['num_scored'] - target['num_identical']}"
