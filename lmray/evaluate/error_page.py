"""The sections of a page that list a model's worst rows, and the rows that differ between two models."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from lmray.errors import ArtifactError
from lmray.evaluate.completions import CompletionRecord
from lmray.evaluate.error_ranking import rank_completions
from lmray.evaluate.error_table import ErrorRow, ErrorTable, is_right_or_wrong, read_error_table
from lmray.evaluate.headline import label_metric
from lmray.evaluate.page import render_completions
from lmray.evaluate.row_changes import RowChanges, RowPair, compare_rows
from lmray.evaluate.row_places import make_place_cell, shorten_files
from lmray.store.metrics.page import Cell, number_cell, render_heading, render_paragraph, render_table

MAX_WORST_ROWS = 20
MAX_CHANGED_ROWS = 50
MAX_CELL_CHARS = 300
MAX_CARD_CHARS = 4000
MAX_UNWRAPPED_CHARS = 24
"""A text of up to this length, such as a label, stays on one line."""
Completions = Mapping[str, Sequence[CompletionRecord]]


def load_errors(folder: Path, label: str, sheets: Mapping[str, str], completions: Completions) -> ErrorTable | None:
    """The stored table of target `label`, if `sheets` lists it, or else the table that its completions give. Raises
    ArtifactError if a stored table is missing or corrupt."""
    if label in sheets:
        return read_error_table(folder, label)
    return rank_completions(completions.get(label, ()))


def render_worst_rows(folder: Path, label: str, sheets: Mapping[str, str], completions: Completions) -> Iterator[str]:
    """The section of a training run, in which the other models of `completions` answer beside target `label`."""
    heading = render_heading("Worst validation rows")
    try:
        table = load_errors(folder, label, sheets, completions)
    except ArtifactError as error:
        yield from (heading, render_paragraph(str(error), "bad"))
        return
    if table is not None:
        yield heading
        yield from _render_worst(table, label, sheets.get(label), completions, folder)


def render_target_errors(
    folder: Path, reference: str, sheets: Mapping[str, str], completions: Completions
) -> Iterator[str]:
    """The sections of an evaluation: each target against `reference`, and then each target's worst rows."""
    tables = {label: table for label in completions if (table := load_errors(folder, label, sheets, completions))}
    others = [label for label in tables if label != reference]
    if reference in tables and others:
        yield render_heading("Fixed and broken rows")
        for label in others:
            changes = compare_rows(tables[reference], tables[label])
            if changes is None:
                yield render_paragraph(f"{reference} and {label} have no score of single rows in common.")
            else:
                yield render_paragraph(changes.describe(reference, label))
                yield from render_changes(changes, reference, label)

    # The reference's errors are of little interest beside those of the models that it is there to measure.
    for label in others or tables:
        yield render_heading(f"Worst rows: {label}")
        yield _describe_table(tables[label], sheets.get(label))
        yield _tabulate_worst(tables[label])


def render_changes(changes: RowChanges, before_label: str, after_label: str) -> Iterator[str]:
    """The rows that broke, and then those that were fixed."""
    broken, fixed = ("Broke", "Fixed") if changes.is_right_or_wrong else ("Worse", "Better")
    for title, pairs, styles in ((broken, changes.broken, ("good", "bad")), (fixed, changes.fixed, ("bad", "good"))):
        if pairs:
            shown = pairs[:MAX_CHANGED_ROWS]
            count = f"{len(pairs):,}" if len(shown) == len(pairs) else f"{len(shown)} of {len(pairs):,}"
            yield render_heading(f"{title} in {after_label}: {count}", 3)
            yield _tabulate_pairs(shown, changes.metric, (before_label, after_label), styles)


def _render_worst(
    table: ErrorTable, label: str, sheet: str | None, completions: Completions, folder: Path
) -> Iterator[str]:
    """A table if the rows fit into its cells; else a card for each row, with images and the judge's replies."""
    yield _describe_table(table, sheet)
    rows = table.rows[:MAX_WORST_ROWS]
    records = completions.get(label, ())
    has_details = any(record.judge_replies or record.transcript for record in records)
    if not has_details and all(map(_fits_cells, rows)):
        yield _tabulate_worst(table, base=completions.get("base", ()))
        return

    names = shorten_files(table.rows)
    for row in rows:
        cell = make_place_cell(row, names)
        place = f"{cell.text} ({cell.note})" if cell.note else cell.text
        yield render_heading(f"{place}: {_format_score(row, table.metric)}", 3)
        index = row.completion_index
        answers = [(name, own[index]) for name, own in completions.items() if index is not None and index < len(own)]
        prompt = CompletionRecord(_cut(row.prompt, MAX_CARD_CHARS), _cut(row.expected, MAX_CARD_CHARS), "")
        if row.rejected is not None:
            answers.insert(0, ("rejected", replace(prompt, answer=_cut(row.rejected, MAX_CARD_CHARS))))
        yield render_completions(replace(prompt, images=tuple(row.images)), answers, run=folder)


