"""Progress displays: bars on a terminal and in a notebook, plain lines on stderr elsewhere."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from html import escape
from importlib import import_module
from typing import Protocol, TextIO

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskID, TextColumn, TimeElapsedColumn
from rich.table import Column

from lmray.common.logs import print_line
from lmray.store.metrics.polling import polling
from lmray.store.metrics.progress_state import PROGRESS_LISTENER, EtaEstimator, ProgressCallback, ProgressState

POLL_S = 0.5
DELAY_S = 3.0
"""Work in this process that finishes sooner shows no progress."""
MIN_LINE_INTERVAL_S = 2.0
"""Minimum interval between two plain lines about one task."""
LINE_INTERVAL_FRACTION = 0.05
"""The interval grows to this fraction of the elapsed time, so that long tasks print few lines."""
REPEAT_AFTER_S = 60.0
"""After this long without progress, the last line is repeated with the elapsed time as a sign of life."""
TEXT_WIDTH = 94
"""Columns that the texts beside a training's bar may take."""
MIN_BAR_WIDTH = 10
MAX_BAR_WIDTH = 40


class ProgressDisplay(Protocol):
    """A progress display."""

    def show(self, state: ProgressState) -> None:
        """Shows `state`; the display does its own rate limiting."""
        ...

    def close(self) -> None: ...


class LineDisplay:
    """Rate-limited plain lines; the first and the last line of each task are always printed."""

    def __init__(self, stream: TextIO, *, clock: Callable[[], float] = time.monotonic):
        self._stream = stream
        self._clock = clock
        self._started = clock()
        self._due = 0.0
        self._quiet_until = 0.0
        self._printed: dict[str, int] = {}
        """The last printed count of each task."""
        self._latest: ProgressState | None = None

    def show(self, state: ProgressState) -> None:
        now = self._clock()
        self._latest = state
        is_first = state.what not in self._printed
        is_last = state.done == state.total
        is_overdue = now >= self._quiet_until and not is_last
        if is_first or is_overdue or ((is_last or now >= self._due) and self._has_changed(state)):
            self._print(state)

    def close(self) -> None:
        if self._latest is not None and self._has_changed(self._latest):
            self._print(self._latest)

    def _has_changed(self, state: ProgressState) -> bool:
        return self._printed.get(state.what) != state.done

    def _print(self, state: ProgressState) -> None:
        now = self._clock()
        print_line(state.format_line(now - self._started), self._stream)
        self._printed[state.what] = state.done
        interval_s = (now - self._started) * LINE_INTERVAL_FRACTION
        self._due = now + max(MIN_LINE_INTERVAL_S, interval_s)
        self._quiet_until = now + max(REPEAT_AFTER_S, interval_s)


class BarDisplay:
    """One progress bar per task; the bars remain after the end."""

    def __init__(self, stream: TextIO):
        console = Console(file=stream)
        bar_width = min(max(console.width - TEXT_WIDTH, MIN_BAR_WIDTH), MAX_BAR_WIDTH)
        # Rich narrows the columns that may wrap. So only the facts may, and no count or time is cut off.
        self._progress = Progress(
            TextColumn("{task.description}"),
            BarColumn(bar_width, table_column=Column(no_wrap=True)),
            MofNCompleteColumn(table_column=Column(no_wrap=True)),
            TimeElapsedColumn(table_column=Column(no_wrap=True)),
            TextColumn("{task.fields[left]}"),
            TextColumn("{task.fields[facts]}", table_column=Column(overflow="fold")),
            console=console,
        )
        self._tasks: dict[str, TaskID] = {}

    def show(self, state: ProgressState) -> None:
        self._progress.start()
        left = "" if state.done == state.total else state.left
        if state.what not in self._tasks:
            task = self._progress.add_task(state.what, total=state.total, left=left, facts=state.facts)
            self._tasks[state.what] = task
        task = self._tasks[state.what]
        self._progress.update(task, completed=state.done, total=state.total, left=left, facts=state.facts)

    def close(self) -> None:
        self._progress.stop()


