"""Comparison of training runs: config differences, metrics, loss curves and completions."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from lmray.errors import ArtifactError
from lmray.evaluate.completions import CompletionRecord
from lmray.evaluate.error_page import load_errors, render_changes
from lmray.evaluate.page import render_completions
from lmray.evaluate.row_changes import RowChanges, compare_rows
from lmray.job.stored import parse_stored_job
from lmray.store.artifacts.evaluations import is_score
from lmray.store.metrics.names import METRICS, get_metric
from lmray.store.metrics.page import (
    Cell,
    number_cell,
    render_heading,
    render_image,
    render_page,
    render_paragraph,
    render_table,
)
from lmray.store.metrics.plots import Curve, extract_series, plot_comparison
from lmray.store.storage.files import write_atomic
from lmray.train.record import RunRecord
from lmray.train.reporting.report import MAX_SHOWN_PROMPTS, format_with_unit

NOT_COMPARED = ("name", "storage")
SCORE_SETTINGS = ("data", "evaluate", "method", "model digest", "model.chat_template", "model.add_tokens")
"""Prefixes of the settings that can change what a score measures."""
ROW_SCORE_SETTINGS = {
    "loss": ("model digest", "model.chat_template", "model.add_tokens", "data.mask_history", "data.mask_after_eos"),
    "preference_accuracy": ("method.name",),
    "preference_margin": ("method", "model digest"),
    "reward": ("method.rewards",),
    "greedy_reward": ("method.rewards",),
    "episode_reward": ("evaluate.tasks", "method.rewards"),
    "judge_score": ("evaluate.tasks",),
    "judge_win_rate": ("evaluate.tasks", "model digest"),
}
"""By metric, the prefixes of the settings that must be equal for two runs' scores of one row to be compared."""


@dataclass(frozen=True)
class RunComparison:
    """Two or more runs, in the order they were named."""

    runs: Sequence[RunRecord]

    @cached_property
    def labels(self) -> list[str]:
        """Each run's label: its name, or its folder if the name is not unique."""
        counts = Counter(run.name for run in self.runs)
        return [run.name if counts[run.name] == 1 else str(run.folder) for run in self.runs]

    @cached_property
    def differences(self) -> dict[str, list[Any]]:
        """The dotted config keys and digests that differ between the runs, each with its value in every run."""
        trees = [_settings(run) for run in self.runs]
        keys = list(dict.fromkeys(key for tree in trees for key in tree))
        values = {key: [tree.get(key) for tree in trees] for key in keys}
        return {key: row for key, row in values.items() if any(value != row[0] for value in row)}

    @cached_property
    def metrics(self) -> dict[str, list[float | None]]:
        """Every metric of any run, with its value in each run or None."""
        names = {name for run in self.runs for name in run.metrics}
        order = [*METRICS, *sorted(names - METRICS.keys())]
        return {name: [run.metrics.get(name) for run in self.runs] for name in order if name in names}

    @cached_property
    def incomparable(self) -> list[str]:
        """The scores that the runs did not measure on the same rows, or not in the same way."""
        return [name for name in self.metrics if is_score(name) and not self._is_comparable(name)]

    def _is_comparable(self, name: str) -> bool:
        digests = [_get_score_digests(run).get(name) for run in self.runs if name in run.metrics]
        if None not in digests or len(digests) < 2:
            return len(set(digests)) == 1

        # A run may have no digests, as when it is unfinished. Then all that they cover must be equal.
        return not any(key.startswith(SCORE_SETTINGS) for key in self.differences)

    def describe_incomparable(self) -> str:
        """A sentence that names those scores; empty if there are none."""
        if not self.incomparable:
            return ""
        names = ", ".join(self.incomparable)
        return (
            f"Not ranked, as their rows or settings differ: {names}. `lmray evaluate` scores models on the same rows."
        )

    @cached_property
    def row_changes(self) -> list[RowChanges | str]:
        """For each run after the first, its rows against those of the first, or why they are not compared."""
        return [_compare_validation_rows(self.runs[0], run) for run in self.runs[1:]]

    def describe_row_changes(self) -> list[str]:
        """For each run after the first, how many rows it has fixed and broken."""
        first, *others = self.labels
        lines = []
        for label, changes in zip(others, self.row_changes, strict=True):
            if isinstance(changes, str):
                lines.append(f"From {first} to {label}, the rows are not compared: {changes}.")
            else:
                lines.append(changes.describe(first, label))
        return lines

    def best(self, name: str) -> frozenset[int]:
        """Indices of the runs with the best value of metric `name`; empty if no value is better than another."""
        better = get_metric(name).better
        values = [value for value in self.metrics[name] if value is not None]
        if not better or len(set(values)) < 2 or name.startswith("base.") or name in self.incomparable:
            return frozenset()
        best = min(values) if better == "min" else max(values)
        return frozenset(index for index, value in enumerate(self.metrics[name]) if value == best)

    def to_json(self) -> dict[str, Any]:
        runs = [
            {"label": label, "run": str(run.folder), "status": run.status, "step": run.step, "metrics": {**run.metrics}}
            for label, run in zip(self.labels, self.runs, strict=True)
        ]
        best = {name: [self.labels[index] for index in sorted(self.best(name))] for name in self.metrics}
        best = {name: labels for name, labels in best.items() if labels}
        return {"runs": runs, "differences": self.differences, "best": best, "incomparable": self.incomparable}

    def rows(self) -> list[tuple[str, ...]]:
        """The metrics as text, the best marked with `*`."""
        return [
            (name, *(_format_cell(name, value) + mark for value, mark in self.mark_best(name))) for name in self.metrics
        ]

    def difference_rows(self) -> list[tuple[str, ...]]:
        """The differences as text."""
        return [(key, *map(_format_setting, values)) for key, values in self.differences.items()]

    def mark_best(self, name: str) -> list[tuple[float | None, str]]:
        """Metric `name` in each run, with a mark where it is best."""
        best = self.best(name)
        return [(value, " *" if index in best else "") for index, value in enumerate(self.metrics[name])]

    def common_completions(self) -> list[tuple[CompletionRecord, list[CompletionRecord]]]:
        """Prompts that all runs were evaluated on, each with the completions of the tuned models."""
        by_run = [{row.example_key: row for row in run.completions.get("tuned", ())} for run in self.runs]
        common = [key for key in by_run[0] if all(key in rows for rows in by_run)]
        return [(by_run[0][key], [rows[key] for rows in by_run]) for key in common]


