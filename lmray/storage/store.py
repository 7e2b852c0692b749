"""The storage port: a few verbs over keys like `artifacts/NAME/stages.json`; everything that lasts goes through it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Protocol

from lmray.config.places import store_place
from lmray.storage.bucket_store import WAITING, BucketStore
from lmray.storage.file_store import FileStore
from lmray.storage.files import check_writable
from lmray.storage.retry import Patience

READERS = 16
"""Files of a store that are read at a time: a bucket takes its time for each."""


class HasRuns(Protocol):
    """What of a job says where it runs."""

    @property
    def name(self) -> str: ...

    @property
    def storage(self) -> str | None: ...


class Listed(Protocol):
    """What can be known without reading a file."""

    def list(self, prefix: str) -> Sequence[str]:
        """Keys below folder `prefix`, sorted, but for hidden ones, whose last part starts with a dot."""
        ...

    def folders(self, prefix: str) -> Sequence[str]:
        """Names of the folders right below folder `prefix`, sorted."""
        ...

    def stamp(self, key: str) -> tuple[int | str, ...] | None:
        """Something that is another whenever `key` holds something else, without reading it. It begins with the time it
        was written, in ns since 1970, and ends with its bytes. None where it is missing."""
        ...


class Store(Listed, Protocol):
    """Keys are relative paths with `/`. Every write is seen whole or not at all."""

    root: Path
    """Folder of this machine where programs work on their run folders; a store in a folder has them there for good."""
    place: str
    """What names this store to another process, as a job's `storage`: the folder's absolute path, or the URL."""

    def get(self, key: str) -> bytes | None:
        """The content of `key`, or None."""
        ...

    def put(self, key: str, content: bytes | Path) -> None:
        """Sets `key` to `content` (bytes, or a file to copy)."""
        ...

    def fetch(self, key: str, path: Path) -> bool:
        """Brings the content of `key` into the new file `path` of this machine; False where there is none."""
        ...

    def digest(self, key: str) -> str | None:
        """SHA-256 of what `key` holds, read anew, or None."""
        ...

    def sizes(self, prefix: str) -> dict[str, int]:
        """The keys of `list`, each with its bytes."""
        ...

    def listed(self, prefix: str) -> Listed:
        """All that there is to know of folder `prefix`, asked for at once: for who looks at many keys again and again,
        each of which is a request to a bucket."""
        ...

    def compare_and_swap(self, key: str, expected: bytes | None, content: bytes) -> bool:
        """Sets `key` if it still holds `expected` (None: nothing); says whether it did."""
        ...

    def remove(self, *keys: str) -> None:
        """Removes `keys`; of one with a `/` at its end, all that is below that folder, hidden keys too. What is not
        there is no error."""
        ...

    def check_writable(self) -> None:
        """Raises CapacityError where nothing can be written, or a bucket ignores conditional writes."""
        ...


def open_store(place: str | None = None, *, patience: Patience | None = WAITING) -> Store:
    """The store at `place`, a folder or a URL. Empty: `$LMRAY_STORE`, else `~/.lmray/store`. Raises ConfigError for a
    URL of no bucket.

    `patience` waits for a bucket that is away; with None that is an OSError at once, as with a folder."""
    place = place or store_place()
    if "://" in place:
        return BucketStore(place, patience=patience)
    return FileStore(Path(place).expanduser().absolute())


def check_place(job: HasRuns) -> None:
    """Raises CapacityError where `job` cannot write its run, and an OSError where its bucket does not answer."""
    open_store(job.storage, patience=None).check_writable()
    check_writable(run_folder(job))


def read_all(store: Store, keys: Iterable[str]) -> dict[str, bytes]:
    """What `keys` hold, several read at a time; those that are gone are left out."""
    keys = list(keys)
    with ThreadPoolExecutor(READERS) as pool:
        return {key: held for key, held in zip(keys, pool.map(store.get, keys), strict=True) if held is not None}


def run_folder(job: HasRuns) -> Path:
    """Where a job of any kind runs on this machine: below its store, by name."""
    return open_store(job.storage).root / "runs" / job.name
