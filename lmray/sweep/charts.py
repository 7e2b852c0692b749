"""The charts of a sweep, by matplotlib. In a page, each mark has its trial's id, to highlight a trial in all charts."""

from __future__ import annotations

import math
import re
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from html import escape, unescape
from typing import Any

from matplotlib.axes import Axes
from matplotlib.colors import to_rgba
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, LogLocator, MaxNLocator

from lmray.config.search import Space
from lmray.store.metrics.plots import render_svg, set_fonts
from lmray.sweep.formatting import format_value

COLORS = {"finished": "#1f4e8c", "stopped": "#9aa5b1", "failed": "#b03a2e", "oom": "#c98a1b", "unfinished": "#c9d0d8"}
"""The color of each trial state."""
BEST_COLOR = "#c8502d"
WIDTH = 10
"""In inches."""
MAX_COLUMNS = 3


@dataclass(frozen=True)
class TrialMark:
    """The appearance of a trial in a chart."""

    trial: str
    state: str
    label: str
    """The trial's entry in a legend."""
    tooltip: str
    marker: str = "o"
    is_on_front: bool = False
    """Whether the trial is on the Pareto front."""
    is_best: bool = False

    def draw(self, axes: Axes, x: Any, y: Any, **style: Any) -> None:
        """Draws a point or a line of this trial, as `Axes.plot` does."""
        own = {
            "color": BEST_COLOR if self.is_on_front else COLORS[self.state],
            "marker": "*" if self.is_best else self.marker,
            "markersize": 15 if self.is_best else 7,
            "zorder": 2 + self.is_on_front + self.is_best,
            "linestyle": "none",
            "label": self.label,
        }
        axes.plot(x, y, gid=f"trial:{self.trial}", **(own | style))


def plot_hyperparameters(
    spaces: Mapping[str, Space], points: Sequence[tuple[TrialMark, Mapping[str, Any], float | None]], *, label: str
) -> Figure:
    """Plots a score against each hyperparameter. A trial without a score is a cross on the lower edge.

    Args:
        points: The mark, the values and the score of each trial.
    """
    num_columns = min(MAX_COLUMNS, len(spaces))
    num_rows = math.ceil(len(spaces) / num_columns)
    figure = _make_figure(3.2 * num_rows + 0.6)
    for index, (key, space) in enumerate(spaces.items()):
        axes = _add_axes(figure, key, label, (num_rows, num_columns, index + 1))
        axes.sharey(figure.axes[0])
        axes.margins(y=0.1)
        if index % num_columns:
            axes.set_ylabel("")
            axes.tick_params(labelleft=False)

        tried = [(mark, values[key], score) for mark, values, score in points if key in values]
        places = _place_values(axes, space, [value for _, value, _ in tried])
        for (mark, _, score), place in zip(tried, places, strict=True):
            if score is not None and math.isfinite(score):
                mark.draw(axes, place, score)
            else:
                mark.draw(axes, place, 0, marker="x", transform=axes.get_xaxis_transform(), clip_on=False)
    return _finish(figure)


def _place_values(axes: Axes, space: Space, tried: Sequence[Any]) -> Sequence[float]:
    """Makes `space` the x axis, and returns the places of the `tried` values, which a changed space may lack."""
    if space.choice is not None or not all(isinstance(value, int | float) for value in tried):
        choices = [*dict.fromkeys(format_value(value) for value in (*(space.choice or ()), *tried))]
        axes.set_xticks(range(len(choices)), [textwrap.fill(choice, 30, max_lines=3) for choice in choices])
        axes.set_xlim(-0.5, len(choices) - 0.5)
        if max(map(len, choices)) * len(choices) > 30:
            axes.tick_params("x", labelrotation=40, labelrotation_mode="xtick", labelsize=8)
        return [choices.index(format_value(value)) for value in tried]

    axes.update_datalim([(bound, 0) for bound in space.bounds or ()], updatey=False)
    if (space.loguniform or space.loginteger) and all(value > 0 for value in tried):
        axes.set_xscale("log")
        axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5), numticks=99))
        axes.xaxis.set_major_formatter("{x:g}")  # the default formatter writes TeX
        axes.minorticks_off()
        axes.tick_params("x", labelrotation=40, labelrotation_mode="xtick", labelsize=8)
    elif space.integer:
        axes.xaxis.set_major_locator(MaxNLocator("auto", integer=True))
    return tried


def plot_scatter(
    points: Sequence[tuple[TrialMark, float | None, float | None]],
    *,
    x: str,
    y: str,
    bars: Mapping[str, tuple[float, float]],
    has_front: bool = False,
) -> Figure:
    """Plots one point per trial.

    Args:
        points: The mark, the x value and the y value of each trial.
        bars: The intervals of the y values, by trial id.
        has_front: Whether to connect the Pareto front with a step line.
    """
    figure = _make_figure(4.2)
    axes = _add_axes(figure, x, y)
    shown = [(mark, across, up) for mark, across, up in points if across is not None and up is not None]
    front = sorted((across, up) for mark, across, up in shown if mark.is_on_front)
    if has_front and len(front) > 1:
        axes.step(*zip(*front, strict=True), "--", where="post", color=BEST_COLOR, alpha=0.45, linewidth=1)
    for mark, across, up in shown:
        mark.draw(axes, across, up)
        if mark.trial in bars:
            mark.draw(axes, [across, across], bars[mark.trial], linestyle="-", linewidth=1, marker="", label="")
    if all(isinstance(across, int) for _, across, _ in shown):
        axes.xaxis.set_major_locator(MaxNLocator(integer=True, min_n_ticks=1))
    return _finish(figure)


