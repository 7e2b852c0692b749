"""Checkpoints in an object store: the guarantees of `checkpoints`, without an atomic rename.

Each rank uploads its own part, and the manifest is written last: a checkpoint without one was never committed, or is
being removed. A node fetches only the files that its ranks read, each once, and verifies them against the manifest.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import cast

from filelock import FileLock

from lmray.common.folders import make_folder
from lmray.common.heartbeat import HEARTBEAT
from lmray.errors import ArtifactError
from lmray.store.runs.checkpoints import (
    MAX_CHECKPOINTS,
    REJECTED_PREFIX,
    checkpoint_name,
    is_checkpoint_name,
    is_part_manifest,
    merge_manifests,
    part_manifest_name,
    select_latest_valid,
)
from lmray.store.runs.mirror import Bucket
from lmray.store.runs.written import remove_written
from lmray.store.storage.files import MANIFEST, sha256_file, sha256_json, write_atomic
from lmray.store.storage.store import Store

LOCK = ".checkpoints.lock"
FILE_LOCKS = ".fetching"
"""Holds a lock per file: ranks of one node fetch different files in parallel, and a shared one once."""


class BucketCheckpoints:
    """The checkpoints of the run at `prefix` of `store`; `folder` is the local mirror they are fetched into."""

    def __init__(self, store: Bucket, prefix: str, folder: Path):
        self._store = store
        self._prefix = prefix
        self._folder = folder
        self._uploaded = set[tuple[str, int, int, int]]()
        """Files of the latest checkpoint that are already uploaded, so that a retry skips them."""
        self._verified = set[tuple[Path, str, int, int]]()
        """Local files that this process has hashed: path, digest, modification time and inode."""
        self._corrupt = dict[str, ArtifactError]()
        """Errors that `fetch_file` raised, by checkpoint name."""

    def begin(self, step: int) -> str:
        """Returns the checkpoint name for `step`, and invalidates an existing checkpoint of that name."""
        name = checkpoint_name(step)
        self._store.remove(self._key(name, MANIFEST))
        return name

    def add_part(self, part: Path, name: str, rank: int) -> None:
        """Uploads the finished folder `part` of `rank`. Idempotent."""
        self._corrupt.pop(name, None)
        self._uploaded = {entry for entry in self._uploaded if entry[0].startswith(self._key(name, ""))}
        for path in sorted(entry for entry in part.rglob("*") if entry.is_file()):
            file = path.relative_to(part).as_posix()
            stat = path.stat()
            key = self._key(name, part_manifest_name(rank) if file == MANIFEST else file)
            identity = (key, stat.st_size, stat.st_mtime_ns, stat.st_ino)
            if identity not in self._uploaded:
                HEARTBEAT.beat(f"uploading {file}")
                self._store.put(key, path)
                self._uploaded.add(identity)

    def commit(self, name: str, *, num_parts: int, check: Callable[[], None]) -> None:
        """Commits all ranks' parts as checkpoint `name`; safe to retry. `check` raises if the write lock is lost."""
        keys = [self._key(name, part_manifest_name(rank)) for rank in range(num_parts)]
        if self._store.get(self._key(name, MANIFEST)) is None:
            parts = [self._store.get(key) for key in keys]
            if missing := [key for key, part in zip(keys, parts, strict=True) if part is None]:
                raise FileNotFoundError(f"{self._store.location}/{missing[0]}")
            content = merge_manifests([part for part in parts if part is not None])
            check()
            self._store.put(self._key(name, MANIFEST), content)
        for key in keys:
            self._store.remove(key)

    def cache_part(self, part: Path, name: str, *, is_complete: bool = False) -> None:
        """Moves the files of `part` into the local mirror, which saves a later download. Files on another file system
        are left, and fetched if needed. `is_complete`: there are no other parts."""
        files = sorted(filter(Path.is_file, part.rglob("*")), key=lambda path: path.name == MANIFEST)
        if not is_complete:
            files = files[:-1]  # without the manifest, which sorts last
        with suppress(OSError):
            for path in files:
                target = self._folder / name / path.relative_to(part)
                make_folder(target.parent)
                os.replace(path, target)
        for older in sorted(self._folder.glob("checkpoint-*"))[:-MAX_CHECKPOINTS]:
            shutil.rmtree(older, ignore_errors=True)

    def fetch_all(self, name: str, *, reverify: bool = False) -> Path:
        """Fetches all of checkpoint `name` and returns its local folder. `reverify` hashes files that were verified
        before. Raises ArtifactError if it does not match its manifest."""
        if reverify:
            self._verified.clear()
        return self.fetch(name, lambda files: files)

    def fetch(self, name: str, select: Callable[[Iterable[str]], Iterable[str]]) -> Path:
        """Fetches and verifies the manifest of checkpoint `name` and the files that `select` picks; returns the local
        folder. Raises ArtifactError if one of them is corrupt, or `fetch_file` found another one to be."""
        if name in self._corrupt:
            raise self._corrupt[name]
        digests = self._fetch_manifest(name)
        for file in select(digests):
            self._download(name, file, digests[file])
        return self._folder / name

    def fetch_file(self, name: str, file: str) -> Path:
        """Fetches one more file of a partially fetched checkpoint. Raises ArtifactError if it is corrupt."""
        try:
            digests = json.loads((self._folder / name / MANIFEST).read_bytes())["files"]
            self._download(name, file, digests[file]["sha256"])
        except ArtifactError as error:
            self._corrupt[name] = error
            raise
        return self._folder / name / file

    def _fetch_manifest(self, name: str) -> dict[str, str]:
        """Returns each file's digest, and removes unlisted local files, which another attempt wrote."""
        folder = self._folder / name
        where = f"{self._store.location}/{self._prefix}/{name}"
        content = self._store.get(self._key(name, MANIFEST))
        if content is None:
            raise ArtifactError(where, "has no manifest", hint="the checkpoint is incomplete")
        try:
            digests = {file: entry["sha256"] for file, entry in dict(json.loads(content)["files"]).items()}
        except (ValueError, TypeError, KeyError) as error:
            problem = f"unreadable manifest: {error}"
            raise ArtifactError(f"{where}/{MANIFEST}", problem, hint="the checkpoint is incomplete") from None
        listed = {MANIFEST, *digests}
        make_folder(self._folder)
        with FileLock(self._folder / LOCK):
            write_atomic(folder / MANIFEST, content)
            for path in list(folder.rglob("*")):
                if path.is_file() and path.relative_to(folder).as_posix() not in listed:
                    path.unlink()
        return digests

    def _download(self, name: str, file: str, digest: str) -> None:
        """Fetches `file` unless an intact local copy exists."""
        path = self._folder / name / file
        key = self._key(name, file)
        with HEARTBEAT.suspend(f"fetching {file}"), FileLock(self._folder / FILE_LOCKS / sha256_json(file)):
            if self._is_intact(path, digest):
                return
            path.unlink(missing_ok=True)
            if not self._store.fetch(key, path) or not self._is_intact(path, digest):
                problem = "is missing or does not match its manifest"
                hint = "restore it, or remove the checkpoint"
                raise ArtifactError(f"{self._store.location}/{key}", problem, hint=hint)

    def _is_intact(self, path: Path, digest: str) -> bool:
        if not path.is_file():
            return False
        stat = path.stat()
        identity = (path, digest, stat.st_mtime_ns, stat.st_ino)
        if identity not in self._verified and sha256_file(path) == digest:
            self._verified.add(identity)
        return identity in self._verified

    def find_latest_valid(self, log: Callable[[str], None]) -> str | None:
        """Cleans up and fetches the latest valid checkpoint; see `checkpoints`. Requires the write lock."""
        where = f"{self._store.location}/{self._prefix}"
        verify = partial(self.fetch_all, reverify=True)
        latest = select_latest_valid(self.clean_up(), verify, self.reject, log, run=where)
        self.remove_old()
        return latest

    def clean_up(self) -> list[str]:
        """Removes leftovers of killed commits; returns the committed ones, oldest first. Requires the write lock."""
        committed = self._list_committed()
        for name in self._list_names() - {*committed}:
            self._remove(name)
        for name in committed:  # a commit may have been killed right after its manifest
            below = self._key(name, "")
            self._store.remove(*(key for key in self._store.list(below) if is_part_manifest(key.removeprefix(below))))
        return committed

    def remove_old(self) -> None:
        """Like `checkpoints.remove_old`, both locally and in the bucket."""
        committed = self._list_committed()
        if not committed:
            return
        retained = committed[-MAX_CHECKPOINTS:]
        names = {*self._list_names(), *(path.name for path in self._folder.glob("checkpoint-*"))}
        for name in filter(is_checkpoint_name, names):
            if name < committed[-1] and name not in retained:
                self._remove(name)
        for name in self._list_names(REJECTED_PREFIX):
            if name.removeprefix(REJECTED_PREFIX) <= committed[-1]:
                self._remove(name)

    def _list_names(self, prefix: str = "") -> set[str]:
        names = filter(is_checkpoint_name, self._store.folders(self._prefix))
        return {name for name in names if name.startswith(f"{prefix}checkpoint-")}

    def _list_committed(self) -> list[str]:
        """Checkpoints that have a manifest, oldest first."""
        return [name for name in sorted(self._list_names()) if self._store.get(self._key(name, MANIFEST)) is not None]

    def reject(self, name: str) -> None:
        """Renames a corrupt checkpoint to `rejected-NAME`."""
        for key in sorted(self._store.list_all(self._key(name, "")), key=lambda key: key.endswith(MANIFEST)):
            self._store.copy(key, key.replace(f"/{name}/", f"/{REJECTED_PREFIX}{name}/", 1))

        # The manifest goes first, so that an interrupted removal does not leave a checkpoint.
        self._store.remove(self._key(name, MANIFEST))
        self._store.remove(self._key(name, ""))
        shutil.rmtree(self._folder / name, ignore_errors=True)

    def _remove(self, name: str) -> None:
        remove_written(cast("Store", self._store), self._prefix, name)

    def _key(self, name: str, file: str) -> str:
        return f"{self._prefix}/{name}/{file}"
