"""Plots of a run, by headless matplotlib. `matplotlib-fontja` covers Japanese; other scripts need a system font."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from io import BytesIO
from itertools import pairwise
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib import font_manager
from matplotlib.colors import to_rgba
from matplotlib.figure import Figure
from matplotlib.text import Text
from matplotlib.ticker import MaxNLocator, PercentFormatter

FONTS = ("DejaVu Sans", "IPAexGothic", "Noto Sans CJK JP", "Noto Sans", "Arial Unicode MS", "Hiragino Sans")
"""Font fallback order."""
MAX_LABEL_CHARS = 36


@cache
def set_fonts() -> None:
    """Configures matplotlib with those of FONTS that are available."""
    font_manager.fontManager.addfont(str(files("matplotlib_fontja") / "fonts" / "ipaexg.ttf"))
    available = {font.name for font in font_manager.fontManager.ttflist}
    matplotlib.rcParams["font.family"] = [name for name in FONTS if name in available]


@dataclass(frozen=True)
class Curve:
    """One run's line in a plot."""

    label: str
    events: Sequence[Mapping[str, Any]]


SECONDARY_METRICS = {
    "train.reward": "training reward",
    "eval.reward": "validation reward",
    "eval.greedy_reward": "greedy validation reward",
    "train.entropy": "entropy, nats/token",
    "train.clip_fraction": "clip fraction",
    "train.learning_rate": "learning rate",
    "train.grad_norm": "gradient norm",
    "train.tokens_per_s": "tokens/s",
    "train.peak_memory_bytes": "peak memory, MiB",
    "train.peak_gpu_memory_bytes": "peak GPU memory, MiB",
}
"""Metrics that a report plots beside the loss, with their axis labels."""


def plot_losses(events: Sequence[Mapping[str, Any]], path: Path, *, title: str, base_loss: float | None = None) -> None:
    """Saves the loss curves: raw and smoothed training loss, and validation loss, by step."""
    figure, axis = _make_figure((6.6, 3.8))
    steps, losses = extract_series(events, "train.loss")
    axis.plot(steps, losses, color="#9bb8d9", linewidth=1, label="train, each step")
    axis.plot(steps, smooth(losses), color="#1f4e8c", linewidth=2, label="train, smoothed")
    validation = extract_series(events, "eval.loss")
    if validation[0]:
        axis.plot(*validation, "o-", color="#c8502d", label="validation")
    if base_loss is not None:
        axis.axhline(base_loss, color="#7a7a7a", linestyle=":", label="validation, base model")
    axis.set(ylabel="loss", xlabel="optimizer step", title=title)
    if steps:
        axis.legend(frameon=False)
    path.write_bytes(render_png(figure))


def plot_metric(
    events: Sequence[Mapping[str, Any]], name: str, *, title: str = "", best_step: float | None = None
) -> bytes | None:
    """A small PNG of a metric by step; None if no event has it. One of SECONDARY_METRICS needs no `title`."""
    steps, values = extract_series(events, name)
    if not steps:
        return None
    figure, axis = _make_figure((4.6, 2.3))
    scale = 2**20 if name.endswith("_bytes") else 1
    if name.startswith("eval."):  # as in the plot of the losses; a single validation would draw no line
        axis.plot(steps, values, "o-", color="#c8502d", linewidth=1.5, markersize=4)
    else:
        axis.plot(steps, [value / scale for value in values], color="#1f4e8c", linewidth=1.5)
    if best_step is not None:
        axis.axvline(best_step, color="#7a7a7a", linestyle=":", label="best step")
        axis.legend(frameon=False)
    if name in ("train.tokens_per_s", "train.peak_memory_bytes", "train.peak_gpu_memory_bytes"):
        axis.set_ylim(0, 1.1 * max(values) / scale or 1)
    axis.set_title(title or SECONDARY_METRICS[name], fontsize=10, loc="left")
    return render_png(figure)


