"""`sweep.png`: the objective against each hyperparameter. Trials stopped early are hollow; the best has a ring."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from lmray.config.search import Space
from lmray.job import SweepJob
from lmray.metrics.plots import set_fonts
from lmray.sweep.formatting import format_value
from lmray.sweep.record import Trial

BLUE, RED = "#1f4e8c", "#b03a2e"
MAX_COLUMNS = 3


def plot_sweep(path: Path, sweep: SweepJob, trials: Sequence[Trial]) -> None:
    """Plots `trials`, which must be ranked. Those without the first objective are omitted."""
    set_fonts()
    metric, mode = next(iter(sweep.objectives.items()))
    scored = [trial for trial in trials if metric in trial.metrics]
    columns = min(MAX_COLUMNS, len(sweep.space))
    lines = math.ceil(len(sweep.space) / columns)
    figure = Figure(figsize=(4.2 * columns, 3.4 * lines + 0.7), layout="constrained")
    axes = figure.subplots(lines, columns, squeeze=False, sharey=True).ravel()
    for axis, (key, space) in zip(axes, sweep.space.items(), strict=False):
        _plot_key(axis, key, space, [trial for trial in scored if key in trial.values], metric)
    for axis in axes[len(sweep.space) :]:
        axis.set_visible(False)
    for axis in axes[::columns]:
        axis.set_ylabel(f"{metric} ({'lower' if mode == 'min' else 'higher'} is better)")
    figure.suptitle(f"{sweep.name}: {len(trials)} trials", fontsize=12)
    handles, labels = axes[0].get_legend_handles_labels()
    if handles:
        figure.legend(handles, labels, loc="outside lower center", ncols=3, frameon=False, fontsize=9)
    figure.savefig(path, dpi=120)


def _plot_key(axis: Axes, key: str, space: Space, trials: Sequence[Trial], metric: str) -> None:
    tried = [trial.values[key] for trial in trials]  # the search space may have changed since
    is_range = space.choice is None and all(isinstance(value, int | float) for value in tried)
    choices = [] if is_range else [*dict.fromkeys(format_value(value) for value in (*(space.choice or ()), *tried))]
    axis.set_xlabel(key)
    axis.grid(alpha=0.25)
    axis.spines[["top", "right"]].set_visible(False)
    if choices:
        axis.set_xticks(range(len(choices)), choices)
        axis.set_xlim(-0.5, len(choices) - 0.5)
    elif space.loguniform or space.loginteger:
        axis.set_xscale("log")
    for state, face, label in (("finished", BLUE, "finished"), ("stopped", "none", "stopped early")):
        points = [(_get_x(trial, key, choices), trial.metrics[metric]) for trial in trials if trial.state == state]
        if points:
            x, y = zip(*points, strict=True)
            axis.scatter(x, y, s=42, facecolors=face, edgecolors=BLUE, linewidths=1.2, label=label, zorder=3)
    if trials and trials[0].state == "finished":
        x, y = _get_x(trials[0], key, choices), trials[0].metrics[metric]
        axis.scatter(x, y, s=170, facecolors="none", edgecolors=RED, linewidths=1.8, label="best", zorder=4)


def _get_x(trial: Trial, key: str, choices: Sequence[str]) -> float:
    value = trial.values[key]
    return choices.index(format_value(value)) if choices else float(value)