def write_comparison(comparison: RunComparison, path: Path) -> None:
    """Writes the page that shows `comparison`: one self-contained HTML file."""
    labels = comparison.labels
    title = " | ".join(labels)
    marked = []
    for name in comparison.metrics:
        cells = (number_cell(_format_cell(name, x), "good" if mark else "") for x, mark in comparison.mark_best(name))
        marked.append((Cell(name, title=get_metric(name).help), *cells))
    differing = comparison.difference_rows()
    statuses = "; ".join(f"{label}: {run.status}" for label, run in zip(labels, comparison.runs, strict=True))
    body = [
        render_heading(title, 1),
        render_paragraph(statuses, "quiet"),
        render_heading("Config differences"),
        render_table(differing, ("", *labels)) if differing else render_paragraph("None: the jobs are the same."),
        render_heading("Metrics"),
        render_paragraph(f"The best value of each metric is green. {comparison.describe_incomparable()}", "quiet"),
        render_table(marked, ("", *map(number_cell, labels))),
        *_changes_section(comparison),
        render_heading("Loss curves"),
        *_curves_section(comparison),
        *_completions_section(comparison),
    ]
    write_atomic(path, render_page(title, body))


def _compare_validation_rows(before: RunRecord, after: RunRecord) -> RowChanges | str:
    """The changes from `before` to `after`, or the reason why there is no comparison."""
    tables = []
    for run in (before, after):
        try:
            table = load_errors(run.folder, "tuned", run.error_sheets, run.completions)
        except ArtifactError as error:
            return f"{error.where} {error.found}"
        if table is None:
            return f"{run.name} has no scores of single rows"
        tables.append(table)

    changes = compare_rows(tables[0], tables[1])
    if changes is None:
        return f"one is scored by {tables[0].metric}, and the other by {tables[1].metric}"
    for key in RunComparison([before, after]).differences:
        if key.startswith(ROW_SCORE_SETTINGS.get(changes.metric, ())):
            return f"their {changes.metric} depends on {key}, which differs"
    return changes


def _changes_section(comparison: RunComparison) -> Iterator[str]:
    first, *others = comparison.labels
    if others:
        yield render_heading("Fixed and broken rows")
    for label, changes, text in zip(others, comparison.row_changes, comparison.describe_row_changes(), strict=True):
        yield render_paragraph(text)
        if isinstance(changes, RowChanges):
            yield from render_changes(changes, first, label)


def _curves_section(comparison: RunComparison) -> Iterator[str]:
    curves = [Curve(label, run.events) for label, run in zip(comparison.labels, comparison.runs, strict=True)]
    captions = {"train.loss": "training loss, smoothed", "eval.loss": "validation loss"}
    for run in comparison.runs:
        if metric := run.plan.fields.get("train.metric_for_best_model"):
            captions[metric] = f"validation {metric.removeprefix('eval.')}"

    for name, caption in captions.items():
        present = [curve for curve in curves if extract_series(curve.events, name)[0]]
        if not present:
            continue
        for by, unit in (("step", "step"), ("tokens", "token")):
            png = plot_comparison(present, name, by=by, title=f"{caption}, by {unit}")
            yield render_image(png, f"{caption} by {unit}")


def _completions_section(comparison: RunComparison) -> Iterator[str]:
    common = comparison.common_completions()
    if not common:
        return
    yield render_heading("Completions")
    run = comparison.runs[0].folder
    for prompt, completions in common[:MAX_SHOWN_PROMPTS]:
        yield render_completions(prompt, zip(comparison.labels, completions, strict=True), run=run)


def _get_score_digests(run: RunRecord) -> dict[str, str]:
    return run.result.details.get("origin", {}).get("score_digests", {}) if run.result else {}


def _format_cell(name: str, value: float | None) -> str:
    return "-" if value is None else format_with_unit(name, value)


def _format_setting(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _settings(run: RunRecord) -> dict[str, Any]:
    """The job by dotted key, and the model and data digests, which reveal the same job on changed data."""
    values = parse_stored_job(run.job, str(run.folder)).values
    tree = {key: value for key, value in values.items() if key not in NOT_COMPARED}
    digests = {"model digest": run.plan.model.digest[:12], "data digest": run.plan.data.digest[:12]}
    return _flatten(tree) | digests


def _flatten(tree: object, prefix: str = "") -> dict[str, Any]:
    """Leaves of nested mappings and lists by dotted key, as overrides name them."""
    if isinstance(tree, dict | list) and tree:
        items = tree.items() if isinstance(tree, dict) else enumerate(tree)
        return {name: leaf for key, value in items for name, leaf in _flatten(value, f"{prefix}{key}.").items()}
    return {prefix[:-1]: tree}
