"""Downloads URLs once into lmray's cache, from a bucket or over any `fsspec` protocol (http, https, ...)."""

from __future__ import annotations

import hashlib
import os
import re
import time
from collections.abc import Iterable, Mapping
from dataclasses import replace
from email.utils import mktime_tz, parsedate_tz
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit

import fsspec
from filelock import FileLock

from lmray.common.folders import make_folder
from lmray.common.redaction import REDACTED, SHORT_URL, shorten_url
from lmray.config.paths import is_partition
from lmray.config.places import data_cache_root
from lmray.data.readers.buckets import BucketFileSystem
from lmray.data.readers.encodings import get_file_type
from lmray.data.readers.files import SUFFIXES
from lmray.data.readers.folder_splits import Split
from lmray.data.readers.folders import Listing, find_glob_root, select_in_folder, select_matches
from lmray.data.readers.partitions import find_partitions
from lmray.data.readers.table_formats import check_not_in_table
from lmray.errors import ConfigError, DataError, LmrayError
from lmray.store.storage.bucket_store import is_bucket_url, split_bucket_url
from lmray.store.storage.cache_use import mark_in_use
from lmray.store.storage.files import make_temporary_path

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

_URL = re.compile(r"[a-z][a-z0-9+.-]*://", re.IGNORECASE)
_VERSION_KEYS = ("ETag", "etag", "Content-MD5", "md5Hash", "Last-Modified", "LastModified", "mtime", "size")
"""Metadata keys that change with a file's content, across file systems."""


def is_url(source: str) -> bool:
    return bool(_URL.match(source))


def download(url: str, split: Split | None = None) -> Listing:
    """Downloads the files of `url`. Except over http, it may be a glob, or a folder of which `split` selects files.

    Files are cached by URL and version (ETag, date, size), so changed data is downloaded again. A file that has only a
    size is downloaded each time. Raises DataError if the download fails.
    """
    where = f"data source `{shorten_url(url)}`"
    if SHORT_URL.fullmatch(url) or REDACTED in url:
        hint = "replace it in the job with the whole URL; only the store of the job's run knows that"
        raise DataError(where, "is the redacted form of a URL, as reports and stored jobs have it", hint=hint)

    try:
        filesystem, path = _open_filesystem(url)
        remote = _list_files(url, filesystem, path, split)
        copies = {file: _download_cached(filesystem, remote.urls[file], where) for file in remote.files}
        partitions = {copy: remote.partitions[file] for file, copy in copies.items()}
        urls = {copy: filesystem.unstrip_protocol(remote.urls[file]) for file, copy in copies.items()}
        return Listing(tuple(copies.values()), remote.notes, partitions, urls)
    except (ConfigError, DataError):
        raise
    except LmrayError as error:
        raise DataError(where, f"could not be downloaded: {error.found}", hint=error.hint) from None
    except ImportError as error:
        raise DataError(where, f"a library is missing: {error}", hint="install it, or use a local file") from None
    except Exception as error:  # every protocol has its own exception types
        reason = next(iter(str(error).splitlines()), "")
        reason = reason.replace(url, shorten_url(url))
        hint = "check the address and the network, or use a local file"
        raise DataError(where, f"could not be downloaded: {type(error).__name__}: {reason}", hint=hint) from None


def _open_filesystem(url: str) -> tuple[fsspec.AbstractFileSystem, str]:
    """The file system of `url`, and the path in it. A bucket is read with the client and the credentials of stores."""
    if not is_bucket_url(url):
        return fsspec.url_to_fs(url)
    location, _ = split_bucket_url(url, where="data source")
    return BucketFileSystem(location), url.partition("://")[2].rstrip("/")


