"""HTML parts shared by evaluation and training reports: deltas with confidence intervals, and completions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from html import escape
from pathlib import Path

from lmray.components.tasks.accuracy import Accuracy
from lmray.components.tasks.decision import compute_calibration_error
from lmray.data.label_counts import describe_unmet
from lmray.data.reasoning import split_reasoning
from lmray.evaluate.completions import CompletionRecord
from lmray.evaluate.confidence import wilson_interval
from lmray.evaluate.metric_table import format_name
from lmray.evaluate.thumbnails import render_thumbnails
from lmray.store.metrics.names import get_metric
from lmray.store.metrics.page import (
    Cell,
    number_cell,
    render_heading,
    render_image,
    render_paragraph,
    render_preformatted,
    render_table,
)
from lmray.store.metrics.plots import plot_confusion_matrix, plot_coverage

INTERVALS = "95 % confidence interval from a paired bootstrap over the examples"
MAX_CONFUSIONS = 5
MAX_SHOWN_IMAGES = 8
"""The most images shown per prompt; it bounds the size of a report."""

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


def get_change_style(name: str, *, low: float, high: float) -> str:
    """CSS class for a change of metric `name`: `good` or `bad` if the whole interval is, otherwise `quiet`."""
    better = get_metric(name).better
    if not better or low <= 0.0 <= high:
        return "quiet"
    return "good" if (low > 0.0) == (better == "max") else "bad"


def render_completions(
    example: CompletionRecord, completions: Iterable[tuple[str, CompletionRecord]], *, run: Path | None = None
) -> str:
    """A prompt, its reference and each target's completion; green if all scores are 1, red if all are 0. `run` is the
    folder with the thumbnails of the prompt's images."""
    lines = [("prompt", "", example.prompt)]
    if example.expected:
        lines.append(("expected", "", example.expected))
    for label, completion in completions:
        scores = ", ".join(f"{format_name(name)} {value:.3g}" for name, value in completion.scores.items())
        if completion.confidence is not None:
            scores = f"confidence {completion.confidence:.3g}"
        distinct = {*completion.scores.values()}
        style = ""
        if distinct == {1.0}:
            style = "good"
        elif distinct == {0.0}:
            style = "bad"
        lines.append((f"{label}: {scores}" if scores else label, style, completion.answer or completion.transcript))
        if completion.answer and completion.transcript:
            lines.append((f"episode of {label}", "quiet", completion.transcript))
        lines += _list_judge_replies(label, completion)
    body = "".join(
        f'<dt class="{style}">{escape(term)}</dt><dd>{render_preformatted(text)}</dd>' for term, style, text in lines
    )
    if example.images:
        body = f"<dt>images</dt><dd>{render_thumbnails(example.images, run, max_images=MAX_SHOWN_IMAGES)}</dd>{body}"
    return f'<dl class="answer">{body}</dl>'


def render_confusions(completions: Mapping[str, Sequence[CompletionRecord]]) -> Iterator[str]:
    """Each target's most frequent wrong labels, if a task scored labels; before them, the sections on decisions."""
    yield from render_decisions(completions)

    rows = []
    for target, records in completions.items():
        totals = Counter(record.expected.strip() for record in records)
        for (expected, predicted), count in count_confusions(records).most_common(MAX_CONFUSIONS):
            rows.append((target, expected, predicted, number_cell(f"{count} of {totals[expected]}")))
    if rows:
        yield render_heading("Most frequent confusions")
        yield render_table(rows, ("model", "expected", "predicted", number_cell("examples")))


def count_confusions(records: Sequence[CompletionRecord]) -> Counter[tuple[str, str]]:
    """The wrong completions by expected and predicted label. A short completion counts as a label of its own."""
    task = Accuracy.model_construct(labels=tuple({record.expected.strip(): None for record in records}))
    confusions = Counter[tuple[str, str]]()
    for record in records:
        if record.confidence is not None and record.answer != record.expected:
            confusions[record.expected, record.answer] += 1
        elif record.scores.get("accuracy", record.scores.get("macro_f1")) == 0.0:
            answer = split_reasoning(record.answer)[1].strip()
            is_short = 0 < len(answer) <= max(map(len, task.labels))
            label = answer if is_short else task.extract_label(answer)
            confusions[record.expected.strip(), label or "(no label)"] += 1
    return confusions


def _list_judge_replies(label: str, completion: CompletionRecord) -> list[tuple[str, str, str]]:
    sides = (" as A", " as B") if len(completion.judge_replies) == 2 else ("",)
    failure = f"; no score: {completion.judge_failure}" if completion.judge_failure else ""
    replies = zip(sides, completion.judge_replies, strict=False)
    return [(f"judge on {label}{side}{failure}", "quiet", reply) for side, reply in replies]


# The part of a report on decisions: what each threshold of confidence gives, and the confusion matrix.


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