def plot_lengths(edges: Sequence[int], counts: Sequence[int]) -> bytes:
    """A histogram PNG: `counts[i]` examples have a length from `edges[i]` up to `edges[i + 1]` tokens."""
    figure, axis = _make_figure((4.6, 2.3))
    widths = [right - left for left, right in pairwise(edges)]
    axis.bar(edges[:-1], counts, width=widths, align="edge", color="#1f4e8c", edgecolor="white", linewidth=0.5)
    axis.set_title("examples by length in tokens", fontsize=10, loc="left")
    return render_png(figure)


def plot_comparison(curves: Sequence[Curve], name: str, *, by: str, title: str) -> bytes:
    """A PNG that overlays metric `name` of several runs, by `step` or by `tokens` trained on."""
    figure, axis = _make_figure((6.6, 3.4))
    for index, curve in enumerate(curves):
        steps, values = extract_series(curve.events, name)
        if name == "train.loss":
            values = smooth(values)
        xs = cumulative_tokens(curve.events, steps) if by == "tokens" else steps
        style = "o-" if name.startswith("eval.") else "-"
        axis.plot(xs, values, style, color=f"C{index}", linewidth=1.8, markersize=4, label=curve.label)
    xlabel = "tokens trained on" if by == "tokens" else "optimizer step"
    axis.set(title=title, xlabel=xlabel, ylabel=name.partition(".")[2])
    axis.legend(frameon=False)
    return render_png(figure)


def plot_learning_curve(curve: Mapping[str, Any], *, title: str) -> bytes:
    """A PNG of a `curve.json`: the metric by the number of examples, its intervals, single seeds and the forecast."""
    figure, axis = _make_figure((6.6, 3.8))
    points = curve["points"]
    forecast = curve["forecast"]
    blue = "#1f4e8c"
    red = "#c8502d"
    sizes, values, lows, highs = ([point[key] for point in points] for key in ("examples", "value", "low", "high"))
    axis.plot(sizes, values, "o-", color=blue, linewidth=2, label="measured")
    axis.fill_between(sizes, lows, highs, color=blue, alpha=0.15, linewidth=0, label="95 % interval")
    if curve["seeds"] > 1:
        runs = [(point["examples"], value) for point in points for value in point["trials"].values()]
        axis.plot(*zip(*runs, strict=True), "x", color=blue, alpha=0.6, markersize=4, label="single seeds")
    if forecast is not None:
        sizes = [*sizes, forecast["examples"]]
        change = forecast["change"]
        errors = [[change["value"] - change["low"]], [change["high"] - change["value"]]]
        expected = values[-1] + change["value"]
        label = "forecast, with the interval of the change"
        axis.plot(sizes[-2:], [values[-1], expected], ":", color=red)
        axis.errorbar(sizes[-1:], [expected], errors, fmt="o", color=red, markerfacecolor="w", capsize=4, label=label)
    axis.set_xscale("log", base=2)
    axis.set_xticks(sizes, [f"{size:,}" for size in sizes])
    axis.minorticks_off()
    better = "lower" if curve["mode"] == "min" else "higher"
    axis.set(xlabel="training examples", ylabel=f"{curve['metric']} ({better} is better)")
    axis.set_title(f"{title}: {curve['verdict']}")
    figure.legend(loc="outside lower center", ncols=2, frameon=False, fontsize=9)
    return render_png(figure)


def plot_coverage(curves: Mapping[str, Sequence[tuple[float, float]]]) -> bytes:
    """A PNG of each model's accuracy against the share of inputs that it answers, the surest first."""
    figure, axis = _make_figure((6.6, 3.4))
    for label, points in curves.items():
        shares, accuracies = zip(*points, strict=True)
        color = "#7a7a7a" if label == "base" else None
        axis.plot(shares, accuracies, "o-", markevery=[-1], markersize=4, linewidth=1.8, color=color, label=label)
    axis.set(xlim=(0, 1.02), ylim=(0, 1.02), xlabel="inputs answered, the surest first", ylabel="right among them")
    axis.set_xticks([step / 5 for step in range(6)])
    axis.xaxis.set_major_formatter(PercentFormatter(1))
    axis.yaxis.set_major_formatter(PercentFormatter(1))
    axis.legend(frameon=False)
    return render_png(figure)


