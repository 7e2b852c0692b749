"""What fills this machine's cache, and the removal of the entries that nothing has used for a while."""

from __future__ import annotations

import os
import platform
import re
import stat
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from filelock import FileLock, Timeout
from huggingface_hub import constants as hub_constants

from lmray.common.logs import get_logger
from lmray.config.places import cache_root
from lmray.store.storage.cache_use import list_in_use, list_own_entries, release_own_entries
from lmray.store.storage.files import ABANDONED_AFTER_S, TRASH_SUFFIX, WRITER_LOCK, remove_tree
from lmray.store.storage.scratch import is_scratch_in_use, list_scratch_links, remove_scratch

EMBEDDED_IMAGES = "embedded_images"
ROWS = ("examples/*", "samples/*", "prompts/*")
"""Entries that may name files in EMBEDDED_IMAGES."""
MIRRORS = "mirrors of buckets"
HUB_MODELS = "Hub models"
EXPORTS = "unfinished exports"
"""The kind of the cache's links to the hidden folders of exports and downloads."""
KINDS = {
    "artifacts": ("artifacts/*",),
    "converted models": ("models/*/*", "adapters/*/*", "wheels/*"),
    "data": ("data/*", *ROWS, "tokenised/*", EMBEDDED_IMAGES),
    "teacher and image features": ("teachers/*/*", "images/*/*"),
    "vLLM's compile cache": ("vllm/*",),
    "plug-ins": ("plugins/*",),
    MIRRORS: ("buckets/*/runs/*", "buckets/*/endpoints/*/teams/*/cache/*", "buckets/*/endpoints/*/teams/*/content/*"),
}
"""Kind -> the globs of its entries. Nothing else in the cache is ever removed."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class CacheEntry:
    """A file or folder that is built, and removed, as a whole."""

    kind: str
    name: str
    """Its path below the cache; for a Hub model, its id."""
    num_bytes: int
    used_at: float
    """When it was last written or used, in seconds since the epoch."""
    is_in_use: bool = False

    @property
    def is_unfinished(self) -> bool:
        """Whether it is a part of an entry that is being built, or that a killed process was building."""
        return self.name.rpartition("/")[2].startswith(".")


@dataclass(frozen=True)
class CacheSurvey:
    """The cache of one machine."""

    host: str
    root: str
    entries: tuple[CacheEntry, ...]
    hub_models: tuple[CacheEntry, ...] = ()
    """They lie in Hugging Face's cache, which other programs use too, and are only shown."""


def survey_cache() -> CacheSurvey:
    """Measures every entry of this machine's cache."""
    root = cache_root()
    in_use = list_in_use(root)
    entries = []
    for kind, patterns in KINDS.items():
        for path in sorted(path for pattern in patterns for path in root.glob(pattern)):
            if _is_entry(path, kind):
                name = path.relative_to(root).as_posix()
                num_bytes, used_at = _measure(path)
                entries.append(CacheEntry(kind, name, num_bytes, used_at, name in in_use))
    for link in list_scratch_links():
        with suppress(FileNotFoundError):  # its export has just ended
            num_bytes, used_at = _measure(link.readlink())
            name = link.relative_to(root).as_posix()
            entries.append(CacheEntry(EXPORTS, name, num_bytes, used_at, is_scratch_in_use(link)))
    return CacheSurvey(platform.node(), str(root), tuple(entries), tuple(_list_hub_models()))


def choose_unused(
    entries: Iterable[CacheEntry], *, before: float, mirror: str | None, needed: Collection[str]
) -> list[CacheEntry]:
    """The entries that nothing has used since `before`. `mirror`: the name of the folder that mirrors the store, if it
    is a bucket; other buckets' mirrors stay, as their jobs are unknown. `needed`: what the store's jobs and endpoints
    need: runs' names, teams' ids of jobs and files, and the first digits of versions."""
    unused = []
    has_rows = False
    for entry in entries:
        parts = entry.name.split("/")
        if entry.kind == MIRRORS:
            is_needed = parts[1] != mirror or parts[-1] in needed or Path(entry.name).stem in needed
        else:
            is_needed = parts[0] == "artifacts" and parts[1][:12] in needed

        # Nothing marks an unfinished entry, so only its age shows that it was abandoned.
        limit = min(before, time.time() - ABANDONED_AFTER_S) if entry.is_unfinished else before
        is_old = entry.used_at < limit or entry.name.endswith(TRASH_SUFFIX)
        if is_old and not entry.is_in_use and not is_needed:
            unused.append(entry)
        elif f"{parts[0]}/*" in ROWS:
            has_rows = True
    return [entry for entry in unused if not (has_rows and entry.name == EMBEDDED_IMAGES)]


