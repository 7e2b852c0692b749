"""How far something is, on stderr while it runs: a bar on a terminal, plain lines elsewhere."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from typing import Protocol, TextIO

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskID, TextColumn, TimeElapsedColumn

from lmray.metrics.polling import looking
from lmray.metrics.progress_state import Pace, Standing
from lmray.metrics.progress_state import Progress as Told

POLL_S = 0.5
DELAY_S = 3.0
"""What this process does itself and ends sooner shows nothing."""
MIN_LINE_INTERVAL_S = 2.0
"""Shortest time between two plain lines on one thing."""
LINE_SHARE = 0.05
"""The interval grows to so much of the time gone, so that long work prints few lines."""
QUIET_S = 60.0
"""After so long without news the last line is printed once more, with the time gone: somebody is still waiting."""


class Display(Protocol):
    """What a standing is shown on."""

    def show(self, standing: Standing) -> None:
        """Called as often as one likes."""
        ...

    def close(self) -> None:
        """It is over."""
        ...


class Lines:
    """Plain lines: the first and the last of each thing always, between them one now and then."""

    def __init__(self, stream: TextIO, *, clock: Callable[[], float] = time.monotonic):
        self._stream, self._clock = stream, clock
        self._began, self._due, self._quiet_until = clock(), 0.0, 0.0
        self._printed: dict[str, int] = {}
        """How many were done of each thing when it was last printed."""
        self._latest: Standing | None = None

    def show(self, standing: Standing) -> None:
        self._latest, now = standing, self._clock()
        is_first, is_last = standing.what not in self._printed, standing.done == standing.total
        is_waited_for = now >= self._quiet_until and not is_last
        if is_first or is_waited_for or ((is_last or now >= self._due) and self._is_news(standing)):
            self._print(standing)

    def close(self) -> None:
        if self._latest is not None and self._is_news(self._latest):
            self._print(self._latest)

    def _is_news(self, standing: Standing) -> bool:
        return self._printed.get(standing.what) != standing.done

    def _print(self, standing: Standing) -> None:
        now = self._clock()
        print(standing.line(now - self._began), file=self._stream, flush=True)
        self._printed[standing.what] = standing.done
        share = (now - self._began) * LINE_SHARE
        self._due, self._quiet_until = now + max(MIN_LINE_INTERVAL_S, share), now + max(QUIET_S, share)


class Bar:
    """A bar for each thing; they stay after the end."""

    def __init__(self, stream: TextIO):
        left, facts = TextColumn("{task.fields[left]}"), TextColumn("{task.fields[facts]}")
        columns = (
            TextColumn("{task.description}"),
            BarColumn(),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            left,
            facts,
        )
        self._progress = Progress(*columns, console=Console(file=stream))
        self._tasks: dict[str, TaskID] = {}

    def show(self, standing: Standing) -> None:
        self._progress.start()
        if standing.what not in self._tasks:
            self._tasks[standing.what] = self._progress.add_task(
                standing.what, total=standing.total, left=standing.left, facts=standing.facts
            )
        task = self._tasks[standing.what]
        self._progress.update(
            task, completed=standing.done, total=standing.total, left=standing.left, facts=standing.facts
        )

    def close(self) -> None:
        self._progress.stop()


def make_display(stream: TextIO | None = None, *, clock: Callable[[], float] = time.monotonic) -> Display:
    """The display that suits `stream` (stderr)."""
    target: TextIO = stream or sys.stderr
    return Bar(target) if target.isatty() else Lines(target, clock=clock)


@contextmanager
def followed(
    look: Callable[[], Standing | Iterable[Standing] | None], *, stream: TextIO | None = None
) -> Iterator[None]:
    """Shows what `look` gives, now and then, for the length of the block; a thread asks it, also once at the end.
    None shows nothing."""
    with closing(make_display(stream)) as display:

        def draw() -> None:
            found = look()
            for standing in (found,) if isinstance(found, Standing) else found or ():
                display.show(standing)

        with looking(draw, every_s=POLL_S, name="lmray-progress"):
            yield


@contextmanager
def shown(*, stream: TextIO | None = None, clock: Callable[[], float] = time.monotonic) -> Iterator[Told]:
    """Shows what is told to what it gives, for work of this process that takes more than a moment."""
    began, pace = clock(), Pace(clock)
    with closing(make_display(stream, clock=clock)) as display:

        def tell(what: str, done: int, total: int) -> None:
            standing = pace(what, done, total)
            if clock() - began >= DELAY_S:
                display.show(standing)

        yield tell
