"""The hang watchdog: ends a rank without progress and dumps its stacks, so that a hung collective becomes an error.

Each rank has a thread that polls the process's heartbeat (`lmray/common/heartbeat.py`). It runs while the rank waits in
a collective or for a GPU, because both release the GIL. Code that never releases it would block the watchdog too; for
that case `faulthandler`'s timer, which needs no GIL, is reset at every poll.

When one rank hangs, the others soon wait for it. So once the first rank has dumped its stacks the others follow, and
only then do the processes exit. Their launcher (Ray Train, torchrun) restarts them.
"""

from __future__ import annotations

import faulthandler
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from lmray.common.heartbeat import HEARTBEAT, Heartbeat
from lmray.common.logs import get_logger
from lmray.common.units import human_seconds
from lmray.errors import CheckpointError, HangError
from lmray.store.storage.files import write_atomic

if TYPE_CHECKING:
    from lmray.context import RunContext

logger = get_logger(__name__)

EXIT_HUNG = 75
"""Exit status, `EX_TEMPFAIL`: another attempt may succeed."""
MAX_POLL_INTERVAL_S = 5.0
"""Maximum time between two polls; less with a short timeout."""
GRACE_S = 30.0
"""Time that the first rank waits for the stack dumps of the others."""
PAUSE_S = 0.1
NUM_SHOWN = 4  # ranks that an error message lists
PREFIX = "stacks-"


class Watchdog:
    """Watches one rank in a `with` block of the training thread. `clock`, `sleep` and `exit_process` are for tests."""

    def __init__(
        self,
        ctx: RunContext,
        timeout_s: float,
        *,
        heartbeat: Heartbeat = HEARTBEAT,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
        exit_process: Callable[[int], object] = os._exit,
    ):
        self.ctx = ctx
        self.timeout_s = timeout_s
        self.heartbeat = heartbeat
        self._clock = clock
        self._sleep = sleep
        self._exit_process = exit_process
        self.poll_interval_s = min(timeout_s / 4, MAX_POLL_INTERVAL_S)
        self._beats = heartbeat.num_beats
        self._idle_s = 0.0
        self._last_poll = clock()
        self._training_thread = threading.get_ident()
        self._finished = threading.Event()
        self._thread = threading.Thread(target=self._work, name="lmray-watchdog", daemon=True)

    def __enter__(self) -> Watchdog:
        self._reset_timer()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._finished.set()
        self._thread.join()  # never returns if the watchdog is ending the process
        faulthandler.cancel_dump_traceback_later()

    def _work(self) -> None:
        while not self._finished.wait(self.poll_interval_s):
            self._reset_timer()
            if (reason := self.poll()) is not None:
                self.abort(reason)

    def _reset_timer(self) -> None:
        faulthandler.dump_traceback_later(self.timeout_s + 2 * GRACE_S, exit=True, file=2)

    def poll(self) -> str | None:
        """The reason to end this process, or None. Time without a heartbeat counts as idle, except for overlong gaps
        between polls, during which the whole process was suspended."""
        now = self._clock()
        before = self._last_poll
        self._last_poll = now
        if self.heartbeat.is_suspended or self.heartbeat.num_beats != self._beats:
            self._beats = self.heartbeat.num_beats
            self._idle_s = 0.0
        else:
            self._idle_s += min(now - before, 2 * self.poll_interval_s)
        if not self._idle_s and not self.heartbeat.is_suspended:
            return None
        idle = human_seconds(self._idle_s)
        with suppress(OSError):  # the storage may be unavailable
            if others := list_stack_dumps(self.ctx.folder):
                return f"followed rank {next(iter(others))}, after {idle} without progress"
        return f"no progress for {idle}" if self._idle_s >= self.timeout_s else None

    def abort(self, reason: str) -> None:
        """Dumps the stacks, logs the reason, waits for the other ranks' dumps, and ends the process."""
        faulthandler.dump_traceback_later(2 * GRACE_S, exit=True, file=2)  # the storage may hang too
        try:
            self._dump_and_wait(reason)
        finally:
            self._exit_process(EXIT_HUNG)

    def _dump_and_wait(self, reason: str) -> None:
        ctx = self.ctx
        path = self.ctx.folder / f"{PREFIX}{self.ctx.rank}.txt"
        position = f"rank {ctx.rank} of {ctx.world_size} at step {self.heartbeat.step}, {self.heartbeat.activity}"
        text = "\n".join([f"{position}: {reason}", "", *self._format_stacks()])
        try:
            write_atomic(path, text)
        except OSError as error:
            logger.error(f"{path} cannot be written: {error}\n{text}")
        with suppress(CheckpointError):  # the timer may fire first
            ctx.flush()
        if not reason.startswith("followed"):
            # Without the id, a driver would take the next attempt's hang for another rank's copy of this line.
            ctx.retry.log(f"{position}: {reason}; its stacks are in {path}, the process ends (pid {os.getpid()})")
        until = self._clock() + GRACE_S
        while self._clock() < until and len(list_stack_dumps(ctx.folder)) < ctx.world_size:
            self._sleep(PAUSE_S)

    def _format_stacks(self) -> Iterator[str]:
        """The stacks of all other threads, the training thread's first."""
        names = {thread.ident: thread.name for thread in threading.enumerate()}
        frames = sorted(sys._current_frames().items(), key=lambda item: item[0] != self._training_thread)
        for number, frame in frames:
            if number != threading.get_ident():
                suffix = " (training)" if number == self._training_thread else ""
                yield f"Thread {names.get(number, number)}{suffix}:"
                yield "".join(traceback.format_stack(frame))


@contextmanager
def watch_for_hangs(ctx: RunContext, timeout_s: float | None) -> Iterator[None]:
    """Ends this process if it makes no progress for `timeout_s` within the block. None turns the watchdog off."""
    with nullcontext() if timeout_s is None else Watchdog(ctx, timeout_s):
        yield


def list_stack_dumps(folder: Path) -> dict[int, Path]:
    """The stack dumps of the last attempt of the run in `folder`, by rank."""
    by_rank = {path.stem.removeprefix(PREFIX): path for path in folder.glob(f"{PREFIX}*.txt")}
    return {int(rank): by_rank[rank] for rank in sorted(filter(str.isdecimal, by_rank), key=int)}


def archive_stack_dumps(folder: Path) -> None:
    """Renames the stack dumps of an earlier attempt. Rank 0 calls it when an attempt begins."""
    for path in list_stack_dumps(folder).values():
        os.replace(path, path.with_name(f"earlier-{path.name}"))


def make_hang_error(name: str, folder: Path) -> HangError | None:
    """The error for run `name` if its last attempt ended in a hang."""
    dumps = list_stack_dumps(folder)
    if not dumps:
        return None
    summaries = [path.read_text(encoding="utf-8").partition("\n")[0] for path in dumps.values()]
    more = [f"and {len(summaries) - NUM_SHOWN} more ranks"] if len(summaries) > NUM_SHOWN else []
    files = ", ".join(map(str, list(dumps.values())[:NUM_SHOWN]))
    hint = f"see where they hang in {files}; `resources.step_timeout_s` allows more time"
    hint += ", and the same command resumes from the last checkpoint"
    return HangError(f"run `{name}`", "; ".join([*summaries[:NUM_SHOWN], *more]), hint=hint)