def remove_entries(entries: Iterable[CacheEntry]) -> list[CacheEntry]:
    """Removes those of a survey's `entries` that have not been used since, and returns them."""
    removed = []
    for entry in entries:
        try:
            if _remove_if_unused(cache_root(), entry):
                removed.append(entry)
        except (Timeout, FileNotFoundError):  # it is being built or written; or a node that shares the cache was first
            continue
        except OSError as error:  # another user's
            logger.warning("%s stays in the cache: %s", entry.name, error)
    return removed


@contextmanager
def discard_new_models() -> Iterator[None]:
    """Removes the artifacts and models that the block adds to the cache, unless another process uses them by then. For
    a process that needs nothing of the cache afterwards."""
    root = cache_root()
    patterns = {pattern: kind for kind in ("artifacts", "converted models") for pattern in KINDS[kind]}
    earlier = {path for pattern in patterns for path in root.glob(pattern)}
    try:
        yield
    finally:
        added = set(list_own_entries()) - earlier
        release_own_entries()
        for pattern, kind in patterns.items():
            paths = added.intersection(root.glob(pattern))
            remove_entries(CacheEntry(kind, path.relative_to(root).as_posix(), *_measure(path)) for path in paths)


def _remove_if_unused(root: Path, entry: CacheEntry) -> bool:
    path = root / entry.name
    if entry.kind == EXPORTS:
        return remove_scratch(path)

    trash = path.with_name(f".{path.name}{TRASH_SUFFIX}")
    if path.name.endswith(TRASH_SUFFIX):
        remove_tree(path)
        return True

    remove_tree(trash)
    with ExitStack() as locks:
        # A process marks an entry before it takes that lock: either its mark is seen here, or it builds the entry anew.
        for lock in (_get_lock(path), path / ".lock", path / WRITER_LOCK):
            if lock.is_file():
                locks.enter_context(FileLock(lock, timeout=0))
        if entry.name in list_in_use(root) or _measure(path)[1] > entry.used_at:
            return False
        os.replace(path, trash)  # readers see all of it or none

    remove_tree(trash)
    return True


def _is_entry(path: Path, kind: str) -> bool:
    """LMRAY_CACHE may name a folder in which a user keeps `data` or `models` of their own."""
    if path.is_symlink() or path.name.endswith(".lock"):
        return False
    if path.name.startswith("."):
        return path.name.endswith((".tmp", ".shards"))
    if kind == MIRRORS or path.name == EMBEDDED_IMAGES:
        return True
    return _get_lock(path).is_file() or (path.is_dir() and re.fullmatch(r"[0-9a-f]{64}", path.name) is not None)


def _get_lock(path: Path) -> Path:
    """The lock under which an entry is built."""
    return path.with_name(f".{path.name}.lock")


def _measure(path: Path) -> tuple[int, float]:
    """The bytes below `path`, and when any of it was last written or read. Taking a lock does not count, and neither
    does listing a folder, which this function does itself."""
    num_bytes = 0
    used_at = 0.0
    files = [str(path)]
    for folder, _, names in os.walk(path):
        files += [f"{folder}/{name}" for name in names if not name.endswith(".lock")]

    for file in files:
        with suppress(FileNotFoundError):
            status = os.lstat(file)
            used_at = max(used_at, status.st_mtime)
            if stat.S_ISREG(status.st_mode):
                num_bytes += status.st_size
                used_at = max(used_at, status.st_atime)
    return num_bytes, used_at


def _list_hub_models() -> Iterator[CacheEntry]:
    for path in sorted(Path(hub_constants.HF_HUB_CACHE).glob("models--*")):
        num_bytes, used_at = _measure(path)
        yield CacheEntry(HUB_MODELS, path.name.removeprefix("models--").replace("--", "/"), num_bytes, used_at)
