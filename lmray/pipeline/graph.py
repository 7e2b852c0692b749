"""Rendering of a pipeline's graph: as text, and as SVG with each step's state and duration."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Mapping
from html import escape
from typing import Any

from lmray.common.units import human_seconds
from lmray.config import dump
from lmray.job import PipelineJob, Step
from lmray.job.gate import DEFAULT_GATE
from lmray.job.graph import find_dependencies, kind_of, sort_into_levels
from lmray.job.step_defaults import YIELD_GATE, get_data_step
from lmray.pipeline.record import FAILED, RUNNING, STOPPED, SUCCEEDED, WAITING, StepRecord

WIDTH = 78
COLORS = {
    WAITING: ("#f5f7fa", "#c9d0d8"),
    RUNNING: ("#e3edf8", "#1f4e8c"),
    SUCCEEDED: ("#e9f4ea", "#23702a"),
    FAILED: ("#fbefed", "#b03a2e"),
    STOPPED: ("#fdf6e3", "#a67c1e"),
}
"""Fill and border color of a box, by the state of its step."""
BOX_HEIGHT = 66
GAP_X = 46
GAP_Y = 18
MARGIN = 2
CHAR_WIDTH = 8.4


def direct_dependencies(tree: Mapping[str, Any]) -> dict[str, tuple[str, ...]]:
    """Each step's direct dependencies: the transitive reduction of the graph."""
    needed = find_dependencies(tree)

    def ancestors(name: str) -> set[str]:
        return {step for parent in needed[name] for step in (parent, *ancestors(parent))}

    indirect = {name: {step for parent in parents for step in ancestors(parent)} for name, parents in needed.items()}
    return {name: tuple(step for step in parents if step not in indirect[name]) for name, parents in needed.items()}


def format_graph(job: PipelineJob) -> list[str]:
    """The steps in execution order, at most `WIDTH` columns wide; steps with the same number can run concurrently."""
    tree = dump(job)["steps"]
    parents = direct_dependencies(tree)
    width = max(map(len, tree))
    lines = []
    for number, level in enumerate(sort_into_levels(tree), start=1):
        for name in level:
            head = f"{number:>2}  {name:<{width}}  "
            text = _describe_step(job, name, tree) + (f", after {', '.join(parents[name])}" if parents[name] else "")
            lines += textwrap.wrap(text, WIDTH, initial_indent=head, subsequent_indent=" " * len(head))
            indent = " " * len(head)
            for text in _list_details(job.steps[name]):
                lines += textwrap.wrap(text, WIDTH, initial_indent=indent, subsequent_indent=indent + "  ")
    return lines


def _list_details(step: Step) -> Iterator[str]:
    """The gates of `step`, and what is chosen for it."""
    if step.job is None:
        return
    if data_step := get_data_step(step.job):
        yield f"chosen data: that of `{data_step}`, with its split; the step names none"
    for gate in step.gate:
        if gate != DEFAULT_GATE:
            yield f"gate {gate}"
        elif step.job.kind == "synthesize":
            yield f"chosen gate: {YIELD_GATE}; few kept rows show a teacher that failed"
        else:
            yield "chosen gate: the task's score; a promotion follows, and no gate is written"


def _describe_step(job: PipelineJob, name: str, tree: Mapping[str, Any]) -> str:
    step = job.steps[name]
    if step.promote is not None:
        return f"promotes {step.promote.artifact} to {step.promote.stage}"
    return f"exports {step.export.artifact} as {step.export.format}" if step.export else kind_of(tree[name])


def render_graph(tree: Mapping[str, Any], records: Mapping[str, StepRecord], links: Mapping[str, str]) -> str:
    """An SVG with a box per step (kind, state, duration, link from `links`); concurrent steps share a column."""
    columns = sort_into_levels(tree)
    parents = direct_dependencies(tree)
    widths = [max(150, *(int(CHAR_WIDTH * len(name)) + 26 for name in level)) for level in columns]
    lefts = [MARGIN + sum(widths[:column]) + column * GAP_X for column in range(len(columns))]
    height = 2 * MARGIN + max(len(level) for level in columns) * (BOX_HEIGHT + GAP_Y) - GAP_Y
    width = lefts[-1] + widths[-1] + MARGIN
    boxes = {
        name: (lefts[column], MARGIN + row * (BOX_HEIGHT + GAP_Y), widths[column])
        for column, level in enumerate(columns)
        for row, name in enumerate(level)
    }
    parts = [_edge(boxes[parent], boxes[name]) for name in boxes for parent in parents[name]]
    parts += [_box(name, kind_of(tree[name]), boxes[name], records[name], links.get(name)) for name in boxes]
    size = f'width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
    label = escape(f"{len(boxes)} steps: {', '.join(boxes)}", quote=True)
    return f'<div class="scroll"><svg {size} role="img" aria-label="{label}">{"".join(parts)}</svg></div>'


def _edge(source: tuple[int, int, int], target: tuple[int, int, int]) -> str:
    x = source[0] + source[2]
    y = source[1] + BOX_HEIGHT // 2
    to_x = target[0]
    to_y = target[1] + BOX_HEIGHT // 2
    middle = (x + to_x) // 2
    tip = f'<path d="M{to_x - 7} {to_y - 4} L{to_x} {to_y} L{to_x - 7} {to_y + 4} Z" fill="#66707c"/>'
    return f'<path d="M{x} {y} C{middle} {y} {middle} {to_y} {to_x - 6} {to_y}" fill="none" stroke="#66707c"/>{tip}'


def _box(name: str, kind: str, box: tuple[int, int, int], record: StepRecord, link: str | None) -> str:
    x, y, width = box
    fill, border = COLORS[record.effective_state]
    time = f" {human_seconds(record.seconds)}" if record.seconds else ""
    texts = ((20, "600", name), (38, "400", kind), (55, "400", record.effective_state + time))
    shape = f'<rect x="{x}" y="{y}" width="{width}" height="{BOX_HEIGHT}" rx="6" fill="{fill}" stroke="{border}"/>'
    labels = "".join(
        f'<text x="{x + 12}" y="{y + offset}" font-size="{14 if weight == "600" else 12}" font-weight="{weight}" '
        f'fill="#1c2530">{escape(text)}</text>'
        for offset, weight, text in texts
    )
    return f'<a href="{escape(link, quote=True)}">{shape}{labels}</a>' if link else shape + labels
