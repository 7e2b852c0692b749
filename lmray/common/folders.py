"""Creates folders. The default store and cache hold copies of the user's rows, so they are their owner's alone."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def get_default_store() -> Path:
    return Path.home().absolute() / ".lmray" / "store"


def get_default_cache() -> Path:
    caches = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return caches.expanduser().absolute() / "lmray"


def make_folder(folder: Path) -> None:
    """Creates `folder` and its parents, if they are missing. Use it for any folder that may be the first in a store or
    a cache: `mkdir` and `FileLock` would create the default ones with the umask's permissions."""
    if folder.is_dir():
        return

    resolved = Path(os.path.realpath(folder))
    for get_root in (get_default_store, get_default_cache):
        with suppress(RuntimeError):  # a user without a home has no such default
            root = get_root()
            if resolved.is_relative_to(os.path.realpath(root)):
                root.mkdir(mode=0o700, parents=True, exist_ok=True)
    folder.mkdir(parents=True, exist_ok=True)
