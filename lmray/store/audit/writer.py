"""Writes a server's audit entries and usage from a thread, so that no request waits for the store."""

from __future__ import annotations

import secrets
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable

from lmray.common.logs import get_logger
from lmray.errors import LmrayError
from lmray.store.audit.log import AuditLog, Entry, warn_unrecorded
from lmray.store.audit.usage import Usage, close_abandoned_usage, close_usage, make_usage_entry, save_usage
from lmray.store.storage.store import Store

FLUSH_INTERVAL_S = 10.0
"""A killed process loses at most the usage of this time. Entries are written at once."""
MAX_PENDING_ENTRIES = 10_000
"""Entries held while the store is unavailable; further ones go to the process's log."""
DAY_S = 86_400
logger = get_logger(__name__)


class AuditWriter:
    """The audit entries and usage of one process of `endpoint`. What the store refuses is kept for the next flush."""

    def __init__(self, store: Store, endpoint: str, *, clock: Callable[[], float] = time.time):
        self._store = store
        self._endpoint = endpoint
        self._clock = clock
        self._id = secrets.token_hex(8)
        self._pending: deque[Entry] = deque()
        self._usage: dict[int, dict[tuple[str, str], Usage]] = {}
        """Day since the epoch -> key and model -> totals."""
        self._saved: dict[int, list[Usage]] = {}
        self._today = self._swept_day = 0
        self._counting = threading.Lock()
        self._flushing = threading.Lock()
        self._wake = threading.Event()
        self._is_failing = False
        self._thread: threading.Thread | None = None

    def add(self, entry: Entry) -> None:
        """Queues `entry`."""
        if len(self._pending) >= MAX_PENDING_ENTRIES:
            warn_unrecorded(entry, "too many are waiting for the store")
            return
        self._pending.append(entry)
        with self._counting:
            self._start()
        self._wake.set()

    def count(self, usage: Usage) -> None:
        """Adds `usage` to today's."""
        with self._counting:
            totals = self._usage.setdefault(self._get_today(), {})
            group = (usage.key, usage.model)
            totals[group] = totals[group] + usage if group in totals else usage
            self._start()

    def flush(self, *, final: bool = False) -> None:
        """Writes what has changed, and closes the usage of past days; if `final`, today's too."""
        with self._flushing:
            try:
                while self._pending:
                    AuditLog(self._store).append(self._pending[0])
                    self._pending.popleft()
                self._flush_usage(final)
            except (OSError, LmrayError) as error:
                if not self._is_failing:
                    logger.warning("the audit log cannot be written; entries and usage wait in memory: %s", error)
                self._is_failing = True
            else:
                self._is_failing = False

    def close(self) -> None:
        """The final flush. What it cannot write goes to the process's log."""
        self.flush(final=True)
        with self._flushing, self._counting:
            usage = [self._make_entry(day, list(totals.values())) for day, totals in self._usage.items()]
            for entry in (*self._pending, *usage):
                warn_unrecorded(entry, "the server stops")
            self._pending.clear()
            # Later counts start from zero.
            self._usage = {}
            self._saved = {}
            self._id = secrets.token_hex(8)

    def _flush_usage(self, final: bool) -> None:
        with self._counting:
            today = self._get_today()
            days = {day: list(totals.values()) for day, totals in self._usage.items()}
        for day, usage in days.items():
            if final or day < today:
                close_usage(self._store, self._make_entry(day, usage))
                with self._counting:
                    del self._usage[day]
                self._saved.pop(day, None)
            elif usage != self._saved.get(day):
                save_usage(self._store, self._make_entry(day, usage))
                self._saved[day] = usage
        if days and self._swept_day != today:
            close_abandoned_usage(self._store, before_day=_format_day(today - 1))  # yesterday's may have a live writer
            self._swept_day = today

    def _get_today(self) -> int:
        """Never goes back, even if the clock does: a closed day must not be counted from zero again."""
        self._today = max(self._today, int(self._clock() // DAY_S))
        return self._today

    def _make_entry(self, day: int, usage: list[Usage]) -> Entry:
        return make_usage_entry(self._endpoint, _format_day(day), self._id, usage)

    def _start(self) -> None:
        if self._thread is None:
            arguments = (weakref.ref(self), self._wake)
            self._thread = threading.Thread(target=_flush_forever, args=arguments, name="lmray-audit", daemon=True)
            self._thread.start()


def _format_day(day: int) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(day * DAY_S))


def _flush_forever(reference: weakref.ref[AuditWriter], wake: threading.Event) -> None:
    """Flushes until the writer is garbage collected."""
    while True:
        wake.wait(FLUSH_INTERVAL_S)
        wake.clear()
        if (writer := reference()) is None:
            return
        try:
            writer.flush()
        except Exception:  # otherwise nothing would be recorded anymore
            logger.exception("the audit log was not flushed")
        del writer
