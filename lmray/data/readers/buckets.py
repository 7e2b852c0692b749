"""A bucket as a read-only fsspec file system.

obstore has such an adapter too, but it holds a whole file in memory, and its errors quote signed request URLs.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from fsspec import AbstractFileSystem

from lmray.errors import RemoteError
from lmray.store.storage.bucket_store import BucketStore
from lmray.store.storage.retry import StoreUnavailableError


class BucketFileSystem(AbstractFileSystem):
    """The bucket at `location`, like `s3://BUCKET`. Paths are `BUCKET/KEY`, as those of fsspec's drivers."""

    cachable = False  # the environment's credentials may change

    def __init__(self, location: str):
        super().__init__()
        self._scheme = location.partition("://")[0]
        # A wrong address fails at once, whereas a download that has begun waits through an outage.
        self._store = BucketStore(location, retry=None)
        self._retrying_store = BucketStore(location)

    def unstrip_protocol(self, name: str) -> str:
        return f"{self._scheme}://{name}"

    def ls(self, path: str, detail: bool = True, **kwargs: object) -> list[Any]:
        with self._reporting_outage():
            entries = self._store.scan(_get_key(path))
        found = [_describe_file(f"{path}/{name}", stamp) for name, stamp in entries.stamps.items()]
        found += [_describe_folder(f"{path}/{name}") for name in entries.folders]
        return found if detail else [entry["name"] for entry in found]

    def info(self, path: str, **kwargs: object) -> dict[str, Any]:
        key = _get_key(path)
        with self._reporting_outage():
            stamp = self._store.stamp(key) if key else None

        # An empty object may stand for a folder, as in Azure's hierarchical namespace.
        if (stamp is None or stamp[-1] == 0) and self.ls(path):
            return _describe_folder(path)
        if stamp is None:
            raise FileNotFoundError(self.unstrip_protocol(path))
        return _describe_file(path, stamp)

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **kwargs: object) -> bytes:
        content = self._retrying_store.get(_get_key(path))
        if content is None:
            raise FileNotFoundError(self.unstrip_protocol(path))
        return content[start:end]

    def get_file(self, rpath: str, lpath: str | None = None, *args: object, **kwargs: object) -> None:
        assert lpath is not None
        if not self._retrying_store.fetch(_get_key(rpath), Path(lpath)):
            raise FileNotFoundError(self.unstrip_protocol(rpath))

    @contextmanager
    def _reporting_outage(self) -> Iterator[None]:
        """fsspec takes an OSError for an empty folder, so an outage would silently drop that folder's rows."""
        try:
            yield
        except StoreUnavailableError as error:
            hint = "check the address and the network, and try again"
            raise RemoteError(self._store.location, str(error), hint=hint) from None


def _get_key(path: str) -> str:
    return path.partition("/")[2]


def _describe_file(path: str, stamp: tuple[int | str, ...]) -> dict[str, Any]:
    modified_ns, etag, size = stamp
    return {"name": path, "type": "file", "size": size, "ETag": etag, "mtime": modified_ns}


def _describe_folder(path: str) -> dict[str, Any]:
    return {"name": path, "type": "directory", "size": 0}
