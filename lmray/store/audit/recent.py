"""The end of the audit log, for a process that shows it again and again."""

from __future__ import annotations

import json
import threading
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

from lmray.store.audit.log import HEAD, LOG, Entry, format_time, to_key
from lmray.store.storage.store import Store, read_all

ENTRIES_PER_READ = 32


class RecentEntries:
    """The entries of the last `period_s`, and at least the last `num_entries`. Entries never change, so each is read
    once, and no older one at all. Thread-safe."""

    def __init__(self, store: Store, *, period_s: float, num_entries: int):
        self._store = store
        self._period_s = period_s
        self._num_entries = num_entries
        self._lock = threading.Lock()
        self._entries: list[Entry] = []
        self._last_key = ""

    def read(self) -> list[Entry]:
        """Newest first, without corrupt entries."""
        with self._lock:
            since = format_time(datetime.now(UTC) - timedelta(seconds=self._period_s))
            if not self._last_key:
                self._read_back(since)

            keys = self._store.list_after(LOG, self._last_key)
            self._entries = self._read_entries(keys[::-1]) + self._entries
            self._last_key = max(keys, default=self._last_key)
            while len(self._entries) > self._num_entries and self._entries[-1].time < since:
                self._entries.pop()
            return list({entry.id: entry for entry in self._entries}.values())  # one may have been appended twice

    def _read_back(self, since: str) -> None:
        """Reads from the head backward. Without a head, `read` lists the whole log."""
        try:
            head = int(json.loads(self._store.get(HEAD) or b"")["sequence"])
        except (ValueError, TypeError, KeyError):
            return

        entries: list[Entry] = []
        for newest in range(head, 0, -ENTRIES_PER_READ):
            sequences = range(newest, max(0, newest - ENTRIES_PER_READ), -1)
            found = self._read_entries([to_key(sequence) for sequence in sequences])
            entries += found
            if not found or (len(entries) >= self._num_entries and entries[-1].time < since):
                break
        if entries:
            self._entries = entries
            self._last_key = to_key(entries[0].sequence)

    def _read_entries(self, keys: Sequence[str]) -> list[Entry]:
        contents = read_all(self._store, keys).values()
        return [entry for content in contents if (entry := Entry.decode(content)) is not None]
