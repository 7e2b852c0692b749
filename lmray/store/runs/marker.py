"""Proves that a worker has its driver's store: the driver writes a marker file, and the worker looks for it.

Without that, a worker would write its results to its own node's disk, and they would be lost with that node. An
endpoint's replica would miss every promotion and every key.
"""

from __future__ import annotations

import os
import platform
import re
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from lmray.common.folders import make_folder
from lmray.errors import UnsharedStoreError
from lmray.store.audit.log import ACTOR_VARIABLE, get_default_actor
from lmray.store.runs.git_commit import COMMIT_VARIABLE, find_git_commit
from lmray.store.runs.storage import RunStorage
from lmray.store.storage.files import write_atomic

MARKER_PREFIX = ".driver-"
_REFUSAL = re.compile(r"a worker on \S* does not see .* of the driver on .*")


@dataclass(frozen=True)
class StoreMarker:
    """What a driver tells its workers about a run's storage."""

    location: str
    host: str
    file_name: str | None
    """The marker in the run folder. A bucket needs none, since its URL identifies it."""
    actor: str = field(default_factory=get_default_actor)
    """For whom the driver works."""
    commit: str | None = field(default_factory=find_git_commit)
    """The git commit of the driver's user, for the recipe of a version."""

    def adopt_actor(self) -> None:
        """Has this worker act for the driver's user, and not for the user who started its node. Ray gives a worker
        process to one job only."""
        if self.actor != get_default_actor():
            os.environ[ACTOR_VARIABLE] = self.actor
        if self.commit is not None and self.commit != find_git_commit():
            os.environ[COMMIT_VARIABLE] = self.commit

    def check(self, storage: RunStorage) -> None:
        """Raises UnsharedStoreError unless `storage`, as a worker has opened it, is the driver's. Writes nothing."""
        if self._matches(storage):
            return

        found = f"a worker on {platform.node()} does not see {self.location} of the driver on {self.host}"
        if storage.location != self.location:
            found += f", and would write to {storage.location}"
        raise _make_error(found)

    def _matches(self, storage: RunStorage) -> bool:
        if self.file_name is None:
            return storage.location == self.location
        try:
            return storage.is_shared and (storage.folder / self.file_name).is_file()
        except PermissionError:  # the path leads into the home of another user of this node
            return False


@dataclass(frozen=True)
class EndpointMarker:
    """What a driver tells an endpoint's replicas about its store.

    Replicas start long after their driver has gone, and beside those of later drivers. So the marker file stays, and
    holds a time that each deployment raises. An older copy of the store has an earlier time.
    """

    store: str
    endpoint: str
    host: str
    time_ns: int

    def check(self, role: str) -> None:
        """Raises UnsharedStoreError unless this process, the `role` of the endpoint, sees the driver's store."""
        if _read_time_ns(_get_endpoint_path(self.store, self.endpoint)) < self.time_ns:
            raise _make_error(f"a {role} on {platform.node()} does not see {self.store} of the driver on {self.host}")


def write_endpoint_marker(store: str, endpoint: str) -> EndpointMarker | None:
    """Returns None for a bucket, whose URL identifies it, and for a read-only store that has no marker."""
    if "://" in store:
        return None

    path = _get_endpoint_path(store, endpoint)
    with suppress(OSError):  # an endpoint also serves from a store that it cannot write
        write_atomic(path, str(max(time.time_ns(), _read_time_ns(path) + 1)))
    time_ns = _read_time_ns(path)
    return EndpointMarker(store, endpoint, platform.node(), time_ns) if time_ns else None


def _get_endpoint_path(store: str, endpoint: str) -> Path:
    return Path(store, ".drivers", endpoint)


def _read_time_ns(path: Path) -> int:
    try:
        return int(path.read_bytes())
    except (OSError, ValueError):
        return 0


def find_unshared_error(traceback: str) -> UnsharedStoreError | None:
    """The error of `StoreMarker.check`, from the text of a worker's traceback."""
    match = _REFUSAL.search(traceback)
    return _make_error(match[0]) if match else None


def _make_error(found: str) -> UnsharedStoreError:
    allowed = "a bucket, or a folder that the head and all workers mount"
    hint = "add `storage=s3://BUCKET/PATH` or `storage=/SHARED/FOLDER` to the command, or set LMRAY_STORE on every node"
    return UnsharedStoreError("storage", found, allowed=allowed, hint=hint)


def write_marker(storage: RunStorage, name: str) -> StoreMarker:
    """Writes a marker that stays."""
    if not storage.is_shared:
        return StoreMarker(storage.location, platform.node(), None)
    path = storage.folder / f"{MARKER_PREFIX}{name}"
    make_folder(path.parent)
    if not path.exists():  # it may be a colleague's
        path.touch()
    return StoreMarker(storage.location, platform.node(), path.name)


@contextmanager
def mark_store(storage: RunStorage) -> Iterator[StoreMarker]:
    """Keeps a marker in the run folder during the block, for workers that start late too. Requires the write lock."""
    try:
        # A new name is in no copy of the store, and in no NFS client's cache of missing files.
        yield write_marker(storage, secrets.token_hex(8))
    finally:
        with suppress(OSError):  # the next attempt removes it, as this one removes those of killed drivers
            for path in storage.folder.glob(f"{MARKER_PREFIX}*"):
                path.unlink()
