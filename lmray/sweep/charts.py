"""SVG charts of a sweep. Each mark carries its trial's id, so that a page can highlight a trial in all charts."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape

from matplotlib.ticker import LogLocator, MaxNLocator

from lmray.config.search import Space
from lmray.sweep.formatting import format_value

COLORS = {"finished": "#1f4e8c", "stopped": "#9aa5b1", "failed": "#b03a2e", "oom": "#c98a1b", "unfinished": "#c9d0d8"}
"""The color of each trial state."""
BEST_COLOR = "#c8502d"
WIDTH = 900
LEFT = 74
RIGHT = 24
TOP = 30
BOTTOM = 44
CHAR_WIDTH = 7.2
ROW_HEIGHT = 40


@dataclass(frozen=True)
class TrialMark:
    """The appearance of a trial in a chart."""

    trial: str
    state: str
    tooltip: str
    is_on_front: bool = False
    """Whether the trial is on the Pareto front."""
    is_best: bool = False

    @property
    def color(self) -> str:
        return BEST_COLOR if self.is_on_front else COLORS[self.state]


@dataclass(frozen=True)
class Axis:
    """Maps values to positions between 0 and 1."""

    name: str
    low: float = 0.0
    high: float = 1.0
    log: bool = False
    is_integer: bool = False
    """Whether ticks are integers."""
    choices: Sequence[str] = field(default=())

    @classmethod
    def from_values(cls, name: str, values: Iterable[float], *, log: bool = False) -> Axis:
        """An axis that covers `values`, with a margin."""
        finite = [value for value in values if math.isfinite(value)] or [0.0, 1.0]
        whole = all(isinstance(value, int) for value in finite)
        low = min(finite)
        high = max(finite)
        if log and low > 0:
            margin = (high / low) ** 0.04 if high > low else 1.5
            return cls(name, low / margin, high * margin, log=True)
        margin = 0.04 * (high - low) or 0.05 * abs(high) or 1.0
        return cls(name, low - margin, high + margin, is_integer=whole)

    @classmethod
    def from_space(cls, name: str, space: Space, tried: Sequence[object] = ()) -> Axis:
        """The axis of a hyperparameter. It also covers the `tried` values, which may lie outside a narrowed space."""
        if space.choice is not None:
            return cls(name, choices=[*dict.fromkeys(format_value(value) for value in (*space.choice, *tried))])
        numbers = [value for value in tried if isinstance(value, int | float)]
        return cls.from_values(name, [*(space.bounds or ()), *numbers], log=bool(space.loguniform or space.loginteger))

    def locate(self, value: object) -> float | None:
        """The position of `value`. None if the axis cannot show the value, as when a trial did not set it."""
        if self.choices:
            text = format_value(value)
            return (self.choices.index(text) + 0.5) / len(self.choices) if text in self.choices else None
        if not isinstance(value, int | float) or not math.isfinite(value) or (self.log and value <= 0):
            return None
        low, high, scaled = (math.log(number) if self.log else number for number in (self.low, self.high, value))
        return (scaled - low) / (high - low)

    def ticks(self) -> list[tuple[float, str]]:
        """Positions and labels of the ticks."""
        if self.choices:
            return [((place + 0.5) / len(self.choices), text) for place, text in enumerate(self.choices)]
        locator = LogLocator(subs=(1.0, 2.0, 5.0)) if self.log else MaxNLocator(5, integer=self.is_integer)
        values = [float(value) for value in locator.tick_values(self.low, self.high)]
        places = [(self.locate(value), value) for value in values]
        return [(place, _format_tick(value)) for place, value in places if place is not None and 0 <= place <= 1]


def draw_scatter(
    x: Axis,
    y: Axis,
    points: Sequence[tuple[TrialMark, object, object]],
    *,
    front: bool = False,
    bars: Mapping[str, tuple[float, float]] | None = None,
) -> str:
    """Draws a scatter plot with one point per trial.

    Args:
        points: The mark, the x value and the y value of each trial.
        front: Whether to connect the Pareto front with a step line.
        bars: The intervals of the y values, by trial id.
    """
    height = 380
    parts = []
    marked = [(across, up) for mark, across, up in points if mark.is_on_front]
    on_front = sorted(place for across, up in marked if (place := _to_pixels(x, y, across, up, height)))
    if front and len(on_front) > 1:
        steps = " ".join(f"H{right:.1f} V{down:.1f}" for right, down in on_front[1:])
        line = f"M{on_front[0][0]:.1f} {on_front[0][1]:.1f} {steps}"
        stroke = f'stroke="{BEST_COLOR}" stroke-opacity=".45" stroke-dasharray="5 4"'
        parts.append(f'<path d="{line}" fill="none" {stroke}/>')
    for mark, across, up in points:
        if place := _to_pixels(x, y, across, up, height):
            center = f'cx="{place[0]:.1f}" cy="{place[1]:.1f}"'
            ring = f'<circle {center} r="11" fill="none" stroke="{BEST_COLOR}" stroke-width="2"/>'
            dot = f'<circle {center} r="6" fill="{mark.color}"/>'
            ends = [
                end for value in (bars or {}).get(mark.trial, ()) if (end := _to_pixels(x, y, across, value, height))
            ]
            if len(ends) == 2:
                dot += f'<path d="M{place[0]:.1f} {ends[0][1]:.1f} V{ends[1][1]:.1f}" stroke="{mark.color}"/>'
            parts.append(_draw_trial(mark, (ring if mark.is_best else "") + dot))
    return _wrap_svg(height, f"{y.name} against {x.name}", [_draw_axes(x, y, height), *parts])


def draw_heat_map(
    cells: Mapping[tuple[float, float], tuple[TrialMark, float | None]], *, x: str, y: str, is_lower_better: bool
) -> str:
    """Draws a cell with a trial's score for each (x, y); darker is better. A trial without a score shows its state."""
    axes = [Axis(name, choices=[*map(format_value, sorted({at[n] for at in cells}))]) for n, name in enumerate((x, y))]
    scores = sorted({score for _, score in cells.values() if score is not None}, reverse=is_lower_better)
    height = TOP + BOTTOM + ROW_HEIGHT * len(axes[1].choices)
    parts = []
    width = (WIDTH - LEFT - RIGHT) / len(axes[0].choices)
    for at, (mark, score) in cells.items():
        right, down = _to_pixels(axes[0], axes[1], *at, height) or (0.0, 0.0)
        shade = 0.25 if score is None else 0.08 + 0.5 * (scores.index(score) + 1) / len(scores)
        box = f'x="{right - width / 2 + 2:.1f}" y="{down - ROW_HEIGHT / 2 + 2:.1f}" width="{width - 4:.1f}"'
        paint = f'fill="{COLORS[mark.state]}" fill-opacity="{shade:.2f}"'
        if mark.is_best:
            paint += f' stroke="{BEST_COLOR}"'
        text = _draw_text(right, down + 4, mark.state if score is None else format_value(score), "middle")
        parts.append(
            _draw_trial(mark, f'<rect {box} height="{ROW_HEIGHT - 4}" rx="4" stroke-width="3" {paint}/>{text}')
        )
    return _wrap_svg(height, f"scores by {y} and {x}", [_draw_axes(axes[0], axes[1], height, has_grid=False), *parts])


