"""`report.html` of a pipeline: its graph with state, time and figures of each step, written after every change."""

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
"""What runs write for people, each kind its own."""
SHOWN = ("eval.", "generate.", "train.loss")
"""What metrics begin with that are shown; a run's own report has all."""


def write_report(folder: Path, job: PipelineJob, records: Mapping[str, StepRecord]) -> None:
    """Writes the page into the pipeline's run folder."""
    plain = dump(job)["steps"]
    links = {name: link for name, record in records.items() if (link := _link(folder, record)) is not None}
    states = [one.shown_state for one in records.values()]
    summary = ", ".join(f"{states.count(state)} {state}" for state in dict.fromkeys(states))
    body = [
        heading(job.name, 1),
        paragraph(f"{len(states)} steps: {summary}", "quiet"),
        picture(plain, records, links),
        *(part for name, record in records.items() for part in _step(name, record, links.get(name))),
        heading("Order"),
        verbatim("\n".join(graph_lines(job))),
    ]
    write_atomic(folder / "report.html", page(job.name, body))


def _link(folder: Path, record: StepRecord) -> str | None:
    """The way from the page to what the step's run wrote for people."""
    run = Path(record.gives["run"]) if "run" in record.gives else None
    found = next((run / name for name in REPORTS if (run / name).is_file()), None) if run else None
    return quote(os.path.relpath(found, folder)) if found else None


def _step(name: str, record: StepRecord, link: str | None) -> Iterator[str]:
    """What there is to say of a step that was taken up."""
    if not record.began:
        return
    yield heading(name)
    ended = f" after {human_seconds(record.seconds)}" if record.seconds else ""
    yield paragraph(f"{record.shown_state}{ended}", "quiet")
    if record.error:
        yield paragraph(record.error, "alarm")
    rows: list[tuple[str | Cell, ...]] = [
        (Cell(one.text(), "good" if one.passed else "bad"),) for one in record.verdicts
    ]
    rows += [(f"{what}: {value}",) for what, value in record.gives.items()]
    if rows:
        yield table(rows)
    if link:
        yield f'<p><a href="{escape(link, quote=True)}">its report</a></p>'
    shown = {one: value for one, value in record.metrics.items() if one.startswith(SHOWN)}
    if shown:
        yield table(
            [(one, number(f"{value:.4g}"), METRICS[one].unit if one in METRICS else "") for one, value in shown.items()]
        )
