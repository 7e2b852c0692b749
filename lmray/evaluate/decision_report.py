"""The part of a report on decisions: what each threshold of confidence gives, and the confusion matrix."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from lmray.components.tasks.decision import compute_calibration_error
from lmray.data.label_counts import describe_unmet
from lmray.evaluate.completions import CompletionRecord
from lmray.evaluate.confidence import wilson_interval
from lmray.store.metrics.page import Cell, number_cell, render_heading, render_image, render_paragraph, render_table
from lmray.store.metrics.plots import plot_confusion_matrix, plot_coverage

THRESHOLDS = (0.0, 0.5, 0.7, 0.8, 0.9, 0.95, 0.99)
HEADLINE_THRESHOLD = 0.9
NO_LABEL_FITS = (
    "A text that fits no label can pass any threshold, since the probabilities of the labels always add up to 1. "
    "If such texts occur, add rows with a label such as “other”, and train again."
)
CALIBRATION_METHOD = (
    "The error is the gap between confidence and accuracy. No row is scored with a temperature that it helped to fit. "
    "The temperature stays at 1 unless the validation rows speak against that. On fewer than a few hundred rows, "
    "chance alone gives an error of several hundredths."
)


def render_decisions(completions: Mapping[str, Sequence[CompletionRecord]]) -> Iterator[str]:
    """The sections for the targets that made decisions. Beside others, `base` is only a line in the plot."""
    decided = {label: rows for label, rows in completions.items() if rows and rows[0].confidence is not None}
    if not decided:
        return
    shown = {label: rows for label, rows in decided.items() if label != "base"} or decided

    yield render_heading("Thresholds")
    for label, records in shown.items():
        yield render_paragraph(f"{label}: {describe_threshold(records, HEADLINE_THRESHOLD)}")
        if unmet := describe_unmet(records[0].log_likelihoods, [record.expected for record in records]):
            yield render_paragraph(f"{label}: {unmet}.")
    curves = {label: list_coverage(records) for label, records in decided.items()}
    yield render_image(plot_coverage(curves), "Accuracy against the share of inputs answered")

    rows = [_make_row(label, records, threshold) for label, records in shown.items() for threshold in THRESHOLDS]
    head = map(number_cell, ("confidence from", "answered", "right", "95 % interval"))
    yield render_table(rows, ("model", *head))
    yield render_paragraph(NO_LABEL_FITS)
    yield from _render_calibration(shown)

    for label, records in shown.items():
        yield render_heading(f"Confusion matrix: {label}")
        counts = Counter((record.expected, record.answer) for record in records)
        yield render_image(plot_confusion_matrix(counts), f"Confusion matrix of {label}")


def _render_calibration(decided: Mapping[str, Sequence[CompletionRecord]]) -> Iterator[str]:
    """The calibration error without and with the temperature, for the targets that have one."""
    rows = []
    for label, records in decided.items():
        if records[0].raw_confidence is None:
            continue
        before = compute_calibration_error([(one.raw_confidence or 0.0, one.answer == one.expected) for one in records])
        after = compute_calibration_error([(one.confidence or 0.0, one.answer == one.expected) for one in records])
        rows.append([label, *map(number_cell, (f"{len(records):,}", f"{before:.3f}", f"{after:.3f}"))])

    if rows:
        yield render_heading("Calibration")
        yield render_table(rows, ("model", *map(number_cell, ("rows", "error before", "error after"))))
        yield render_paragraph(CALIBRATION_METHOD, "quiet")


def describe_threshold(records: Sequence[CompletionRecord], threshold: float) -> str:
    num_answered, num_right = _count_answers(records, threshold)
    if not num_answered:
        return f"none of the {len(records)} inputs reaches a confidence of {threshold}."
    share = f"{num_answered / len(records):.0%} of the {len(records)} inputs"
    return f"from a confidence of {threshold}, it answers {share}, with {num_right / num_answered:.1%} right."


def list_coverage(records: Sequence[CompletionRecord]) -> list[tuple[float, float]]:
    """The share of inputs answered and the accuracy on them, for each distinct confidence from the highest down."""
    points = {}
    num_right = 0
    for num_answered, record in enumerate(sorted(records, key=lambda record: -(record.confidence or 0.0)), start=1):
        num_right += record.answer == record.expected
        points[record.confidence] = (num_answered / len(records), num_right / num_answered)
    return list(points.values())


def _count_answers(records: Sequence[CompletionRecord], threshold: float) -> tuple[int, int]:
    """The decisions that reach `threshold`, and the right ones among them."""
    answered = [record for record in records if (record.confidence or 0.0) >= threshold]
    return len(answered), sum(record.answer == record.expected for record in answered)


def _make_row(label: str, records: Sequence[CompletionRecord], threshold: float) -> list[str | Cell]:
    num_answered, num_right = _count_answers(records, threshold)
    right = "-"
    interval = "-"
    if num_answered:
        low, high = wilson_interval(num_right / num_answered, num_answered)
        right = f"{num_right / num_answered:.1%}"
        interval = f"{low:.1%} to {high:.1%}"
    return [label, *map(number_cell, (f"{threshold:g}", f"{num_answered / len(records):.0%}", right, interval))]
