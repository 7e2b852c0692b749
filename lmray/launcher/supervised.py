"""This process as the child of `lmray.launcher.supervisor`: it ends with its parent, stops when asked, and may fail.

Brings in nothing heavy: a child begins with this, and is asked to stop from the first moment on.
"""

from __future__ import annotations

import ctypes
import gc
import os
import signal
import threading
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from types import FrameType
from typing import ClassVar, TypeVar

from lmray.errors import CheckpointError, LmrayError
from lmray.launcher.supervisor import AGAIN, Began, Outcome, Said
from lmray.storage.retry import say_on_stderr

T = TypeVar("T")
_PR_SET_PDEATHSIG = 1
"""Its number in Linux's prctl.h."""


class Child:
    """What this process knows of itself. To be made in its main thread, as soon as it runs."""

    own: ClassVar[Child | None] = None
    """None in a process that is no such child."""

    def __init__(self, link: Connection, *, parent: int, attempt: int, scratch: Path, talks: bool):
        self.attempt, self.scratch, self._link, self._talks = attempt, scratch, link, talks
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

    def say(self, text: str) -> None:
        """One line for people, who may read elsewhere than at this process's stderr."""
        if self._talks:
            self.tell(Said(text))
        else:
            say_on_stderr(text)

    def tell(self, word: Began | Said | Outcome) -> None:
        """Says `word` to the parent, from any thread."""
        with self._lock:
            self._link.send(word)

    def attempted(self, began: Began, work: Callable[[], T]) -> T:
        """What `work` gives. Where it fails and another attempt may succeed, or this process dies, its parent starts
        another, which is to go on."""
        self._hears()  # whoever set other handlers meanwhile
        self.tell(began)
        try:
            return work()
        except Exception as error:
            # Wrong input stays wrong, a diverged run diverges again, and a store was waited for long enough.
            lasting = isinstance(error, CheckpointError) or (isinstance(error, LmrayError) and error.final)
            if lasting or self.asked or self.attempt >= began.max_failures:
                raise
            found = str(error) if isinstance(error, LmrayError) else f"{type(error).__name__}: {error}"
        self.say(f"warning: {found}\nanother goes on from what is saved")
        raise SystemExit(AGAIN)