def plot_heat_map(
    cells: Mapping[tuple[float, float], tuple[TrialMark, float | None]], *, x: str, y: str, is_lower_better: bool
) -> Figure:
    """Plots a cell with a trial's score for each (x, y); darker is better. A trial without a score shows its state."""
    columns = sorted({across for across, _ in cells})
    rows = sorted({up for _, up in cells})
    figure = _make_figure(0.9 + 0.45 * len(rows))
    axes = _add_axes(figure, x, y)
    axes.set_xticks(range(len(columns)), [format_value(column) for column in columns])
    axes.set_yticks(range(len(rows)), [format_value(row) for row in rows])
    axes.grid(False)

    scores = sorted({score for _, score in cells.values() if score is not None}, reverse=is_lower_better)
    for (across, up), (mark, score) in cells.items():
        column = columns.index(across)
        row = rows.index(up)
        shade = 0.25 if score is None else 0.08 + 0.5 * (scores.index(score) + 1) / len(scores)
        color = to_rgba(COLORS[mark.state], shade)
        edge = BEST_COLOR if mark.is_best else "none"
        gid = f"trial:{mark.trial}"
        axes.bar(column, 0.9, 0.96, row - 0.45, color=color, edgecolor=edge, linewidth=2, clip_on=False, gid=gid)
        axes.text(column, row, mark.state if score is None else format_value(score), ha="center", va="center", gid=gid)
    axes.set(xlim=(-0.5, len(columns) - 0.5), ylim=(-0.5, len(rows) - 0.5))
    return figure


def plot_curves(lines: Sequence[tuple[TrialMark, Mapping[int, float]]], *, label: str) -> Figure:
    """Plots one loss curve per trial, over optimizer steps."""
    figure = _make_figure(4.2)
    axes = _add_axes(figure, "optimizer step", label)
    axes.xaxis.set_major_locator(MaxNLocator(integer=True, min_n_ticks=1))
    for mark, line in lines:
        if steps := sorted(step for step, value in line.items() if math.isfinite(value)):
            values = [line[step] for step in steps]
            mark.draw(axes, steps, values, linestyle="-", linewidth=2.5 if mark.is_best else 1.4, markevery=[-1])
    return _finish(figure)


def plot_shares(shares: Mapping[str, float]) -> Figure:
    """Plots `shares` as bars, the largest on top."""
    names = sorted(shares, key=lambda name: shares[name])
    figure = _make_figure(0.2 + 0.32 * len(names))
    axes = figure.subplots()
    bars = axes.barh(names, [shares[name] for name in names], color=COLORS["finished"])
    axes.bar_label(bars, fmt="{:.0%}", padding=4)
    axes.set(xlim=(0, 1.07), xticks=[], frame_on=False)
    return figure


def render_chart(figure: Figure, description: str, marks: Sequence[TrialMark] = ()) -> str:
    """`figure` as a part of a page. Each of `marks` gets a tooltip, and its trial's id as `data-name`."""
    tooltips = {mark.trial: mark.tooltip for mark in marks}

    def open_mark(match: re.Match[str]) -> str:
        return f'<g class="trial" data-name="{match[1]}"><title>{escape(tooltips[unescape(match[1])])}</title>'

    svg = re.sub(r'<g id="trial:([^"]*)"[^>]*>', open_mark, render_svg(figure))
    return f'<div class="scroll" role="img" aria-label="{escape(description)}">{svg}</div>'


def _make_figure(height: float) -> Figure:
    set_fonts()
    return Figure(figsize=(WIDTH, height), layout="constrained")


def _add_axes(figure: Figure, x: str, y: str, place: tuple[int, int, int] = (1, 1, 1)) -> Axes:
    axes = figure.add_subplot(*place, xlabel=x, ylabel=y)
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    axes.ticklabel_format(useOffset=False)
    return axes


def _finish(figure: Figure) -> Figure:
    """Shortens large numbers on the axes, and adds a legend with each label once."""
    entries = {}
    for axes in figure.axes:
        handles, labels = axes.get_legend_handles_labels()
        for handle, label in zip(handles, labels, strict=True):
            entries.setdefault(label, handle)
        for axis in (axes.xaxis, axes.yaxis):
            if axis.get_view_interval()[1] >= 1e4:
                axis.set_major_formatter(EngFormatter(sep=""))
    if entries:
        figure.legend(entries.values(), entries, loc="outside lower center", ncols=5, frameon=False)
    return figure