def draw_curves(lines: Sequence[tuple[TrialMark, Mapping[int, float]]], *, label: str) -> str:
    """One loss curve per trial, over optimizer steps."""
    height = 380
    x = Axis.from_values("optimizer step", (step for _, line in lines for step in line))
    y = Axis.from_values(label, (value for _, line in lines for value in line.values()))
    parts = []
    for mark, line in lines:
        places = [place for step, value in sorted(line.items()) if (place := _to_pixels(x, y, step, value, height))]
        if not places:
            continue
        path = "M" + " L".join(f"{right:.1f} {down:.1f}" for right, down in places)
        shapes = f'<path d="{path}" fill="none" stroke="{mark.color}" stroke-width="{3 if mark.is_best else 1.8}"/>'
        dot = f'<circle cx="{places[-1][0]:.1f}" cy="{places[-1][1]:.1f}" r="4" fill="{mark.color}"/>'
        parts.append(_draw_trial(mark, shapes + dot))
    return _wrap_svg(height, f"{label} of each trial", [_draw_axes(x, y, height), *parts])


def draw_parallel_coordinates(axes: Sequence[Axis], lines: Sequence[tuple[TrialMark, Sequence[object]]]) -> str:
    """A parallel-coordinates plot with one line per trial, broken where the trial has no value."""
    height = 360
    gap = (WIDTH - 2 * LEFT) / max(1, len(axes) - 1)
    top = TOP + 18
    bottom = height - 16
    parts = []
    for place, axis in enumerate(axes):
        right = LEFT + place * gap
        # The outer axes' names are aligned with the chart's edges.
        if place == len(axes) - 1:
            anchor = "end"
            name_x = WIDTH - 4
        elif place == 0:
            anchor = "start"
            name_x = 4
        else:
            anchor = "middle"
            name_x = right
        parts.append(f'<line x1="{right:.1f}" x2="{right:.1f}" y1="{top}" y2="{bottom}" stroke="#66707c"/>')
        parts.append(_draw_text(name_x, top - 16 - 15 * (place % 2), axis.name, anchor, weight=600))
        parts += [_draw_text(right + 6, bottom - at * (bottom - top) + 4, text, "start") for at, text in axis.ticks()]
    for mark, values in lines:
        path = ""
        is_on = False
        for place, (axis, value) in enumerate(zip(axes, values, strict=True)):
            if (at := axis.locate(value)) is not None:
                path += f"{'L' if is_on else 'M'}{LEFT + place * gap:.1f} {bottom - at * (bottom - top):.1f} "
            is_on = at is not None
        width = 3 if mark.is_best else 1.8
        stroke = f'stroke="{mark.color}" stroke-width="{width}" stroke-opacity=".7"'
        shapes = f'<path d="{path.strip()}" fill="none" {stroke}/>'
        parts.append(_draw_trial(mark, shapes) if path else "")
    return _wrap_svg(height, "values and objectives of each trial", parts)


