"""This process as the child of `lmray.launcher.supervisor`: it ends with its parent, stops when asked, and may fail.

Brings in nothing heavy: a child begins with this, and is asked to stop from the first moment on.
"""

from __future__ import annotations

import ctypes
import gc
import logging
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from types import FrameType
from typing import ClassVar

from lmray.errors import LmrayError
from lmray.launcher.failures import is_retryable
from lmray.launcher.supervisor import AGAIN, Began, Outcome, Said
from lmray.logs import ROOT, get_logger

logger = get_logger(__name__)
_PR_SET_PDEATHSIG = 1
"""Its number in Linux's prctl.h."""


class Child:
    """What this process knows of itself. To be made in its main thread, as soon as it runs."""

    own: ClassVar[Child | None] = None
    """None in a process that is no such child."""

    def __init__(self, link: Connection, *, parent: int, attempt: int, scratch: Path, forwards_logs: bool):
        self.attempt, self.scratch, self._link = attempt, scratch, link
        self._lock = threading.Lock()
        self.asked = False
        """Whether it was asked to stop."""
        self.saves = False
        """Whether there is something to save first: then the work is to look at `asked`, and is not interrupted."""
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # which has ended already
            os._exit(AGAIN)
        self._hears()
        gc.disable()  # looking for cycles among what is imported takes a quarter of that time, and finds none
        Child.own = self
        if forwards_logs:
            root = logging.getLogger(ROOT)
            root.handlers, root.propagate = [_ForwardingHandler()], False

    @classmethod
    def get(cls) -> Child:
        """The instance of this process, which must be supervised."""
        assert cls.own is not None
        return cls.own

    @classmethod
    def is_restarted(cls) -> bool:
        """Whether this process replaces one that failed."""
        return cls.own is not None and cls.own.attempt > 0

    def imported(self) -> None:
        """What is heavy is there: cycles are looked for from here on, and not among that."""
        gc.freeze()
        gc.enable()

    def _hears(self) -> None:
        for number in (signal.SIGINT, signal.SIGTERM):
            if number == signal.SIGTERM or signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, self._stop)

    def _stop(self, number: int, frame: FrameType | None) -> None:
        """The first signal counts: a terminal sends it to parent and child, and the parent passes it on."""
        if self.asked:
            return
        self.asked = True
        if not self.saves:
            raise KeyboardInterrupt

    def ends(self, outcome: Outcome) -> None:
        """Nothing is left to stop: a signal that comes late changes nothing."""
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.SIG_IGN)
        self.tell(outcome)

    def tell(self, word: Began | Said | Outcome) -> None:
        """Says `word` to the parent, from any thread."""
        with self._lock:
            self._link.send(word)

    @contextmanager
    def restart_on_error(self, started: Began) -> Iterator[None]:
        """Has the supervisor restart this process if it dies in the block, or the block raises a retryable error."""
        self._hears()  # a library may have replaced them
        self.tell(started)
        try:
            yield
        except Exception as error:
            if not is_retryable(error) or self.asked or self.attempt >= started.max_failures:
                raise
            text = str(error) if isinstance(error, LmrayError) else f"{type(error).__name__}: {error}"
            logger.warning(f"{text}\nanother goes on from what is saved")
            raise SystemExit(AGAIN) from None


class _ForwardingHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        try:
            Child.get().tell(Said(self.format(record), record.levelno, record.name))
        except Exception:
            self.handleError(record)