def _describe_table(table: ErrorTable, sheet: str | None) -> str:
    rows = table.rows
    scores = [row.scores[table.metric] for row in rows if table.metric in row.scores]
    sentences = []
    if table.better == "max" and is_right_or_wrong(rows, table.metric) and not table.num_omitted:
        sentences.append(f"Wrong: {scores.count(0.0):,} of {len(scores):,} rows.")

    order = f"the {'highest' if table.better == 'min' else 'lowest'} {_label_score(table.metric)}"
    if any(row.confidence is not None for row in rows):
        order = "the most confident errors"
    num_rows = len(rows) + table.num_omitted
    sentences.append(f"Here are the worst {min(len(rows), MAX_WORST_ROWS)} of {num_rows:,}, {order} first.")

    if sheet is None:
        sentences.append("This run has not recorded their files and rows; lmray evaluate does.")
    else:
        listed = f"The worst {len(rows):,}" if table.num_omitted else "All"
        sentences.append(f"{listed} are in {sheet}, in the run's folder.")
    if any(row.sheet_row is not None for row in rows):
        sentences.append("Cells have line breaks, so each row has its line in an editor, and its row in a spreadsheet.")
    return render_paragraph(" ".join(sentences), "quiet")


def _tabulate_worst(table: ErrorTable, base: Sequence[CompletionRecord] = ()) -> str:
    """`base` holds the base model's completions, which get a column if the score is graded."""
    rows = table.rows[:MAX_WORST_ROWS]
    names = shorten_files(table.rows)
    is_binary = table.better == "max" and is_right_or_wrong(table.rows, table.metric)
    columns = _make_row_columns(rows, names)

    if any(row.answer is not None for row in rows):
        styles = {0.0: "bad", 1.0: "good"} if is_binary else {}
        columns["given"] = [_make_cell(row.answer, styles.get(row.scores.get(table.metric, -1.0), "")) for row in rows]
    if base and not is_binary:  # beside a wrong answer, the expected answer says all
        indices = [row.completion_index for row in rows]
        answers = [base[index].answer if index is not None and index < len(base) else "" for index in indices]
        columns["base model"] = [_make_cell(answer, "quiet") for answer in answers]

    numbers = {}
    if any(row.confidence is not None for row in rows):
        numbers["confidence"] = [row.confidence for row in rows]
    else:
        numbers[_label_score(table.metric)] = [row.scores.get(table.metric) for row in rows]
    if table.metric == "preference_accuracy":
        numbers["margin"] = [row.scores.get("preference_margin") for row in rows]

    head = [*columns, *map(number_cell, numbers)]
    cells = [*columns.values(), *([number_cell(_format_number(value)) for value in own] for own in numbers.values())]
    return render_table(zip(*cells, strict=True), head)


def _tabulate_pairs(pairs: Sequence[RowPair], metric: str, labels: tuple[str, str], styles: tuple[str, str]) -> str:
    # The second model's file is the one that its user has now. A run may have recorded none.
    rows = [after if after.file else before for before, after in pairs]
    columns = _make_row_columns(rows, shorten_files(rows))
    cells = list(columns.values())
    for side, style in enumerate(styles):
        cells.append([_make_outcome_cell(pair[side], metric, style) for pair in pairs])
    return render_table(zip(*cells, strict=True), [*columns, *labels])


def _make_row_columns(rows: Sequence[ErrorRow], names: Mapping[str, str]) -> dict[str, list[Cell]]:
    """The columns that show the rows themselves, by heading."""
    columns = {}
    if any(row.file for row in rows):
        columns["row"] = [make_place_cell(row, names) for row in rows]
    columns["input"] = [_make_cell(row.prompt) for row in rows]
    if any(row.expected for row in rows):
        columns["expected"] = [_make_cell(row.expected) for row in rows]
    if any(row.rejected is not None for row in rows):
        columns["rejected"] = [_make_cell(row.rejected) for row in rows]
    return columns


def _make_outcome_cell(row: ErrorRow, metric: str, style: str) -> Cell:
    if row.answer is None:
        return Cell(_format_score(row, metric), style)
    note = _format_score(row, metric) if row.confidence is None else f"confidence {row.confidence:.3g}"
    return replace(_make_cell(row.answer, style), note=note)


def _make_cell(text: str | None, style: str = "") -> Cell:
    text = text or ""
    wrapping = "unwrapped" if len(text) <= MAX_UNWRAPPED_CHARS else "text"
    return Cell(_cut(text, MAX_CELL_CHARS), f"{wrapping} {style}".strip())


def _fits_cells(row: ErrorRow) -> bool:
    texts = (row.prompt, row.expected, row.answer or "", row.rejected or "")
    return not row.images and max(map(len, texts)) <= MAX_CELL_CHARS


def _label_score(metric: str) -> str:
    return "loss per token" if metric == "loss" else label_metric(metric)


def _format_score(row: ErrorRow, metric: str) -> str:
    return f"{_label_score(metric)} {_format_number(row.scores.get(metric))}"


def _format_number(value: float | None) -> str:
    return "-" if value is None else f"{value:.3g}"


def _cut(text: str, max_chars: int) -> str:
    return text if len(text) <= max_chars else f"{text[:max_chars]}…"
