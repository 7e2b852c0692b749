"""Listings for a process that polls a store: what they cost in a minute does not grow with the folder."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

PAGE_KEYS = 1000
"""The keys that a bucket lists in one request."""
PAGE_INTERVAL_S = 3.0
"""A `PacedListing` lists about one page in this time."""
NUM_NEWEST = 250
"""The keys that `NewestKeys` lists at first; more than any view shows."""


@dataclass(frozen=True)
class FolderEntries:
    """What lies directly in a folder, hidden entries included."""

    stamps: Mapping[str, tuple[int | str, ...]]
    """The `stamp` of each file, by its name."""
    folders: Sequence[str]
    """The sorted names of the subfolders. A server with real folders (SeaweedFS) also lists those that were emptied."""


class OrderedListing(Protocol):
    """The part of a `Store` that `NewestKeys` needs."""

    def list_after(self, prefix: str, key: str) -> Sequence[str]: ...


class PacedListing:
    """Repeats a listing the less often the longer it is. One that fits into a page is always current."""

    def __init__(self, list_: Callable[[], Sequence[str]]):
        self._list = list_
        self._names: Sequence[str] = ()
        self._due = 0.0

    def get(self) -> Sequence[str]:
        if time.monotonic() >= self._due:
            self._names = self._list()
            self._due = time.monotonic() + len(self._names) // PAGE_KEYS * PAGE_INTERVAL_S
        return self._names


class NewestKeys:
    """Lists folders whose keys sort by time, newest first. A bucket lists only in ascending order, so this remembers
    where the newest keys of each folder began. That is a mere hint: every listing is complete and current."""

    def __init__(self, store: OrderedListing):
        self._store = store
        self._cursors: dict[str, str] = {}

    def iterate(self, prefix: str) -> Iterator[str]:
        """The keys below `prefix`. The older ones are listed only if the caller gets to them."""
        cursor = self._cursors.get(prefix, "")
        newest = self._store.list_after(prefix, cursor)
        if len(newest) > NUM_NEWEST:
            self._cursors[prefix] = newest[-NUM_NEWEST - 1]
        yield from reversed(newest)

        if cursor:
            older = [key for key in self._store.list_after(prefix, "") if key <= cursor]
            if len(newest) < NUM_NEWEST:  # some were removed
                self._cursors.pop(prefix, None)
            yield from reversed(older)