def plot_confusion_matrix(counts: Mapping[tuple[str, str], int]) -> bytes:
    """A PNG of `counts` by expected and predicted label. It grows with the labels, so that each stays legible."""
    labels = sorted({label for pair in counts for label in pair}, key=str.casefold)
    indices = {label: index for index, label in enumerate(labels)}
    totals = Counter[str]()
    for (expected, _), count in counts.items():
        totals[expected] += count

    is_large = len(labels) > 20
    height = 2.5 + 0.115 * len(labels) if is_large else 2.2 + 0.25 * len(labels)
    font_size = 7 if is_large else 9
    figure, axis = _make_figure((max(height, 6.6), height))

    # Right answers are blue and wrong ones red, the darker the larger their share of the row.
    colors = [[(1.0, 1.0, 1.0, 0.0)] * len(labels) for _ in labels]
    for (expected, predicted), count in counts.items():
        share = count / totals[expected]
        color = "#1f4e8c" if expected == predicted else "#c8502d"
        colors[indices[expected]][indices[predicted]] = to_rgba(color, 0.2 + 0.8 * share)
        ink = "white" if share > 0.55 else "black"
        position = (indices[predicted], indices[expected])
        axis.text(*position, str(count), ha="center", va="center", size=font_size - 1, color=ink, in_layout=False)
    axis.imshow(colors, interpolation="nearest")

    names = [label if len(label) <= MAX_LABEL_CHARS else label[: MAX_LABEL_CHARS - 1] + "…" for label in labels]
    axis.set_xticks(range(len(labels)), names, rotation=90, size=font_size)
    axis.set_yticks(range(len(labels)), names, size=font_size)
    axis.set(xlabel="predicted", ylabel="expected", axisbelow=True)
    axis.grid(is_large)
    return render_png(figure)


def extract_series(events: Sequence[Mapping[str, Any]], name: str) -> tuple[list[int], list[float]]:
    """Steps and values of the events that hold metric `name`."""
    matching = [event for event in events if name in event]
    return [event["step"] for event in matching], [event[name] for event in matching]


def cumulative_tokens(events: Sequence[Mapping[str, Any]], steps: Sequence[int]) -> list[float]:
    """Tokens trained on up to each of `steps`."""
    totals = {}
    total = 0.0
    for event in events:
        total += event.get("train.tokens", 0.0)
        totals[event["step"]] = total
    return [totals[step] for step in steps]


def render_png(figure: Figure) -> bytes:
    return _render(figure, format="png", dpi=140)


def render_svg(figure: Figure) -> str:
    """An `<svg>` element whose texts can be searched and copied. An artist's `gid` is the id of its group."""
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "lmray"}):
        document = _render(figure, format="svg", metadata=dict.fromkeys(("Creator", "Date", "Format", "Type"))).decode()
    return document[document.index("<svg") :]


def _render(figure: Figure, **options: Any) -> bytes:
    for text in figure.findobj(Text):
        text.set_parse_math(False)  # a user's text between two `$` is no formula
    content = BytesIO()
    figure.savefig(content, **options)
    return content.getvalue()


def _make_figure(size: tuple[float, float]) -> tuple[Figure, Any]:
    set_fonts()
    figure = Figure(figsize=size, layout="constrained")
    axis = figure.subplots()
    axis.grid(alpha=0.25)
    axis.spines[["top", "right"]].set_visible(False)
    axis.xaxis.set_major_locator(MaxNLocator(integer=True, nbins=8))
    return figure, axis


def smooth(values: Sequence[float], decay: float = 0.85) -> list[float]:
    """Exponential moving average with bias correction, so that the first value is unchanged."""
    mean = 0.0
    weight = 0.0
    result = []
    for value in values:
        mean = decay * mean + (1 - decay) * value
        weight = decay * weight + (1 - decay)
        result.append(mean / weight)
    return result
