"""A pipeline's `report.html`: its graph with each step's state, duration and metrics, rewritten on every change."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from html import escape
from pathlib import Path
from urllib.parse import quote

from lmray.config import dump
from lmray.job import PipelineJob
from lmray.metrics.names import METRICS
from lmray.metrics.page import (
    Cell,
    number_cell,
    render_heading,
    render_page,
    render_paragraph,
    render_preformatted,
    render_table,
)
from lmray.pipeline.graph import format_graph, render_graph
from lmray.pipeline.record import StepRecord
from lmray.storage.files import write_atomic
from lmray.units import human_seconds

REPORTS = ("report.html", "comparison.html", "sweep.png")
"""The report files of the different job kinds."""
SHOWN_PREFIXES = ("eval.", "generate.", "synthesize.", "train.loss")
"""Prefixes of the metrics shown here; a run's own report has all."""


def write_report(folder: Path, job: PipelineJob, records: Mapping[str, StepRecord]) -> None:
    """Writes the page into the pipeline's run folder."""
    tree = dump(job)["steps"]
    links = {name: link for name, record in records.items() if (link := _link(folder, record)) is not None}
    states = [record.effective_state for record in records.values()]
    summary = ", ".join(f"{states.count(state)} {state}" for state in dict.fromkeys(states))
    body = [
        render_heading(job.name, 1),
        render_paragraph(f"{len(states)} steps: {summary}", "quiet"),
        render_graph(tree, records, links),
        *(part for name, record in records.items() for part in _step_section(name, record, links.get(name))),
        render_heading("Order"),
        render_preformatted("\n".join(format_graph(job))),
    ]
    write_atomic(folder / "report.html", render_page(job.name, body))


def _link(folder: Path, record: StepRecord) -> str | None:
    """Relative link to the report of the step's run."""
    run = Path(record.gives["run"]) if "run" in record.gives else None
    report = next((run / name for name in REPORTS if (run / name).is_file()), None) if run else None
    return quote(os.path.relpath(report, folder)) if report else None


def _step_section(name: str, record: StepRecord, link: str | None) -> Iterator[str]:
    """The section of a step; empty if it has not started."""
    if not record.began:
        return
    yield render_heading(name)
    ended = f" after {human_seconds(record.seconds)}" if record.seconds else ""
    yield render_paragraph(f"{record.effective_state}{ended}", "quiet")
    if record.error:
        yield render_paragraph(record.error, "alarm")
    rows: list[tuple[str | Cell, ...]] = [
        (Cell(verdict.describe(), "good" if verdict.passed else "bad"),) for verdict in record.verdicts
    ]
    rows += [(f"{output}: {value}",) for output, value in record.gives.items()]
    if rows:
        yield render_table(rows)
    if link:
        yield f'<p><a href="{escape(link, quote=True)}">run report</a></p>'
    metrics = [
        (metric, number_cell(f"{value:.4g}"), METRICS[metric].unit if metric in METRICS else "")
        for metric, value in record.metrics.items()
        if metric.startswith(SHOWN_PREFIXES)
    ]
    if metrics:
        yield render_table(metrics)
