"""The outputs of a learning curve: `curve.json`, `curve.png` and `report.html`. `curve` is a LearningCurve as JSON."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from lmray.store.metrics import page
from lmray.store.metrics.names import get_metric
from lmray.store.metrics.plots import plot_learning_curve
from lmray.store.run_folder import RunFolder
from lmray.store.storage.files import write_atomic, write_json
from lmray.sweep.curve.analysis import format_change


def write_curve(folder: Path, name: str, curve: Mapping[str, Any]) -> None:
    png = plot_learning_curve(curve, title=name)
    write_json(folder / "curve.json", curve)
    write_atomic(folder / "curve.png", png)
    write_atomic(folder / RunFolder.REPORT, page.render_page(name, _render_body(name, curve, png)))


def tabulate_curve(curve: Mapping[str, Any]) -> tuple[list[str], list[list[str]]]:
    """Returns the header and rows of the learning curve's table, with a row for each number of training examples."""
    rows = [
        [
            f"{point['examples']:,}",
            f"{point['steps']:,}",
            f"{point['value']:.3g} [{point['low']:.3g}, {point['high']:.3g}]",
            format_change(point["change"]) if point["change"] else "",
        ]
        for point in curve["points"]
    ]
    return ["examples", "steps", f"{curve['metric']}, 95 %", "change, paired"], rows


def _render_body(name: str, curve: Mapping[str, Any], png: bytes) -> Iterator[str]:
    yield page.render_heading(name, 1)
    yield page.render_paragraph(curve["summary"])
    yield page.render_image(png, f"{curve['metric']} by the number of training examples")
    head, rows = tabulate_curve(curve)
    trials = [", ".join(point["trials"]) for point in curve["points"]]
    cells = [[*map(page.number_cell, row), ids] for row, ids in zip(rows, trials, strict=True)]
    yield page.render_table(cells, [*map(page.number_cell, head), "trials"])
    yield page.render_heading("How to read it")
    for note in (f"{curve['metric']}: {get_metric(curve['metric']).help}", *curve["notes"]):
        yield page.render_paragraph(note)
