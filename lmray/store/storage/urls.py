"""The whole URLs of stored jobs. Each is in one file below `urls/`, which no report, download or export includes.

A stored job has only the short forms of `lmray.common.redaction`, and gets its URLs back from here when it runs again.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import TypeVar

from lmray.common.redaction import SHORT_URL, map_texts, shorten_url, shorten_urls
from lmray.errors import LmrayError
from lmray.store.storage.store import Store, open_store, read_all

T = TypeVar("T")
FOLDER = "urls"
_FILE_NAME = re.compile(r"[0-9a-f]{16}")


def store_urls(tree: T, store: Store | str | None) -> T:
    """Returns the job `tree` with short URLs, after writing the whole URLs to `store`, which may be a location."""
    urls: dict[str, str] = {}
    shortened = shorten_urls(tree, urls)
    if urls:
        opened = open_store(store) if store is None or isinstance(store, str) else store
        for short, url in urls.items():
            opened.put(_get_key(short), url.encode())
    return shortened


def restore_urls(tree: T, storage: str | None, near: Path | None = None) -> T:
    """Returns the job `tree` with the whole URLs in place of the short ones. A URL that is not found stays short.

    Args:
        tree: A job, or a part of one.
        storage: The store in which to look.
        near: The file that holds `tree`. The store that contains the file comes first, since it may have been moved.
    """

    def restore(key: str, text: str) -> str:
        if not SHORT_URL.fullmatch(text):
            return text
        for content in _read_candidates(_get_key(text), storage, near):
            url = content.decode(errors="replace")
            if shorten_url(url) == text:
                return url
        return text

    return map_texts(tree, restore)


def _read_candidates(key: str, storage: str | None, near: Path | None) -> Iterator[bytes]:
    if near is not None:
        for folder in near.resolve().parents:
            with suppress(OSError):
                yield (folder / key).read_bytes()
    with suppress(OSError, LmrayError):  # a laptop cannot open the cluster's store; the submitted job looks again
        yield open_store(storage, retry=None).get(key) or b""


def list_unused_urls(store: Store, keys: Iterable[str], job_patterns: Collection[str]) -> list[str]:
    """The files of URLs among `keys`, which are those that remain in `store`, that no stored job among them names.
    The key of a stored job ends with one of `job_patterns`."""
    keys = list(keys)
    unused = {key for key in keys if key.startswith(f"{FOLDER}/") and _FILE_NAME.fullmatch(key.partition("/")[2])}
    if not unused:
        return []

    jobs = [key for key in keys if any(map(PurePosixPath(key).match, job_patterns))]
    for content in read_all(store, jobs).values():
        unused -= {_get_key(match[0]) for match in SHORT_URL.finditer(content.decode(errors="replace"))}
    return sorted(unused)


def _get_key(short: str) -> str:
    match = SHORT_URL.match(short)
    assert match is not None
    return f"{FOLDER}/{match['digest']}"