def draw_bars(shares: Mapping[str, float]) -> str:
    """A bar chart of `shares`, largest first."""
    widest = CHAR_WIDTH * max(map(len, shares)) + 16
    max_width = WIDTH - widest - 60
    parts = []
    for place, (name, share) in enumerate(sorted(shares.items(), key=lambda item: -item[1])):
        top = 6 + place * 26
        size = f'x="{widest:.0f}" y="{top}" width="{max(1.0, max_width * share):.1f}" height="18"'
        parts.append(f'<rect {size} rx="3" fill="{COLORS["finished"]}"/>')
        parts.append(_draw_text(widest - 8, top + 14, name, "end"))
        parts.append(_draw_text(widest + max(1.0, max_width * share) + 6, top + 14, f"{share:.0%}", "start"))
    return _wrap_svg(12 + 26 * len(shares), "importance of each hyperparameter", parts)


def _to_pixels(x: Axis, y: Axis, across: object, up: object, height: int) -> tuple[float, float] | None:
    right = x.locate(across)
    high = y.locate(up)
    if right is None or high is None:
        return None
    return LEFT + right * (WIDTH - LEFT - RIGHT), height - BOTTOM - high * (height - TOP - BOTTOM)


def _draw_axes(x: Axis, y: Axis, height: int, *, has_grid: bool = True) -> str:
    parts = []
    wide = WIDTH - LEFT - RIGHT
    high = height - TOP - BOTTOM
    stroke = "#e6eaef" if has_grid else "none"
    for at, text in x.ticks():
        right = LEFT + at * wide
        parts.append(f'<line x1="{right:.1f}" x2="{right:.1f}" y1="{TOP}" y2="{height - BOTTOM}" stroke="{stroke}"/>')
        parts.append(_draw_text(right, height - BOTTOM + 17, text, "middle"))
    for at, text in y.ticks():
        up = height - BOTTOM - at * high
        parts.append(f'<line x1="{LEFT}" x2="{WIDTH - RIGHT}" y1="{up:.1f}" y2="{up:.1f}" stroke="{stroke}"/>')
        parts.append(_draw_text(LEFT - 8, up + 4, text, "end"))
    parts.append(_draw_text(LEFT + wide / 2, height - 6, x.name, "middle", weight=600))
    return "".join(parts) + _draw_text(4, 16, y.name, "start", weight=600)


def _draw_trial(mark: TrialMark, shapes: str) -> str:
    title = f"<title>{escape(mark.tooltip)}</title>"
    return f'<g class="trial" data-name="{escape(mark.trial, quote=True)}">{title}{shapes}</g>'


def _draw_text(x: float, y: float, text: str, anchor: str, *, weight: int = 400) -> str:
    place = f'x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" font-weight="{weight}"'
    return f'<text {place} font-size="13" fill="#1c2530">{escape(text)}</text>'


def _wrap_svg(height: int, label: str, parts: Iterable[str]) -> str:
    size = f'viewBox="0 0 {WIDTH} {height}" style="width:100%;min-width:36rem"'
    head = f'<svg {size} role="img" aria-label="{escape(label, quote=True)}">'
    return f'<div class="scroll">{head}{"".join(parts)}</svg></div>'


def _format_tick(value: float) -> str:
    for size, unit in ((1e9, "G"), (1e6, "M"), (1e4, "k")):
        if abs(value) >= size:
            return f"{value / (1e3 if unit == 'k' else size):g}{unit}"
    return f"{value:.4g}"
