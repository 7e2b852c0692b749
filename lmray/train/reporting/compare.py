"""Comparison of training runs: the verdict, scores, config differences, loss curves and completions."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from lmray.errors import ArtifactError
from lmray.evaluate.completions import CompletionRecord
from lmray.evaluate.confidence import MetricDelta, estimate_difference, resample_totals
from lmray.evaluate.error_page import load_errors, render_changes
from lmray.evaluate.headline import choose_headline_metric
from lmray.evaluate.metric_table import format_name
from lmray.evaluate.page import render_completions
from lmray.evaluate.row_changes import RowChanges, compare_rows
from lmray.job.stored import parse_stored_job
from lmray.store.artifacts.evaluations import is_score
from lmray.store.artifacts.overview import list_validation_scores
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
MIN_CHANGED_ROWS = 6
"""If fewer rows change, chance alone moves all of them the same way more than 5 % of the time."""
MAX_LIST_CHARS = 40
"""A setting that is a longer list is shown by what it adds to the first run's list, and what it lacks."""
BEST_LEGEND = "the best score on the same rows; its lead may be chance"


@dataclass(frozen=True)
class RunComparison:
    """Two or more runs, in the order they were named."""

    runs: Sequence[RunRecord]

    @cached_property
    def labels(self) -> list[str]:
        """What people call each run: its name, else its folder's name, such as `faq.1`, else the folder's path."""
        for names in ([run.name for run in self.runs], [run.folder.name for run in self.runs]):
            if len(set(names)) == len(names):
                return names
        return self._list_json_labels()

    def _list_json_labels(self) -> list[str]:
        """Each run's name, or its folder if the name is not unique."""
        counts = Counter(run.name for run in self.runs)
        return [run.name if counts[run.name] == 1 else str(run.folder) for run in self.runs]

    @cached_property
    def differences(self) -> dict[str, list[Any]]:
        """The dotted config keys and digests that differ between the runs, each with its value in every run."""
        return _select_different([_flatten(_settings(run)) for run in self.runs])

    @cached_property
    def metrics(self) -> dict[str, list[float | None]]:
        """Every metric of any run, with its value in each run or None."""
        names = {name for run in self.runs for name in run.metrics}
        order = [*METRICS, *sorted(names - METRICS.keys())]
        return {name: [run.metrics.get(name) for run in self.runs] for name in order if name in names}

    @cached_property
    def scores(self) -> list[str]:
        """The names of the validation scores, the main score first."""
        return list_validation_scores(self.metrics)

    @cached_property
    def other_metrics(self) -> list[str]:
        """The names of the metrics that say nothing about which model is better, such as times and sizes."""
        return [name for name in self.metrics if name not in self.scores]

    @cached_property
    def incomparable(self) -> list[str]:
        """The scores that the runs did not measure on the same rows, or not in the same way."""
        return [name for name in self.metrics if is_score(name) and not self._is_comparable(name)]

    def _is_comparable(self, name: str) -> bool:
        digests = [run.details.score_digests.get(name) for run in self.runs if name in run.metrics]
        if None not in digests or len(digests) < 2:
            return len(set(digests)) == 1

        # A run may have no digests, as when it is unfinished. Then all that they cover must be equal.
        return not any(key.startswith(SCORE_SETTINGS) for key in self.differences)

    def describe_incomparable(self) -> str:
        """A sentence that names the validation scores that are not comparable; empty if there are none."""
        names = ", ".join(name for name in self.scores if name in self.incomparable)
        if not names:
            return ""
        return (
            f"Not ranked, as their rows or settings differ: {names}. `lmray evaluate` scores models on the same rows."
        )

    @cached_property
    def row_changes(self) -> list[RowChanges | str]:
        """For each run after the first, its rows against those of the first, or why they are not compared."""
        return [_compare_validation_rows(self.runs[0], run) for run in self.runs[1:]]

    def describe_verdicts(self) -> list[str]:
        """For each run after the first, whether its model is better than that of the first run."""
        first, *labels = self.labels
        verdicts = []
        for label, run, changes in zip(labels, self.runs[1:], self.row_changes, strict=True):
            verdicts.append(_judge_pair(RunComparison([self.runs[0], run]), changes, first, label))
        return verdicts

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
        labels = self._list_json_labels()
        runs = [
            {"label": label, "run": str(run.folder), "status": run.status, "step": run.step, "metrics": {**run.metrics}}
            for label, run in zip(labels, self.runs, strict=True)
        ]
        best = {name: [labels[index] for index in sorted(self.best(name))] for name in self.metrics}
        best = {name: winners for name, winners in best.items() if winners}
        return {"runs": runs, "differences": self.differences, "best": best, "incomparable": self.incomparable}

    def rows(self, names: Sequence[str]) -> list[tuple[str, ...]]:
        """The metrics `names` as text, the best scores marked with `*`."""
        rows = []
        for name in names:
            cells = [_format_cell(name, value) + (" *" if is_best else "") for value, is_best in self.mark_best(name)]
            rows.append((name, *cells))
        return rows

    def difference_rows(self) -> list[tuple[str, ...]]:
        """The differences as text. A list of plain values, such as the labels, is one setting."""
        differences = _select_different([_flatten(_settings(run), keeps_lists=True) for run in self.runs])
        return [(key, *_format_settings(values)) for key, values in differences.items()]

    def mark_best(self, name: str) -> list[tuple[float | None, bool]]:
        """Metric `name` in each run, and whether it is the best validation score."""
        best = self.best(name) if name in self.scores else frozenset()
        return [(value, index in best) for index, value in enumerate(self.metrics[name])]

    def common_completions(self) -> list[tuple[CompletionRecord, list[CompletionRecord]]]:
        """Prompts that all runs were evaluated on, each with the completions of the tuned models."""
        by_run = [{row.example_key: row for row in run.completions.get("tuned", ())} for run in self.runs]
        common = [key for key in by_run[0] if all(key in rows for rows in by_run)]
        return [(by_run[0][key], [rows[key] for rows in by_run]) for key in common]


