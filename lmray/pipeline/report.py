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
from lmray.metrics.page import Cell, heading, number, page, paragraph, table, verbatim
from lmray.pipeline.graph import graph_lines, picture
from lmray.pipeline.record import StepRecord
from lmray.storage.files import write_atomic
from lmray.units import human_seconds

REPORTS = ("report.html", "comparison.html", "sweep.png")
"""The report files of the different job kinds."""
SHOWN = ("eval.", "generate.", "train.loss")
"""Prefixes of the metrics shown here; a run's own report has all."""


def write_report(folder: Path, job: PipelineJob, records: Mapping[str, StepRecord]) -> None:
    """Writes the page into the pipeline's run folder."""
    tree = dump(job)["steps"]
    links = {name: link for name, record in records.items() if (link := _link(folder, record)) is not None}
    states = [record.shown_state for record in records.values()]
    summary = ", ".join(f"{states.count(state)} {state}" for state in dict.fromkeys(states))
    body = [
        heading(job.name, 1),
        paragraph(f"{len(states)} steps: {summary}", "quiet"),
        picture(tree, records, links),
        *(part for name, record in records.items() for part in _step_section(name, record, links.get(name))),
        heading("Order"),
        verbatim("\n".join(graph_lines(job))),
    ]
    write_atomic(folder / "report.html", page(job.name, body))


def _link(folder: Path, record: StepRecord) -> str | None:
    """Relative link to the report of the step's run."""
    run = Path(record.gives["run"]) if "run" in record.gives else None
    report = next((run / name for name in REPORTS if (run / name).is_file()), None) if run else None
    return quote(os.path.relpath(report, folder)) if report else None


def _step_section(name: str, record: StepRecord, link: str | None) -> Iterator[str]:
    """The section of a step; empty if it has not started."""
    if not record.began:
        return
    yield heading(name)
    ended = f" after {human_seconds(record.seconds)}" if record.seconds else ""
    yield paragraph(f"{record.shown_state}{ended}", "quiet")
    if record.error:
        yield paragraph(record.error, "alarm")
    rows: list[tuple[str | Cell, ...]] = [
        (Cell(verdict.text(), "good" if verdict.passed else "bad"),) for verdict in record.verdicts
    ]
    rows += [(f"{output}: {value}",) for output, value in record.gives.items()]
    if rows:
        yield table(rows)
    if link:
        yield f'<p><a href="{escape(link, quote=True)}">run report</a></p>'
    shown = {metric: value for metric, value in record.metrics.items() if metric.startswith(SHOWN)}
    if shown:
        yield table(
            [
                (metric, number(f"{value:.4g}"), METRICS[metric].unit if metric in METRICS else "")
                for metric, value in shown.items()
            ]
        )
