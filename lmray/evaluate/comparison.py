"""`comparison.html`: metrics, confidence intervals and completions of several targets side by side."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from lmray.context import Result
from lmray.evaluate.completions import Answer
from lmray.evaluate.page import INTERVALS, answer_block, delta_text, shade, shown_names, value_text
from lmray.metrics.names import metric
from lmray.metrics.page import Cell, heading, number, page, paragraph, table
from lmray.storage.files import write_atomic
from lmray.units import human_seconds

NUM_ANSWERS = 50
"""Maximum prompts shown, starting with those on which the targets' scores differ most."""


def write_comparison(path: Path, *, name: str, result: Result, answers: Mapping[str, Sequence[Answer]]) -> None:
    """Write the report of evaluation `name`; `result.details` holds `targets`, `reference` and `deltas`."""
    summary = paragraph(f"{len(result.details['targets'])} target(s) in {human_seconds(result.seconds)}", "quiet")
    body = [heading(name, 1), summary, *_render_metrics(result.details), *_render_completions(answers)]
    write_atomic(path, page(name, body))


def _render_metrics(details: Mapping[str, Any]) -> Iterator[str]:
    targets, reference, deltas = details["targets"], details["reference"], details["deltas"]
    labels = [reference, *(label for label in targets if label != reference)]
    yield heading("Metrics")
    yield table(
        (
            (
                Cell(name.partition(".")[2], title=metric(name).help),
                *(_cell(name, targets[label], deltas.get(label, {}).get(name)) for label in labels),
            )
            for name in shown_names(targets[reference])
        ),
        ("held out", *map(number, labels)),
    )
    if deltas:
        caption = f"Small print: difference from {reference}, with the {INTERVALS}. Colored if it excludes zero."
        yield paragraph(caption, "quiet")
    if any(name.endswith("_stderr") for name in targets[reference]):
        yield paragraph("±: standard error, as reported by the benchmark.", "quiet")


def _cell(name: str, metrics: Mapping[str, float], delta: Mapping[str, float] | None) -> Cell:
    text = value_text(name, metrics)
    if delta is None:
        return number(text)
    return number(text, note=delta_text(delta), note_style=shade(name, low=delta["low"], high=delta["high"]))


def comparison_rows(details: Mapping[str, Any]) -> tuple[list[str], list[list[str]]]:
    """Header and rows of the same table as plain text: one row per metric, with each other target's difference from the
    reference and its 95 % confidence interval."""
    targets, reference = details["targets"], details["reference"]
    header = ["", reference]
    rows = [[name, value_text(name, targets[reference])] for name in shown_names(targets[reference])]
    for label, deltas in details["deltas"].items():
        header += [label, "difference, 95 %"]
        for row in rows:
            delta = deltas.get(row[0])
            row += [value_text(row[0], targets[label]), delta_text(delta) if delta else ""]
    return header, rows


def _render_completions(answers: Mapping[str, Sequence[Answer]]) -> Iterator[str]:
    by_label = {label: completions for label, completions in answers.items() if completions}
    if not by_label:
        return
    by_prompt = [*zip(*by_label.values(), strict=True)]
    order = sorted(range(len(by_prompt)), key=lambda index: (-_score_range(by_prompt[index]), index))[:NUM_ANSWERS]
    yield heading("Completions")
    yield paragraph(f"{len(order)} of {len(by_prompt)}, largest score differences first.", "quiet")
    for index in order:
        yield answer_block(by_prompt[index][0], zip(by_label, by_prompt[index], strict=True))


def _score_range(completions: Sequence[Answer]) -> float:
    """Range of the mean scores of the completions of one prompt."""
    means = [sum(completion.scores.values()) / max(len(completion.scores), 1) for completion in completions]
    return max(means) - min(means)
