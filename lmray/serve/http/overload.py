"""Load shedding: a gateway that has more work than it can do refuses new requests, so that it finishes the others.

A timer that fires late shows a backlog on the event loop. But it also fires late when other processes have the cores,
or after one long pause, and refusing requests helps with neither. So the delay counts only as far as this process was
running, and only if most timers are late for seconds.
"""

from __future__ import annotations

import asyncio
import contextvars
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from lmray.errors import CapacityError

PROBE_INTERVAL_S = 0.1
MAX_BACKLOG_S = 0.05
"""CPU time that may be ahead of a timer. A request takes dozens of turns of the loop, and waits this long in each."""
SUSTAINED_S = 2.0
"""Time by which a backlog must have outlasted its absence."""
MAX_STEP_S = 0.25
"""The most that one probe counts for, however late it is."""
RECOVERY_S = 0.5
"""Time without a backlog after which requests are admitted again, however long the overload was."""
MAX_THREAD_WAIT_S = 5.0
"""Time that work may have waited for a tokenizer thread before more such work is refused."""


class LoadShedder:
    """Decides whether a gateway is behind. All methods are called on its event loop."""

    def __init__(
        self, *, clock: Callable[[], float] = time.monotonic, cpu_clock: Callable[[], float] = time.process_time
    ):
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._loop: asyncio.AbstractEventLoop | None = None
        self._probed_s = clock()
        self._probed_cpu_s = cpu_clock()
        self._behind_s = 0.0
        """Recent time with a backlog, less that without."""
        self._work: dict[Future[Any], float] = {}
        """The tokenizer threads' unfinished work, oldest first, with the time of its submission."""

    @property
    def is_behind(self) -> bool:
        return self._behind_s >= SUSTAINED_S

    def check_loop(self) -> None:
        """Raises CapacityError while the event loop is behind. Probing begins with the first call, after start-up."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._loop = loop
            self._probed_s = self._clock()
            self._probed_cpu_s = self._cpu_clock()
            self._schedule_probe(loop)

        if self.is_behind:
            raise CapacityError("gateway", "has more work than it can do", hint="retry shortly")

    def probe(self) -> None:
        """Takes a measurement, which was due `PROBE_INTERVAL_S` after the previous one."""
        now_s = self._clock()
        cpu_s = self._cpu_clock()
        elapsed_s = max(now_s - self._probed_s, PROBE_INTERVAL_S)
        running_share = min(1.0, (cpu_s - self._probed_cpu_s) / elapsed_s)
        self._probed_s = now_s
        self._probed_cpu_s = cpu_s

        backlog_s = (elapsed_s - PROBE_INTERVAL_S) * running_share
        step_s = min(elapsed_s, MAX_STEP_S)
        if backlog_s > MAX_BACKLOG_S:
            self._behind_s = min(self._behind_s + step_s, SUSTAINED_S + RECOVERY_S)
        else:
            self._behind_s = max(self._behind_s - step_s, 0.0)

    def track_work(self, future: Future[Any]) -> None:
        """Notes work that was just submitted to the tokenizer threads."""
        self._work[future] = self._clock()
        future.add_done_callback(self._work.pop)

    def check_threads(self) -> None:
        """Raises CapacityError while the tokenizer threads are behind, which delays no timer."""
        now_s = self._clock()
        for future, submitted_s in self._work.copy().items():  # a copy, since the threads remove what they finish
            if now_s - submitted_s <= MAX_THREAD_WAIT_S:
                return
            if not future.running() and not future.done():
                raise CapacityError("gateway", "has more long prompts than it can tokenize", hint="retry shortly")

    def _schedule_probe(self, loop: asyncio.AbstractEventLoop) -> None:
        # In an empty context, or the timer would keep the first request's for ever.
        loop.call_later(PROBE_INTERVAL_S, self._probe_and_repeat, loop, context=contextvars.Context())

    def _probe_and_repeat(self, loop: asyncio.AbstractEventLoop) -> None:
        if loop is self._loop:
            self.probe()
            self._schedule_probe(loop)
