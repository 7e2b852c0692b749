"""HTML parts shared by evaluation and training reports: deltas with confidence intervals, and completions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from html import escape
from pathlib import Path

from lmray.components.tasks.accuracy import Accuracy
from lmray.data.reasoning import split_reasoning
from lmray.evaluate.completions import CompletionRecord
from lmray.evaluate.decision_report import render_decisions
from lmray.evaluate.metric_table import format_name
from lmray.evaluate.thumbnails import render_thumbnails
from lmray.store.metrics.names import get_metric
from lmray.store.metrics.page import number_cell, render_heading, render_preformatted, render_table

INTERVALS = "95 % confidence interval from a paired bootstrap over the examples"
MAX_CONFUSIONS = 5
MAX_SHOWN_IMAGES = 8
"""The most images shown per prompt; it bounds the size of a report."""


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
