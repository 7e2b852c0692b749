"""Pruning plots: retained units per layer during the search, and the distance to the budget.

R and G are those of arXiv 2412.14426: the log ratio of retained to target size, and the LoRA norms of pruned units.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from lmray.store.metrics.plots import extract_series, render_png, set_fonts

PANELS = {"groups": "key-value groups retained", "channels": "MLP channels retained"}
COLORS = ("#1f4e8c", "#c8502d")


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


def _cell_edges(steps: Sequence[int]) -> list[float]:
    """Cell edges: each cell spans from its step to the next, and the last is as wide as its predecessor."""
    last = steps[-1] - steps[-2] if len(steps) > 1 else 1
    return [*steps, steps[-1] + last]
