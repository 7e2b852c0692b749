"""The `Store` interface for all persistent data, with keys like `artifacts/NAME/stages.json`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Protocol

from lmray.config.places import store_place
from lmray.store.storage.bucket_store import DEFAULT_RETRY, BucketStore
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import check_writable
from lmray.store.storage.listings import FolderEntries
from lmray.store.storage.retry import Retry

MAX_CONCURRENT_READS = 16
"""Concurrent reads from a store; they hide the per-request latency of a bucket."""


class NamedJob(Protocol):
    """The fields of a job that locate its run folder."""

    @property
    def name(self) -> str: ...

    @property
    def storage(self) -> str | None: ...


class KeyListing(Protocol):
    """Queries about keys that do not read their content."""

    def list(self, prefix: str) -> Sequence[str]:
        """Sorted keys below folder `prefix`, without hidden ones (whose last part starts with a dot)."""
        ...

    def folders(self, prefix: str) -> Sequence[str]:
        """Sorted names of the direct subfolders of `prefix`."""
        ...

    def stamp(self, key: str) -> tuple[int | str, ...] | None:
        """A value that changes whenever the content of `key` does, or None if `key` is missing. Its first item is the
        modification time in ns since the epoch, its last the size in bytes."""
        ...


class Store(KeyListing, Protocol):
    """A key-value store. Keys are relative paths with `/`; every write is atomic."""

    root: Path
    """Local folder that holds run folders: the store itself on a file system, a mirror for a bucket."""
    location: str
    """The absolute path or URL of the store, as in a job's `storage`."""

    def get(self, key: str) -> bytes | None:
        """The content of `key`, or None."""
        ...

    def put(self, key: str, content: bytes | Path) -> None:
        """Sets `key` to `content` (bytes, or a file to copy)."""
        ...

    def limit_memory(self) -> Store:
        """This store with slower transfers that hold little of a large file in memory, for a server."""
        ...

    def fetch(self, key: str, path: Path) -> bool:
        """Copies the content of `key` to the new local file `path`; returns False if `key` is missing."""
        ...

    def digest(self, key: str) -> str | None:
        """SHA-256 of the content of `key`, computed on each call, or None."""
        ...

    def sizes(self, prefix: str) -> dict[str, int]:
        """The size in bytes of each key of `list`."""
        ...

    def list_stamps(self, prefix: str) -> dict[str, tuple[int | str, ...]]:
        """The `stamp` of everything below folder `prefix`, by key. Unlike `list`, it has hidden files and links."""
        ...

    def list_after(self, prefix: str, key: str) -> Sequence[str]:
        """The keys of `list` that sort after `key`. A bucket does not send the others."""
        ...

    def scan(self, prefix: str) -> FolderEntries:
        """The direct entries of folder `prefix`. Unlike `folders`, it has a bucket list nothing that lies deeper."""
        ...

    def snapshot(self, prefix: str) -> KeyListing:
        """A listing of folder `prefix` that answers many queries without one bucket request each."""
        ...

    def compare_and_swap(self, key: str, expected: bytes | None, content: bytes) -> bool:
        """Sets `key` if it still holds `expected` (None: is missing); returns whether it did."""
        ...

    def copy(self, key: str, target: str) -> None:
        """Gives `target` the content of `key`. A folder needs no free space for that, if it has hard links."""
        ...

    def remove(self, *keys: str) -> None:
        """Removes `keys`, ignoring missing ones. A key ending in `/` removes that folder, including hidden keys."""
        ...

    def check_writable(self) -> None:
        """Raises CapacityError if the store is not writable, or a bucket ignores conditional writes."""
        ...


def open_store(location: str | None = None, *, retry: Retry | None = DEFAULT_RETRY) -> Store:
    """Opens the store at `location`, a folder or URL (default: `$LMRAY_STORE`, else `~/.lmray/store`). Without `retry`,
    a bucket outage is an immediate OSError, as for a folder. Raises ConfigError for an invalid URL."""
    location = location or store_place()
    if "://" in location:
        return BucketStore(location, retry=retry)
    return FileStore(Path(location).expanduser().absolute())


def check_run_writable(job: NamedJob) -> None:
    """Raises CapacityError if `job` cannot write its run, and OSError if its bucket does not respond."""
    open_store(job.storage, retry=None).check_writable()
    check_writable(run_folder(job))


def read_all(store: Store, keys: Iterable[str]) -> dict[str, bytes]:
    """Reads `keys` concurrently, omitting missing ones."""
    keys = list(keys)
    with ThreadPoolExecutor(MAX_CONCURRENT_READS) as pool:
        contents = zip(keys, pool.map(store.get, keys), strict=True)
        return {key: content for key, content in contents if content is not None}


def run_folder(job: NamedJob) -> Path:
    """The local run folder of `job`."""
    return open_store(job.storage).root / "runs" / job.name
