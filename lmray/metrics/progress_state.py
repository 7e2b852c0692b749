"""Where something that takes long stands: said by who does it, kept in a file for who shows it, wherever that is.

`progress.json` in a run's folder holds the last standing of everything that the run has begun, the latest last.
"""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path

from lmray.storage.files import temporary_beside
from lmray.units import human_seconds, read_seconds

FILE = "progress.json"
MIN_INTERVAL_S = 0.5
"""Shortest time between two writes."""

Progress = Callable[[str, int, int], None]
"""Told what is being done, how many of them are done, and of how many; called as often as one likes."""


def untold(what: str, done: int, total: int) -> None:
    """The `Progress` of who tells nobody."""


def labelled(label: str, progress: Progress) -> Progress:
    """Tells `progress` of the same as `LABEL: ...`."""
    return lambda what, done, total: progress(f"{label}: {what}", done, total)


@dataclass(frozen=True)
class Standing:
    """Where something stands."""

    what: str
    """What is counted; another one is another bar."""
    done: int
    total: int | None
    """None while it is not known."""
    facts: str = ""
    """What else there is to say."""
    left_s: float | None = None
    """Seconds to the end, where there is telling."""

    @property
    def left(self) -> str:
        """`left_s` in words."""
        return "" if self.left_s is None else f"{human_seconds(self.left_s)} left"

    def line(self, elapsed_s: float) -> str:
        """Everything in one line."""
        times = ", ".join(filter(None, (f"{human_seconds(elapsed_s)} gone", self.left)))
        return "  ".join(filter(None, (f"{self.what} {self.done:,}/{_number(self.total)}", self.facts, times)))


_LINE = re.compile(r"(\S.*?) ([\d,]+)/([\d,]+|\?)(?:  (.+?))??  (\d[^,]*) gone(?:, (.+) left)?")


def read_line(text: str) -> Standing | None:
    """What `Standing.line` was made of; None for any other line."""
    found = _LINE.fullmatch(text.strip())
    if found is None:
        return None
    what, done, total, facts, _, left = found.groups()
    count = None if total == "?" else int(total.replace(",", ""))
    return Standing(what, int(done.replace(",", "")), count, facts or "", None if left is None else read_seconds(left))


def _number(total: int | None) -> str:
    return "?" if total is None else f"{total:,}"


class Pace:
    """Makes standings of what it is told, with the time that is left at the pace so far."""

    def __init__(self, clock: Callable[[], float] = time.monotonic):
        self._clock, self._what, self._last = clock, "", 0
        self._first = (0, 0.0)

    def __call__(self, what: str, done: int, total: int) -> Standing:
        now = self._clock()
        if what != self._what or done < self._last:
            self._what, self._first = what, (done, now)
        self._last = done
        before, began = self._first
        left_s = (total - done) * (now - began) / (done - before) if done > before else None
        return Standing(what, done, total, left_s=left_s)


class ProgressFile:
    """Written by who does the work, which goes on whatever becomes of the file."""

    def __init__(self, folder: Path, *, clock: Callable[[], float] = time.monotonic):
        self.path, self._clock, self._due = folder / FILE, clock, float("-inf")
        self._pace, self._told = Pace(clock), dict[str, Standing]()

    def tell(self, what: str, done: int, total: int) -> None:
        """A `Progress`. Writes now and then, and always when all is done."""
        self._told.pop(what, None)
        self._told[what] = self._pace(what, done, total)
        now = self._clock()
        if now < self._due and done != total:
            return
        self._due = now + MIN_INTERVAL_S
        temporary = temporary_beside(self.path)
        try:
            temporary.write_text(json.dumps([asdict(one) for one in self._told.values()]), encoding="utf-8")
            os.replace(temporary, self.path)
        except OSError:  # a full disk, a store that is away
            return


class ToldTail:
    """Gives the standings in a run's folder that changed since it was last asked. What an earlier run left there is
    removed at the start."""

    def __init__(self, folder: Path):
        self.path = folder / FILE
        self.path.unlink(missing_ok=True)
        self._known: list[Standing] = []

    def new(self) -> list[Standing]:
        """In the order in which they were told."""
        try:
            found = [Standing(**one) for one in json.loads(self.path.read_text(encoding="utf-8"))]
        except (OSError, ValueError):  # not there yet, or the store is away for a while
            return []
        known, self._known = self._known, found
        return [one for one in found if one not in known]
