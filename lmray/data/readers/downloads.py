"""Downloads URLs once into lmray's cache, over any `fsspec` protocol (http, https, s3, gs, ...)."""

from __future__ import annotations

import hashlib
import os
import re
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import fsspec
from filelock import FileLock

from lmray.config.places import data_cache_root
from lmray.data.readers.encodings import get_file_type
from lmray.data.readers.files import SUFFIXES, TABLES
from lmray.errors import DataError
from lmray.storage.cache_use import mark_in_use
from lmray.storage.files import make_temporary_path

_URL = re.compile(r"[a-z][a-z0-9+.-]*://", re.IGNORECASE)
_VERSION_KEYS = ("ETag", "etag", "Content-MD5", "md5Hash", "Last-Modified", "LastModified", "mtime", "size")
"""Metadata keys that change with a file's content, across file systems."""


def is_url(source: str) -> bool:
    return bool(_URL.match(source))


def download(url: str) -> dict[Path, str]:
    """Downloads `url` and returns local path -> URL. Except over http, `url` may be a glob or a folder.

    Files are cached by URL and version (ETag, date, size), so changed data is downloaded again. Raises DataError if the
    download fails.
    """
    where = f"data source `{url}`"
    try:
        filesystem, path = fsspec.url_to_fs(url)
        files = _list_files(filesystem, path, where)
        return {_download_cached(filesystem, file, where): filesystem.unstrip_protocol(file) for file in files}
    except DataError:
        raise
    except ImportError as error:
        raise DataError(where, f"a library is missing: {error}", hint="install it, or use a local file") from None
    except Exception as error:  # every protocol has its own exception types
        reason = next(iter(str(error).splitlines()), "")
        hint = "check the address and the network, or use a local file"
        raise DataError(where, f"could not be downloaded: {type(error).__name__}: {reason}", hint=hint) from None


def _list_files(filesystem: Any, path: str, where: str) -> list[str]:
    """The files that `path` names, sorted. A web server has no listings, so there `path` is a single file."""
    if _get_suffix(path) in SUFFIXES and "*" not in path:
        return [path]
    if path.startswith(("http://", "https://")):
        raise DataError(where, f"unknown file type `{_get_suffix(path)}`", allowed=" ".join(SUFFIXES))
    listed = filesystem.glob(path) if "*" in path else filesystem.find(path)
    files = sorted(file for file in listed if _get_suffix(file) in (SUFFIXES if "*" in path else TABLES))
    if not files:
        raise DataError(where, "names no data files", allowed=" ".join(SUFFIXES))
    return files


def _download_cached(filesystem: Any, path: str, where: str) -> Path:
    info = filesystem.info(path)
    version = {key: str(info[key]) for key in _VERSION_KEYS if info.get(key) is not None}
    name = filesystem.unstrip_protocol(path)
    digest = hashlib.sha256(f"{name} {sorted(version.items())}".encode()).hexdigest()
    file = data_cache_root() / "data" / f"{digest[:32]}{_get_suffix(path)}"
    mark_in_use(file)
    file.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(file.with_name(f".{file.name}.lock")):
        if not file.is_file():
            _fetch(filesystem, path, file, where)
    return file


def _fetch(filesystem: Any, path: str, file: Path, where: str) -> None:
    temporary = make_temporary_path(file)
    try:
        filesystem.get_file(path, str(temporary))
        size = filesystem.info(path).get("size")
        if size is not None and size != temporary.stat().st_size:
            raise DataError(where, f"received only {temporary.stat().st_size} of {size} bytes", hint="try again")
        os.replace(temporary, file)
    finally:
        temporary.unlink(missing_ok=True)


def _get_suffix(path: str) -> str:
    return get_file_type(unquote(urlsplit(path).path))
