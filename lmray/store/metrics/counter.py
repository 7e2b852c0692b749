"""Progress of a long loop on stderr, shown only after a short delay."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import TextIO

from lmray.store.metrics.display import DELAY_S, make_display
from lmray.store.metrics.progress_state import EtaEstimator


class ProgressCounter:
    """A progress display as a context manager. `total` is None if it is unknown."""

    def __init__(
        self,
        label: str,
        total: int | None,
        *,
        unit: str,
        stream: TextIO | None = None,
        clock: Callable[[], float] = time.monotonic,
    ):
        self.label = label
        self.total = total
        self.unit = unit
        self.clock = clock
        self._started = clock()
        self._display = make_display(stream, clock=clock)
        self._estimate = EtaEstimator(clock)
        self._estimate(label, 0, total)

    def __enter__(self) -> ProgressCounter:
        return self

    def __exit__(self, *error: object) -> None:
        self._display.close()

    def update(self, done: int) -> None:
        """Reports that `done` items are finished. Cheap enough to call on every iteration."""
        elapsed = self.clock() - self._started
        if elapsed >= DELAY_S:
            state = self._estimate(self.label, done, self.total)
            self._display.show(replace(state, facts=f"{done / elapsed:,.0f} {self.unit}/s"))
