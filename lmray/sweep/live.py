"""Live progress of a sweep on stderr: a table on a terminal, plain lines otherwise."""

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
from lmray.metrics.display import display_polled
from lmray.metrics.progress_state import EtaEstimator, ProgressState
from lmray.sweep.formatting import format_value, tabulate_trials
from lmray.sweep.pareto import pick_best, rank_trials
from lmray.sweep.record import Trial, read_trials

MAX_ROWS = 12
"""Maximum rows of the table: running trials first, then the best."""


def show_live_progress(folder: Path, job: SweepJob) -> AbstractContextManager[object]:
    pace = EtaEstimator()

    def poll() -> ProgressState:
        return summarize_progress(job, read_trials(folder), pace)

    def render() -> RenderableType:
        return render_progress_table(job, read_trials(folder), pace)

    if not sys.stderr.isatty():
        return display_polled(poll)
    return Live(console=Console(file=sys.stderr), refresh_per_second=1, get_renderable=render)


def summarize_progress(
    job: SweepJob, trials: Sequence[Trial], pace: Callable[[str, int, int], ProgressState]
) -> ProgressState:
    """The number of ended trials, and the metrics of the best one."""
    ended, best = sum(trial.state != "unfinished" for trial in trials), pick_best(job, trials)
    facts = ", ".join(f"{name} {format_value(best.metrics[name])}" for name in job.objectives) if best else ""
    state = pace("trials", ended, max(job.num_trials, len(trials)))
    return ProgressState(state.what, state.done, state.total, f"best {facts}" if facts else "", state.left_s)


def render_progress_table(
    job: SweepJob, trials: Sequence[Trial], pace: Callable[[str, int, int], ProgressState]
) -> RenderableType:
    """A progress line above a table of the running trials and the best ended ones."""
    running = [trial for trial in trials if trial.state == "unfinished"]
    others = [trial for trial in rank_trials(job, trials) if trial.state != "unfinished"]
    head, body = tabulate_trials(job, [*running, *others][:MAX_ROWS])
    table = Table(box=None, pad_edge=False)
    for name in head[1:]:
        table.add_column(Text(name))
    for line in body:
        state = "running" if line[2] == "unfinished" else line[2]
        table.add_row(*(Text(cell) for cell in (line[1], state, *line[3:])))
    now = summarize_progress(job, trials, pace)
    title = "  ".join(filter(None, (f"{now.what} {now.done}/{now.total}", now.facts, now.left)))
    return Group(Text(title, style="bold"), table)