class NotebookDisplay:
    """One progress bar per task, in one output of the running cell that is updated in place. It needs no widgets."""

    def __init__(self, *, clock: Callable[[], float] = time.monotonic):
        self._clock = clock
        self._started = clock()
        self._due = 0.0
        self._tasks: dict[str, tuple[ProgressState, float]] = {}
        """The last state of each task, with the time that had elapsed by then."""
        self._handle = None

    def show(self, state: ProgressState) -> None:
        now = self._clock()
        previous = self._tasks.get(state.what)
        is_complete = state.done == state.total
        if is_complete and previous is not None and previous[0] == state:
            return

        self._tasks[state.what] = (state, now - self._started)
        if previous is None or is_complete or now >= self._due:  # Jupyter drops a cell's output if it comes too fast
            self._due = now + POLL_S
            self._draw()

    def close(self) -> None:
        if self._tasks:
            self._draw()

    def _draw(self) -> None:
        lines = []
        bars = []
        for state, elapsed_s in self._tasks.values():
            if state.done or state.total:
                lines.append(state.format_line(elapsed_s))
            elif len(self._tasks) == 1:  # a wait has no count, and has ended once another task has begun
                lines.append(f"{state.what} {state.facts}")
            else:
                continue
            bar = f'<progress value="{state.done:d}" max="{state.total:d}"></progress> ' if state.total else ""
            bars.append(f"<div>{bar}<code>{escape(lines[-1])}</code></div>")

        content = {"text/plain": "\n".join(lines), "text/html": "".join(bars)}
        if self._handle is None:
            self._handle = import_module("IPython.display").display(content, raw=True, display_id=True)
        else:
            self._handle.update(content, raw=True)


def is_in_notebook() -> bool:
    """Whether this process is a Jupyter kernel. IPython in a terminal is none."""
    get_shell = getattr(sys.modules.get("IPython"), "get_ipython", None)
    return get_shell is not None and hasattr(get_shell(), "kernel")


class _ListenedDisplay:
    """Passes what `display` shows on to `listener`: every POLL_S, when a task is complete, and the last state."""

    def __init__(self, display: ProgressDisplay, listener: Callable[[ProgressState], None]):
        self._display = display
        self._listener = listener
        self._due = 0.0
        self._latest: ProgressState | None = None

    def show(self, state: ProgressState) -> None:
        self._display.show(state)
        self._latest = state
        if state.done == state.total or time.monotonic() >= self._due:
            self._due = time.monotonic() + POLL_S
            self._listener(state)

    def close(self) -> None:
        self._display.close()
        if self._latest is not None:
            self._listener(self._latest)


def make_display(stream: TextIO | None = None, *, clock: Callable[[], float] = time.monotonic) -> ProgressDisplay:
    """The display that suits `stream` (default: stderr)."""
    target: TextIO = stream or sys.stderr
    if stream is None and is_in_notebook():
        display = NotebookDisplay(clock=clock)
    elif target.isatty():
        display = BarDisplay(target)
    else:
        display = LineDisplay(target, clock=clock)

    listener = PROGRESS_LISTENER.get()
    return display if listener is None else _ListenedDisplay(display, listener)


@contextmanager
def display_polled(
    poll: Callable[[], ProgressState | Iterable[ProgressState] | None], *, stream: TextIO | None = None
) -> Iterator[None]:
    """Polls `poll` in a background thread, and once more on exit, and displays the states that it returns."""
    with closing(make_display(stream)) as display:

        def draw() -> None:
            states = poll()
            if isinstance(states, ProgressState):
                states = [states]
            for state in states or ():
                display.show(state)

        with polling(draw, interval_s=POLL_S, name="lmray-progress"):
            yield


@contextmanager
def display_progress(
    *, stream: TextIO | None = None, clock: Callable[[], float] = time.monotonic
) -> Iterator[ProgressCallback]:
    """Yields a `ProgressCallback` for work in this process, which is displayed once it has taken DELAY_S."""
    started = clock()
    estimate = EtaEstimator(clock)
    with closing(make_display(stream, clock=clock)) as display:

        def report(task: str, done: int, total: int) -> None:
            state = estimate(task, done, total)
            if clock() - started >= DELAY_S:
                display.show(state)

        yield report
