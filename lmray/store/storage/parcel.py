"""A folder on its way to another machine: its files one after another, cut into parts, and a manifest of digests.

A part is what one request carries. So many small files take few requests, a large one takes little memory, and a broken
connection costs one part.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lmray.common.folders import make_folder
from lmray.common.units import human_bytes
from lmray.errors import ArtifactError, CapacityError
from lmray.store.storage.files import folder_digests, fsync, move_folder, sha256_file
from lmray.store.storage.scratch import Scratch, has_scratch, open_scratch

PART_BYTES = 8 * 2**20


@dataclass(frozen=True)
class Manifest:
    """What a parcel holds."""

    files: Mapping[str, Mapping[str, Any]]
    """`{path: {sha256, bytes}}`, in the order of their content."""
    part_bytes: int

    @property
    def num_bytes(self) -> int:
        return sum(entry["bytes"] for entry in self.files.values())

    def list_part_sizes(self) -> list[int]:
        total = self.num_bytes
        return [min(self.part_bytes, total - start) for start in range(0, total, self.part_bytes)]


def pack(folder: Path, locate_part: Callable[[int], Path]) -> Manifest:
    """Moves the content of `folder` into parts, which are numbered from 0."""
    manifest = Manifest(folder_digests(folder, skip=()), PART_BYTES)
    offset = 0
    for name in manifest.files:
        with open(folder / name, "rb") as file:
            while content := file.read(PART_BYTES - offset % PART_BYTES):
                with open(locate_part(offset // PART_BYTES), "ab") as part:
                    part.write(content)
                offset += len(content)
        (folder / name).unlink()
    return manifest


def unpack(manifest: Manifest, parts: Iterator[bytes], folder: Path) -> None:
    """Writes the files into the empty `folder`. Raises ArtifactError for one that does not match its digest."""
    paths = {name: join_inside(folder, name) for name in manifest.files}
    rest = memoryview(b"")
    for name, entry in manifest.files.items():
        if paths[name].exists():
            found = "has the name of another file on this file system, which ignores case"
            raise ArtifactError(f"file `{name}`", found, hint="download the two into different folders")
        make_folder(paths[name].parent)

        digest = hashlib.sha256()
        num_missing = entry["bytes"]
        with open(paths[name], "xb") as file:
            while num_missing:
                rest = rest or memoryview(next(parts, b""))
                if not rest:
                    break
                content = rest[:num_missing]
                rest = rest[num_missing:]
                file.write(content)
                digest.update(content)
                num_missing -= len(content)

        if digest.hexdigest() != entry["sha256"]:
            found = f"arrived with SHA-256 {digest.hexdigest()[:12]}; nothing was written"
            raise ArtifactError(f"file `{name}`", found, allowed=entry["sha256"][:12], hint="run the command again")


def join_inside(folder: Path, name: str) -> Path:
    """`folder / name`. Raises ArtifactError if the name, or a link in `folder`, leads out of it."""
    is_plain = "\0" not in name and not {"", ".", ".."} & set(name.split("/"))
    if not is_plain or not (folder / name).resolve().is_relative_to(folder.resolve()):
        raise ArtifactError(f"file `{name}`", f"would lie outside {folder}", hint="choose a new folder")
    return folder / name


def check_free_space(folder: Path, num_bytes: int, *, hint: str) -> None:
    """Raises CapacityError unless the disk of `folder` has `num_bytes` free."""
    free_bytes = shutil.disk_usage(folder).free
    if free_bytes < num_bytes:
        found = f"has {human_bytes(free_bytes)} free, and the download needs {human_bytes(num_bytes)}"
        raise CapacityError(str(folder), found, hint=hint)


@contextmanager
def stage_files(target: Path, *, overwrite: bool) -> Iterator[Path]:
    """Yields an empty folder, whose files move to the folder `target` if the block succeeds. A new `target` appears
    whole; in an existing one each file does. Raises ArtifactError, before any moves, if a file is in the way."""
    target = target.resolve()
    parent = next(path for path in (target, *target.parents) if path.exists())
    if not parent.is_dir() or not os.access(parent, os.W_OK | os.X_OK):
        raise ArtifactError(str(parent), "is not a folder that you can write to", hint="choose another folder")

    # A download into a new folder that was killed at its very end has left its scratch folder beside the target.
    if parent == target and has_scratch(target):
        parent = target.parent

    with open_scratch(target, parent) as scratch:
        staged = scratch.folder / "files"
        staged.mkdir()
        yield staged
        if target.exists():
            _move_files(scratch, staged, target, overwrite=overwrite)
        else:
            scratch.remember(staged)
            make_folder(target.parent)
            move_folder(staged, target)


def _move_files(scratch: Scratch, staged: Path, target: Path, *, overwrite: bool) -> None:
    files = sorted(path for path in staged.rglob("*") if path.is_file())
    moves = {file: join_inside(target, file.relative_to(staged).as_posix()) for file in files}
    for file, path in moves.items():
        if path.is_dir() or any(parent.is_file() for parent in path.parents):
            raise ArtifactError(str(path), "is a folder, or lies below a file", hint="choose another place")
        if path.exists() and not overwrite and sha256_file(path) != sha256_file(file):
            found = "exists with other content; nothing was written"
            raise ArtifactError(str(path), found, hint="choose another folder, or add `--force` to replace it")

    scratch.remember(staged)
    for file, path in moves.items():
        make_folder(path.parent)
        fsync(file)
        os.replace(file, path)
        fsync(path.parent)
