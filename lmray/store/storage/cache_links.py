"""Weights that several entries of the cache have in common are downloaded once, and take the disk's space once.

Such entries lie side by side and have one KEY. The entry `KEY` holds its files itself, and `KEY-VARIANT` in `files/`.
Large files are hard links, so `lmray gc` may remove any entry without harm to the others.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from lmray.common.folders import make_folder
from lmray.store.storage.files import link_or_copy, sha256_file

FILES = "files"


def link_cached_file(entry: Path, name: str, target: Path, sha256: str | None) -> bool:
    """Makes `target` the file `name` of an entry with the key of `entry`. Returns False if none has it intact."""
    key = entry.name.partition("-")[0]
    make_folder(target.parent)
    for folder in (entry.with_name(key), *entry.parent.glob(f"{key}-*/{FILES}")):
        with suppress(FileNotFoundError, PermissionError):  # it is not downloaded, just removed, or another user's
            if sha256 is None or sha256_file(folder / name) == sha256:
                link_or_copy(folder / name, target)
                return True
    return False
