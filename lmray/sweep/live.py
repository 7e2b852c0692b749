"""How a sweep stands, on stderr while it runs: a table on a terminal, plain lines elsewhere."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from lmray.job import SweepJob
from lmray.metrics.display import followed
from lmray.metrics.progress_state import Pace, Standing
from lmray.sweep.formatting import rows, shown
from lmray.sweep.pareto import picked, ranked
from lmray.sweep.record import Trial, read_trials

MOST = 12
"""Rows of the table: what runs, then the best."""


def shown_live(folder: Path, job: SweepJob) -> AbstractContextManager[object]:
    """Shows how the sweep in `folder` stands for the length of a block."""
    pace = Pace()

    def look() -> Standing:
        return standing(job, read_trials(folder), pace)

    if not sys.stderr.isatty():
        return followed(look)
    console = Console(file=sys.stderr)
    return Live(console=console, refresh_per_second=1, get_renderable=lambda: board(job, read_trials(folder), pace))


def standing(job: SweepJob, trials: Sequence[Trial], pace: Callable[[str, int, int], Standing]) -> Standing:
    """How many trials nothing works on any more, and the best of those that finished."""
    ended, best = sum(one.state != "unfinished" for one in trials), picked(job, trials)
    facts = ", ".join(f"{name} {shown(best.metrics[name])}" for name in job.objectives) if best else ""
    found = pace("trials", ended, max(job.num_trials, len(trials)))
    return Standing(found.what, found.done, found.total, f"best {facts}" if facts else "", found.left_s)


def board(job: SweepJob, trials: Sequence[Trial], pace: Callable[[str, int, int], Standing]) -> RenderableType:
    """The trials that run and the best of the others, under a line that says how far the sweep is."""
    running = [one for one in trials if one.state == "unfinished"]
    others = [one for one in ranked(job, trials) if one.state != "unfinished"]
    head, body = rows(job, [*running, *others][:MOST])
    table = Table(box=None, pad_edge=False)
    for name in head[1:]:
        table.add_column(Text(name))
    for line in body:
        state = "running" if line[2] == "unfinished" else line[2]
        table.add_row(*(Text(cell) for cell in (line[1], state, *line[3:])))
    now = standing(job, trials, pace)
    words = "  ".join(filter(None, (f"{now.what} {now.done}/{now.total}", now.facts, now.left)))
    return Group(Text(words, style="bold"), table)