def write_comparison(comparison: RunComparison, path: Path) -> None:
    """Writes the page that shows `comparison`: one self-contained HTML file."""
    labels = comparison.labels
    title = " | ".join(labels)
    differing = comparison.difference_rows()
    statuses = "; ".join(f"{label}: {run.status}" for label, run in zip(labels, comparison.runs, strict=True))
    body = [
        render_heading(title, 1),
        *map(render_paragraph, comparison.describe_verdicts()),
        render_paragraph(statuses, "quiet"),
        *_scores_section(comparison),
        *_changes_section(comparison),
        render_heading("Config differences"),
        render_table(differing, ("", *labels)) if differing else render_paragraph("None: the jobs are the same."),
        render_heading("Loss curves"),
        *_curves_section(comparison),
        *_completions_section(comparison),
        render_heading("Other metrics"),
        _render_metrics(comparison, comparison.other_metrics),
    ]
    write_atomic(path, render_page(title, body))


def _judge_pair(pair: RunComparison, changes: RowChanges | str, first: str, second: str) -> str:
    """The verdict on the two runs of `pair`, whose labels are `first` and `second`."""
    leaks = []
    for label, run in zip((first, second), pair.runs, strict=True):
        if run.result is None:
            return f"{first} and {second} cannot be ranked: {label} has no result ({run.status})."
        if run.plan.data.seen and (num_seen := run.plan.data.seen["seen"]):
            leaks.append(f"{label} was trained on {num_seen:,} of its validation rows")

    if not leaks:
        return _rank_pair(pair, changes, first, second)
    leak = " and ".join(leaks)
    if len(leaks) == 1 or "data digest" in pair.differences:
        return f"{first} and {second} cannot be ranked: {leak}."
    return f"{_rank_pair(pair, changes, first, second)} Both scores are too good: {leak}."


def _rank_pair(pair: RunComparison, changes: RowChanges | str, first: str, second: str) -> str:
    """Ranks two finished runs by the validation rows that both have, or else by a score of the same rows."""
    # A table with only the worst rows is no fair sample.
    if isinstance(changes, RowChanges) and not changes.is_partial and (delta := _estimate_change(changes)):
        name = format_name(changes.metric)
        rows = f"{delta.num_examples:,} shared validation {'row' if delta.num_examples == 1 else 'rows'}"
        evidence = f"{name} {delta.delta:+.3g} on {rows}"
        if delta.low != delta.high:
            evidence += f" (95 % interval: {delta.low:+.3g} to {delta.high:+.3g})"
        if not changes.fixed and not changes.broken:
            return f"{second} has the same {name} as {first} on each of {rows}."
        if len(changes.fixed) + len(changes.broken) < MIN_CHANGED_ROWS or delta.low <= 0.0 <= delta.high:
            return f"{second} is not clearly better or worse than {first}; the change may be chance: {evidence}."
        is_better = (delta.delta > 0) == _is_higher_better(changes)
        return f"{second} is {'better' if is_better else 'worse'} than {first}: {evidence}."

    unranked = f"{first} and {second} cannot be ranked"
    shared = {name: values[0] for name, values in pair.metrics.items() if values[0] is not None and None not in values}
    name = choose_headline_metric(shared)
    if name is None:
        return f"{unranked}: they have no validation score in common."
    if name in pair.incomparable:
        return f"{unranked}: their {name} is of different rows, or was scored differently."
    before, after = (_format_cell(name, value) for value in pair.metrics[name])
    found = f"{name} is {before} in {first} and {after} in {second}, on the same rows"
    return f"{found}. There is no interval, so a difference may be chance."