def _list_files(url: str, filesystem: AbstractFileSystem, path: str, split: Split | None) -> Listing:
    """The remote files that `path` names. Their `urls` are as `filesystem` spells them, which a Path may not keep."""
    if _is_web(path):  # a web server has no listings
        if _get_suffix(path) not in SUFFIXES:
            found = f"unknown file type `{_get_suffix(path)}`"
            raise DataError(f"data source `{shorten_url(url)}`", found, allowed=" ".join(SUFFIXES))
        file = Path(unquote(urlsplit(path).path))
        return Listing((file,), (), find_partitions(file.parent, [file]), {file: path})

    if "*" in path:
        root = find_glob_root(Path(path))
        names, folders = _glob(filesystem, path)
        listing = select_matches(url, Path(path), list(names), folders, only_known_types=True)
    elif names := _list_folder(filesystem, path):
        root = Path(path)
        listing = select_in_folder(url, root, list(names), split)
    else:
        root = Path(path).parent
        names = {Path(path): path}
        listing = Listing((Path(path),))
    check_not_in_table(url, filesystem, root, listing.files)
    in_order = tuple(sorted(listing.files, key=names.__getitem__))  # as texts: the order of rows is in a run's digest
    return replace(listing, files=in_order, partitions=find_partitions(root, in_order), urls=names)


def _glob(filesystem: Any, pattern: str) -> tuple[dict[Path, str], list[Path]]:
    """The files that match, with those in the partition folders that do; and the folders that match."""
    matches = filesystem.glob(pattern, detail=True)
    folders = [name for name, info in matches.items() if info["type"] == "directory"]
    files = matches.keys() - set(folders)
    for folder in folders:
        if is_partition(Path(folder).name):
            files.update(filesystem.find(folder))
    return _index_files(files), [Path(folder) for folder in folders]


def _list_folder(filesystem: AbstractFileSystem, path: str) -> dict[Path, str]:
    """All files below `path`; none if it is a file. Spark's folders often have a file's name, like `out.parquet`."""
    if _get_suffix(path) in SUFFIXES and filesystem.isfile(path):
        return {}
    return _index_files(name for name in filesystem.find(path) if Path(name) != Path(path))


def _index_files(names: Iterable[str]) -> dict[Path, str]:
    return {Path(name): name for name in names if not name.endswith("/")}  # some tools write an object for a folder


def _download_cached(filesystem: AbstractFileSystem, path: str, where: str) -> Path:
    info = filesystem.info(path)
    version = {key: str(info[key]) for key in _VERSION_KEYS if info.get(key) is not None}
    name = filesystem.unstrip_protocol(path)
    digest = hashlib.sha256(f"{name} {sorted(version.items())}".encode()).hexdigest()
    file = data_cache_root() / "data" / f"{digest[:32]}{_get_suffix(path)}"
    mark_in_use(file)
    make_folder(file.parent)
    with FileLock(file.with_name(f".{file.name}.lock")):
        # A size alone does not tell whether a label was corrected.
        if not file.is_file() or version.keys() <= {"size"}:
            _wait_out_second(version)
            _fetch(filesystem, path, file, where)
    return file


def _wait_out_second(version: Mapping[str, str]) -> None:
    """A web server without ETags dates a file to the second. A copy that is made within that second could miss an edit
    that leaves the date as it is."""
    if version.keys() - {"size"} != {"Last-Modified"}:
        return
    date = parsedate_tz(version["Last-Modified"])
    if date is not None:
        remaining_s = mktime_tz(date) + 1.0 - time.time()
        time.sleep(min(max(remaining_s, 0.0), 1.0))


def _fetch(filesystem: AbstractFileSystem, path: str, file: Path, where: str) -> None:
    temporary = make_temporary_path(file)
    try:
        filesystem.get_file(path, str(temporary))
        size = filesystem.info(path).get("size")
        if size is not None and size != temporary.stat().st_size:
            raise DataError(where, f"received only {temporary.stat().st_size} of {size} bytes", hint="try again")
        os.replace(temporary, file)
    finally:
        temporary.unlink(missing_ok=True)


def _is_web(path: str) -> bool:
    return path.startswith(("http://", "https://"))


def _get_suffix(path: str) -> str:
    """In a bucket, `#` and `?` may be part of a folder's name."""
    suffix = get_file_type(path)
    return suffix if suffix in SUFFIXES and not _is_web(path) else get_file_type(unquote(urlsplit(path).path))
