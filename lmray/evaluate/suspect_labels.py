"""Training rows whose label is probably wrong: their ranking, their sheet, and their section of a report.

The client may read the sheet, so this module imports no library at its top.

Shapes: N training rows, L labels.
"""

from __future__ import annotations

import csv
import io
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from lmray.errors import ArtifactError
from lmray.evaluate.row_places import find_places, make_place_cell, shorten_files
from lmray.store.metrics.page import render_heading, render_paragraph, render_table
from lmray.store.storage.files import write_atomic
from lmray.store.storage.sheets import escape_formula, format_csv

if TYPE_CHECKING:
    import numpy as np

    from lmray.evaluate.baseline_rows import TrainingRow

SUSPECTS_FILE = "suspect-labels.csv"
MIN_LISTED_SHARE = 0.1
MAX_SHOWN_ROWS = 10
MAX_SHOWN_CHARS = 200


@dataclass(frozen=True)
class SuspectLabel:
    """A training row whose label is in doubt: one line of `suspect-labels.csv`."""

    file: str
    row: int | None
    """The row's number, as error messages give it. None if the source numbers no rows."""
    label: str
    likelier_label: str
    """The label that the classifier prefers. Empty if it prefers the row's own label, though narrowly."""
    suspicion: float
    """What the rows are ranked by. It is no probability."""
    input: str
    sheet_row: int | None = None
    """For a CSV file whose cells have line breaks, the row in which a spreadsheet shows the line `row`."""


def rank_suspects(rows: Sequence[TrainingRow], labels: Sequence[str], scores_NL: np.ndarray) -> list[SuspectLabel]:
    """Returns the rows that have a likelier label, and at least `MIN_LISTED_SHARE` of all rows, the most suspect first.

    Args:
        rows: The training rows.
        labels: The labels, in the order of the scores.
        scores_NL: Each row's score for each label, from a fit without the row. A classifier aims at 1 for the right
            label, and at -1 for the others.
    """
    index_by_label = {label: index for index, label in enumerate(labels)}
    places = find_places(row.where for row in rows)
    suspects = []
    for row, place, scores_L in zip(rows, places, scores_NL, strict=True):
        own = index_by_label[row.answer]
        others_L = scores_L.copy()
        others_L[own] = -math.inf
        rival = int(others_L.argmax())

        # A rival's lead alone would rank the rows of two similar labels first. A wrong label also fits its row badly.
        lead = float(scores_L[rival] - scores_L[own])
        misfit = float(1 - scores_L[own])
        likelier = labels[rival] if lead > 0 else ""
        suspicion = round(lead + 2 * misfit, 3)
        suspects.append(SuspectLabel(place.file, place.row, row.answer, likelier, suspicion, row.text, place.sheet_row))

    suspects.sort(key=lambda suspect: (not suspect.likelier_label, -suspect.suspicion))
    num_contradicted = sum(bool(suspect.likelier_label) for suspect in suspects)
    return suspects[: max(num_contradicted, math.ceil(MIN_LISTED_SHARE * len(rows)))]


def tabulate_suspects(suspects: Sequence[SuspectLabel]) -> dict[str, list[object]]:
    """The columns of the sheet and of the DataFrame."""
    head = ["file", "row", "sheet_row", "label", "likelier_label", "suspicion", "input"]
    if all(suspect.sheet_row is None for suspect in suspects):
        head.remove("sheet_row")
    return {name: [getattr(suspect, name) for suspect in suspects] for name in head}


def save_suspect_labels(folder: Path, suspects: Sequence[SuspectLabel]) -> None:
    columns = tabulate_suspects(suspects)
    sheet = format_csv([list(columns), *zip(*columns.values(), strict=True)])
    # Excel needs the byte order mark to read UTF-8. A lone surrogate, which JSON can hold, has no UTF-8.
    write_atomic(folder / SUSPECTS_FILE, sheet.encode("utf-8-sig", "replace"))


def read_suspect_labels(folder: Path) -> list[SuspectLabel] | None:
    """Returns the suspects of the run in `folder`, the most suspect first. None if the run has checked no labels.

    Raises:
        ArtifactError: The sheet is damaged.
    """
    path = folder / SUSPECTS_FILE
    if not path.is_file():
        return None
    return parse_suspect_labels(path.read_bytes(), str(path))


def parse_suspect_labels(content: bytes, where: str) -> list[SuspectLabel]:
    """The suspects in the `content` of their sheet at `where`. Raises ArtifactError if the sheet is damaged."""
    try:
        lines = csv.DictReader(io.StringIO(content.decode("utf-8-sig"), newline=""))
        return [
            SuspectLabel(
                file=_unescape(line["file"]),
                row=int(line["row"]) if line["row"] else None,
                label=_unescape(line["label"]),
                likelier_label=_unescape(line["likelier_label"]),
                suspicion=float(line["suspicion"]),
                input=_unescape(line["input"]),
                sheet_row=int(line["sheet_row"]) if line.get("sheet_row") else None,
            )
            for line in lines
        ]
    except (AttributeError, KeyError, TypeError, ValueError, csv.Error) as error:
        hint = "edit a copy of the sheet, and not the run's own"
        raise ArtifactError(where, f"is not as the run has written it: {error!r}", hint=hint) from None


def _unescape(cell: str) -> str:
    """`cell` without the apostrophe that keeps a spreadsheet from taking it for a formula, as it would `-1`."""
    text = cell.removeprefix("'")
    return text if escape_formula(text) == cell else cell


def render_suspect_labels(folder: Path, num_checked: int) -> Iterator[str]:
    """The report's section on the first suspects among the `num_checked` training rows of the run in `folder`."""
    yield render_heading("Suspect labels")
    try:
        suspects = read_suspect_labels(folder)
    except ArtifactError as error:
        yield render_paragraph(f"{SUSPECTS_FILE} {error.found}", "bad")
        return
    if suspects is None:
        yield render_paragraph(f"{SUSPECTS_FILE} is missing from this folder.", "bad")
        return

    contradicted = [suspect for suspect in suspects if suspect.likelier_label]
    if not contradicted:
        yield render_paragraph(f"The linear classifier agrees with the labels of all {num_checked:,} checked rows.")
        return

    found = f"For {len(contradicted):,} of {num_checked:,} checked training rows"
    yield render_paragraph(
        f"{found}, a linear classifier that was fitted without the row prefers another label. Many of these are the "
        f"classifier's own mistakes, so read from the top, and stop when the labels look right. {SUSPECTS_FILE} lists "
        "them all. Nothing was changed or dropped."
    )
    names = shorten_files(suspects)
    rows = []
    for suspect in contradicted[:MAX_SHOWN_ROWS]:
        text = suspect.input if len(suspect.input) <= MAX_SHOWN_CHARS else f"{suspect.input[:MAX_SHOWN_CHARS]} …"
        rows.append((make_place_cell(suspect, names), text, suspect.label, suspect.likelier_label))
    yield render_table(rows, ("row", "input", "label", "likelier label"))