def _estimate_change(changes: RowChanges) -> MetricDelta | None:
    """The mean change of the compared rows, with the interval that `lmray evaluate` would give it. None without such
    rows."""
    metric = changes.metric
    moved = [new.scores[metric] - old.scores[metric] for old, new in (*changes.fixed, *changes.broken)]
    differences_N = np.array(moved + [0.0] * changes.num_unchanged)
    count = len(differences_N)
    if not count or not np.isfinite(differences_N).all():
        return None
    means_R = resample_totals(differences_N) / count
    return estimate_difference(f"eval.{metric}", float(differences_N.mean()), means_R, count)


def _is_higher_better(changes: RowChanges) -> bool:
    """Read from a changed row, because the metric may be that of a plug-in which is not loaded."""
    old, new = (changes.fixed or changes.broken)[0]
    has_risen = new.scores[changes.metric] > old.scores[changes.metric]
    return has_risen == bool(changes.fixed)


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


def _scores_section(comparison: RunComparison) -> Iterator[str]:
    if not comparison.scores:
        return
    yield render_heading("Scores")
    yield _render_metrics(comparison, comparison.scores)
    if any(map(comparison.best, comparison.scores)):
        yield render_paragraph(f"Green: {BEST_LEGEND}.", "quiet")
    if incomparable := comparison.describe_incomparable():
        yield render_paragraph(incomparable, "quiet")


def _render_metrics(comparison: RunComparison, names: Sequence[str]) -> str:
    rows = []
    for name in names:
        marked = comparison.mark_best(name)
        cells = [number_cell(_format_cell(name, value), "good" if is_best else "") for value, is_best in marked]
        rows.append((Cell(name, title=get_metric(name).help), *cells))
    return render_table(rows, ("", *map(number_cell, comparison.labels)))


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


def _format_cell(name: str, value: float | None) -> str:
    return "-" if value is None else format_with_unit(name, value)


def _format_settings(values: Sequence[Any]) -> list[str]:
    """One setting in each run. Of long lists, only the changes from the first run's list are shown."""
    texts = [_format_setting(value) for value in values]
    if not all(isinstance(value, list) for value in values) or max(map(len, texts)) <= MAX_LIST_CHARS:
        return texts

    first = values[0]
    texts = [f"{len(first):,} values"]
    for value in values[1:]:
        parts = []
        if added := [item for item in value if item not in first]:
            parts.append(f"adds {', '.join(map(_format_setting, added))}")
        if removed := [item for item in first if item not in value]:
            parts.append(f"lacks {', '.join(map(_format_setting, removed))}")
        if not parts and value != first:
            parts.append("in another order" if len(value) == len(first) else f"{len(value):,} values")
        texts.append("; ".join(parts) or "the same")
    return texts


def _format_setting(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _settings(run: RunRecord) -> dict[str, Any]:
    """The job, and the model and data digests, which reveal the same job on changed data."""
    values = parse_stored_job(run.job, str(run.folder)).values
    tree = {key: value for key, value in values.items() if key not in NOT_COMPARED}
    digests = {"model digest": run.plan.model.digest[:12], "data digest": run.plan.data.digest[:12]}
    return tree | digests


def _select_different(settings: Sequence[dict[str, Any]]) -> dict[str, list[Any]]:
    """The keys whose values differ between the runs' `settings`, each with its value in every run."""
    keys = dict.fromkeys(key for one in settings for key in one)
    values = {key: [one.get(key) for one in settings] for key in keys}
    return {key: row for key, row in values.items() if any(value != row[0] for value in row)}


def _flatten(tree: object, prefix: str = "", *, keeps_lists: bool = False) -> dict[str, Any]:
    """Leaves of nested mappings and lists by dotted key, as overrides name them. With `keeps_lists`, a list of plain
    values is one leaf."""
    is_plain_list = isinstance(tree, list) and not any(isinstance(item, dict | list) for item in tree)
    if not isinstance(tree, dict | list) or not tree or (keeps_lists and is_plain_list):
        return {prefix[:-1]: tree}

    leaves = {}
    for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
        leaves |= _flatten(value, f"{prefix}{key}.", keeps_lists=keeps_lists)
    return leaves
