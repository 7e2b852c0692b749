"""Pruning plots: retained units per layer during the search, distance to the budget, quality against size and latency.

R and G are those of arXiv 2412.14426: the log ratio of retained to target size, and the LoRA norms of pruned units.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from lmray.metrics.plots import extract_series, render_png, set_fonts

PANELS = {"groups": "key-value groups retained", "channels": "MLP channels retained"}
COLORS = ("#1f4e8c", "#c8502d", "#3c8d5a", "#8a5fb0", "#b58a1b", "#4a4a4a", "#5aa7c7", "#c75a8a")
MAX_COLUMNS = 3
AXES = {
    "remaining": "fraction of prunable weights retained",
    "prefill_1_tokens_per_s": "prefill at batch size 1, ms/token",
    "decode_1_tokens_per_s": "decode at batch size 1, ms/token",
    "prefill_8_tokens_per_s": "prefill at batch size 8, ms/token",
    "decode_8_tokens_per_s": "decode at batch size 8, ms/token",
}
"""Axes that quality is plotted against, with their labels; throughputs are shown as time per token."""


def find_freeze_step(masks: Sequence[Mapping[str, Any]]) -> int | None:
    """The first step of the mask log at which the masks are frozen; None during the search."""
    return next((entry["step"] for entry in masks if entry["phase"] == "frozen"), None)


def plot_retained(masks: Sequence[Mapping[str, Any]], *, title: str) -> bytes:
    """A PNG heat map of retained units by layer and step from the mask log, one panel per unit type."""
    set_fonts()
    figure = Figure(figsize=(9.2, 3.8), layout="constrained")
    figure.suptitle(title)
    frozen = find_freeze_step(masks)
    steps = [entry["step"] for entry in masks]
    for axis, (kind, label) in zip(figure.subplots(1, len(PANELS)), PANELS.items(), strict=True):
        by_layer = list(zip(*(entry[kind] for entry in masks), strict=True))
        mesh = axis.pcolormesh(_cell_edges(steps), range(len(by_layer) + 1), by_layer, cmap="viridis", vmin=0)
        axis.set(title=label, xlabel="optimizer step")
        labeled = range(0, len(by_layer), max(1, math.ceil(len(by_layer) / 10)))  # at most about ten
        axis.set_yticks([layer + 0.5 for layer in labeled], [str(layer) for layer in labeled])
        axis.xaxis.set_major_locator(MaxNLocator(integer=True, nbins=6))
        if frozen is not None:
            axis.axvline(frozen, color="white", linestyle="--", linewidth=1.5)
        bar = figure.colorbar(mesh, ax=axis)
        bar.locator = MaxNLocator(integer=True)
        bar.update_ticks()
        if axis.get_subplotspec().is_first_col():
            axis.set_ylabel("layer")
    return render_png(figure)


def plot_search(events: Sequence[Mapping[str, Any]], frozen: int | None) -> bytes | None:
    """A PNG of the retained fraction, R and G by step, marking where masks froze; None without pruning events."""
    curves = {
        "fraction retained": extract_series(events, "prune.remaining"),
        "R, distance to the budget": extract_series(events, "prune.budget_loss"),
        "G, norms of pruned units": extract_series(events, "prune.removed_norm"),
    }
    if not any(steps for steps, _ in curves.values()):
        return None
    set_fonts()
    figure = Figure(figsize=(9.2, 2.6), layout="constrained")
    for axis, (label, (steps, values)) in zip(figure.subplots(1, len(curves)), curves.items(), strict=True):
        axis.plot(steps, values, color=COLORS[0], linewidth=1.6)
        if frozen is not None:
            axis.axvline(frozen, color=COLORS[1], linestyle="--", linewidth=1.2, label=f"frozen from step {frozen}")
        axis.set_title(label, fontsize=10, loc="left")
        axis.set(ylim=(0, None), xlabel="optimizer step")
        axis.grid(alpha=0.25)
        axis.spines[["top", "right"]].set_visible(False)
        axis.xaxis.set_major_locator(MaxNLocator(integer=True, nbins=5))
    if frozen is not None:
        figure.axes[0].legend(frameon=False, fontsize=8)
    return render_png(figure)


def plot_pareto(rows: Sequence[Mapping[str, Any]], *, title: str) -> bytes:
    """A PNG of validation loss against size, and against latency where it was measured. A row has `method`,
    `remaining`, `loss`, and optionally other keys of AXES. The Pareto front is filled and joined by a line."""
    set_fonts()
    shown = [name for name in AXES if any(name in row for row in rows)]
    across = min(MAX_COLUMNS, len(shown))
    down = math.ceil(len(shown) / MAX_COLUMNS)
    figure = Figure(figsize=(1.2 + 4.2 * across, 0.6 + 3.6 * down), layout="constrained")
    figure.suptitle(title)
    methods = list(dict.fromkeys(row["method"] for row in rows))
    axes = figure.subplots(down, across, squeeze=False).flatten()
    for unused in axes[len(shown) :]:
        unused.remove()
    for axis, name in zip(axes, shown, strict=False):
        points = [(_x_value(row, name), row["loss"], row["method"]) for row in rows if name in row]
        best = pareto_front([(x, y) for x, y, _ in points])
        axis.plot(*zip(*best, strict=True), color="#9aa4b0", linestyle="--", linewidth=1.2, zorder=1)
        for number, method in enumerate(methods):
            color = COLORS[number % len(COLORS)]
            for x, y in ((x, y) for x, y, point_method in points if point_method == method):
                filled = color if (x, y) in best else "white"
                axis.plot(x, y, "o", color=color, markerfacecolor=filled, markersize=7)
            axis.plot([], [], "o", color=color, label=method)
        axis.set_xlabel(AXES[name])
        axis.grid(alpha=0.25)
        axis.spines[["top", "right"]].set_visible(False)
        if axis.get_subplotspec().is_first_col():
            axis.set_ylabel("validation loss, nats/token")
    handles, labels = figure.axes[0].get_legend_handles_labels()
    columns = min(len(methods), MAX_COLUMNS * across)
    figure.legend(handles, labels, loc="outside lower center", ncols=columns, frameon=False)
    return render_png(figure)


def pareto_front(points: Sequence[tuple[float, float]]) -> list[tuple[float, float]]:
    """The Pareto front of `points`, minimizing both coordinates, from left to right."""
    best: list[tuple[float, float]] = []
    for x, y in sorted(set(points)):
        if not best or y < best[-1][1]:
            best.append((x, y))
    return best


def _x_value(row: Mapping[str, Any], name: str) -> float:
    return 1000.0 / row[name] if name.endswith("_per_s") else row[name]


def _cell_edges(steps: Sequence[int]) -> list[float]:
    """Cell edges: each cell spans from its step to the next, and the last is as wide as its predecessor."""
    last = steps[-1] - steps[-2] if len(steps) > 1 else 1
    return [*steps, steps[-1] + last]
