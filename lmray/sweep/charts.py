"""Charts of a sweep as SVG: every mark of a trial says which it is, so that a page can show them together."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from typing import Any

from matplotlib.ticker import LogLocator, MaxNLocator

from lmray.config.search import Space
from lmray.sweep.formatting import shown

COLOURS = {"finished": "#1f4e8c", "stopped": "#9aa5b1", "failed": "#b03a2e", "oom": "#c98a1b", "unfinished": "#c9d0d8"}
"""By how a trial ended."""
BEST = "#c8502d"
WIDTH, LEFT, RIGHT, TOP, BOTTOM = 900, 74, 24, 30, 44
LETTER = 7.2


@dataclass(frozen=True)
class Mark:
    """A trial in a chart."""

    trial: str
    state: str
    words: str
    """What is said of it where one points at it."""
    is_good: bool = False
    """Whether it is on the front."""
    is_best: bool = False

    @property
    def colour(self) -> str:
        return BEST if self.is_good else COLOURS[self.state]


@dataclass(frozen=True)
class Axis:
    """Where values lie between 0 and 1."""

    name: str
    low: float = 0.0
    high: float = 1.0
    log: bool = False
    whole: bool = False
    """Whether only whole numbers are marked."""
    choices: Sequence[str] = field(default=())

    @classmethod
    def over(cls, name: str, values: Iterable[float], *, log: bool = False) -> Axis:
        """Holds all of `values`, with a little room."""
        found = [value for value in values if math.isfinite(value)] or [0.0, 1.0]
        whole = all(isinstance(value, int) for value in found)
        low, high = min(found), max(found)
        if log and low > 0:
            room = (high / low) ** 0.04 if high > low else 1.5
            return cls(name, low / room, high * room, log=True)
        room = 0.04 * (high - low) or 0.05 * abs(high) or 1.0
        return cls(name, low - room, high + room, whole=whole)

    @classmethod
    def of(cls, name: str, space: Space, tried: Sequence[Any] = ()) -> Axis:
        """Of a key that was searched. `tried`: the trials' values, of which some may lie outside a narrowed space."""
        if space.choice is not None:
            return cls(name, choices=[*dict.fromkeys(shown(value) for value in (*space.choice, *tried))])
        numbers = [value for value in tried if isinstance(value, int | float)]
        return cls.over(name, [*(space.bounds or ()), *numbers], log=bool(space.loguniform or space.loginteger))

    def at(self, value: Any) -> float | None:
        """None for what has no place, as of a key that was not varied."""
        if self.choices:
            text = shown(value)
            return (self.choices.index(text) + 0.5) / len(self.choices) if text in self.choices else None
        if not isinstance(value, int | float) or not math.isfinite(value) or (self.log and value <= 0):
            return None
        low, high, own = (math.log(one) if self.log else one for one in (self.low, self.high, value))
        return (own - low) / (high - low)

    def ticks(self) -> list[tuple[float, str]]:
        """Places with what stands there."""
        if self.choices:
            return [((place + 0.5) / len(self.choices), text) for place, text in enumerate(self.choices)]
        locator = LogLocator(subs=(1.0, 2.0, 5.0)) if self.log else MaxNLocator(5, integer=self.whole)
        found = [float(value) for value in locator.tick_values(self.low, self.high)]
        return [(place, _tick(value)) for value in found if (place := self.at(value)) is not None and 0 <= place <= 1]


def scatter(x: Axis, y: Axis, points: Sequence[tuple[Mark, Any, Any]], *, front: bool = False) -> str:
    """A point a trial; `front`: those that are good are joined by steps."""
    height, parts = 380, []
    good = sorted(place for mark, across, up in points if mark.is_good and (place := _place(x, y, across, up, height)))
    if front and len(good) > 1:
        steps = " ".join(f"H{right:.1f} V{down:.1f}" for right, down in good[1:])
        line = f"M{good[0][0]:.1f} {good[0][1]:.1f} {steps}"
        parts.append(f'<path d="{line}" fill="none" stroke="{BEST}" stroke-opacity=".45" stroke-dasharray="5 4"/>')
    for mark, across, up in points:
        if place := _place(x, y, across, up, height):
            ring = (
                f'<circle cx="{place[0]:.1f}" cy="{place[1]:.1f}" r="11" fill="none" stroke="{BEST}" stroke-width="2"/>'
            )
            dot = f'<circle cx="{place[0]:.1f}" cy="{place[1]:.1f}" r="6" fill="{mark.colour}"/>'
            parts.append(_trial(mark, (ring if mark.is_best else "") + dot))
    return _svg(height, f"{y.name} against {x.name}", [_frame(x, y, height), *parts])


def curves(lines: Sequence[tuple[Mark, Mapping[int, float]]], *, what: str) -> str:
    """A line a trial, over the optimizer steps."""
    height = 380
    x = Axis.over("optimizer step", (step for _, line in lines for step in line))
    y = Axis.over(what, (value for _, line in lines for value in line.values()))
    parts = []
    for mark, line in lines:
        places = [place for step, value in sorted(line.items()) if (place := _place(x, y, step, value, height))]
        if not places:
            continue
        path = "M" + " L".join(f"{right:.1f} {down:.1f}" for right, down in places)
        drawn = f'<path d="{path}" fill="none" stroke="{mark.colour}" stroke-width="{3 if mark.is_best else 1.8}"/>'
        parts.append(
            _trial(
                mark, f'{drawn}<circle cx="{places[-1][0]:.1f}" cy="{places[-1][1]:.1f}" r="4" fill="{mark.colour}"/>'
            )
        )
    return _svg(height, f"{what} of each trial", [_frame(x, y, height), *parts])


