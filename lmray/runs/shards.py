"""Which rank reads which file of a checkpoint, so that each fetches about its own share from a bucket.

The file names tell which rank wrote a file. They have not changed since the first release.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from pathlib import Path

from lmray.storage.files import MANIFEST

_PER_RANK = re.compile(r"shards/__(\d+)_\d+\.distcp|deepspeed-(\d+)\.safetensors|rng(?:-(\d+))?\.safetensors")


def list_files(folder: Path) -> list[str]:
    """The files of the checkpoint in `folder`, also those that this node has not fetched."""
    if (folder / MANIFEST).is_file():
        return sorted(json.loads((folder / MANIFEST).read_bytes())["files"])
    return sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())


def assign_files(files: Iterable[str], *, rank: int, world_size: int) -> list[str]:
    """Those of a checkpoint's `files` that `rank` fetches and verifies: all shared files, and its per-rank files.

    Each per-rank file goes to exactly one rank: at the same world size to its writer, at another to the rank whose
    slice of a sharded tensor begins where the writer's did.
    """
    writers = {file: _writer(file) for file in files}
    num_writers = 1 + max((one for one in writers.values() if one is not None), default=0)
    return [file for file, one in writers.items() if one is None or one * world_size // num_writers == rank]


def _writer(file: str) -> int | None:
    found = _PER_RANK.fullmatch(file)
    return None if found is None else int(found[1] or found[2] or found[3] or 0)
