"""Assignment of checkpoint files to ranks, so that each rank fetches about its own shard from a bucket.

File names identify the rank that wrote them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from pathlib import Path

from lmray.store.storage.files import MANIFEST

_PER_RANK = re.compile(r"shards/__(\d+)_\d+\.distcp|deepspeed-(\d+)\.safetensors|rng(?:-(\d+))?\.safetensors")


def list_files(folder: Path) -> list[str]:
    """The files of the checkpoint in `folder`, including those that this node has not fetched."""
    if (folder / MANIFEST).is_file():
        return sorted(json.loads((folder / MANIFEST).read_bytes())["files"])
    return sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())


def assign_files(files: Iterable[str], *, rank: int, world_size: int, with_shared: bool = True) -> list[str]:
    """The checkpoint `files` that `rank` fetches and verifies: its per-rank files and, `with_shared`, all shared ones.

    Each per-rank file goes to exactly one rank: at the same world size to its writer, at another to the rank whose
    slice of a sharded tensor begins where the writer's did.
    """
    writers = {file: _writer_rank(file) for file in files}
    num_writers = 1 + max((writer for writer in writers.values() if writer is not None), default=0)

    def is_own(writer: int | None) -> bool:
        return with_shared if writer is None else writer * world_size // num_writers == rank

    return [file for file, writer in writers.items() if is_own(writer)]


def _writer_rank(file: str) -> int | None:
    match = _PER_RANK.fullmatch(file)
    return None if match is None else int(match[1] or match[2] or match[3] or 0)