def parallel(axes: Sequence[Axis], lines: Sequence[tuple[Mark, Sequence[Any]]]) -> str:
    """A line a trial through all axes; where it has no value there, the line is broken."""
    height, gap = 360, (WIDTH - 2 * LEFT) / max(1, len(axes) - 1)
    top, bottom = TOP + 18, height - 16
    parts = []
    for place, axis in enumerate(axes):
        right, anchor = LEFT + place * gap, "end" if place == len(axes) - 1 else "middle" if place else "start"
        parts.append(f'<line x1="{right:.1f}" x2="{right:.1f}" y1="{top}" y2="{bottom}" stroke="#66707c"/>')
        end = WIDTH - 4 if anchor == "end" else 4 if anchor == "start" else right
        parts.append(_text(end, top - 16 - 15 * (place % 2), axis.name, anchor, weight=600))
        parts += [_text(right + 6, bottom - at * (bottom - top) + 4, text, "start") for at, text in axis.ticks()]
    for mark, values in lines:
        path, is_on = "", False
        for place, (axis, value) in enumerate(zip(axes, values, strict=True)):
            if (at := axis.at(value)) is None:
                is_on = False
                continue
            path += f"{'L' if is_on else 'M'}{LEFT + place * gap:.1f} {bottom - at * (bottom - top):.1f} "
            is_on = True
        width = 3 if mark.is_best else 1.8
        drawn = (
            f'<path d="{path.strip()}" fill="none" stroke="{mark.colour}" stroke-width="{width}" stroke-opacity=".7"/>'
        )
        parts.append(_trial(mark, drawn) if path else "")
    return _svg(height, "values and objectives of each trial", parts)


def bars(shares: Mapping[str, float]) -> str:
    """Shares by name, the largest first."""
    widest = LETTER * max(map(len, shares)) + 16
    room, parts = WIDTH - widest - 60, []
    for place, (name, share) in enumerate(sorted(shares.items(), key=lambda one: -one[1])):
        top = 6 + place * 26
        size = f'x="{widest:.0f}" y="{top}" width="{max(1.0, room * share):.1f}" height="18"'
        parts.append(f'<rect {size} rx="3" fill="{COLOURS["finished"]}"/>')
        parts.append(_text(widest - 8, top + 14, name, "end"))
        parts.append(_text(widest + max(1.0, room * share) + 6, top + 14, f"{share:.0%}", "start"))
    return _svg(12 + 26 * len(shares), "share of the differences that each key explains", parts)


def _place(x: Axis, y: Axis, across: Any, up: Any, height: int) -> tuple[float, float] | None:
    right, high = x.at(across), y.at(up)
    if right is None or high is None:
        return None
    return LEFT + right * (WIDTH - LEFT - RIGHT), height - BOTTOM - high * (height - TOP - BOTTOM)


def _frame(x: Axis, y: Axis, height: int) -> str:
    parts, wide, high = [], WIDTH - LEFT - RIGHT, height - TOP - BOTTOM
    for at, text in x.ticks():
        right = LEFT + at * wide
        parts.append(f'<line x1="{right:.1f}" x2="{right:.1f}" y1="{TOP}" y2="{height - BOTTOM}" stroke="#e6eaef"/>')
        parts.append(_text(right, height - BOTTOM + 17, text, "middle"))
    for at, text in y.ticks():
        up = height - BOTTOM - at * high
        parts.append(f'<line x1="{LEFT}" x2="{WIDTH - RIGHT}" y1="{up:.1f}" y2="{up:.1f}" stroke="#e6eaef"/>')
        parts.append(_text(LEFT - 8, up + 4, text, "end"))
    parts.append(_text(LEFT + wide / 2, height - 6, x.name, "middle", weight=600))
    return "".join(parts) + _text(4, 16, y.name, "start", weight=600)


def _trial(mark: Mark, drawn: str) -> str:
    return (
        f'<g class="trial" data-name="{escape(mark.trial, quote=True)}"><title>{escape(mark.words)}</title>{drawn}</g>'
    )


def _text(x: float, y: float, text: str, anchor: str, *, weight: int = 400) -> str:
    place = f'x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" font-weight="{weight}"'
    return f'<text {place} font-size="13" fill="#1c2530">{escape(text)}</text>'


def _svg(height: int, label: str, parts: Iterable[str]) -> str:
    size = f'viewBox="0 0 {WIDTH} {height}" style="width:100%;min-width:36rem"'
    head = f'<svg {size} role="img" aria-label="{escape(label, quote=True)}">'
    return f'<div class="scroll">{head}{"".join(parts)}</svg></div>'


def _tick(value: float) -> str:
    for size, unit in ((1e9, "G"), (1e6, "M"), (1e4, "k")):
        if abs(value) >= size:
            return f"{value / (1e3 if unit == 'k' else size):g}{unit}"
    return f"{value:.4g}"
