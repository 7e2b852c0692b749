"""A run's checkpoints in a bucket: the same promises as `checkpoints` gives for a folder, without a rename.

Each rank uploads its own part, and the manifest comes last: a checkpoint without one was never committed, or is about
to go. A node fetches only the files that its ranks read, each once, and checks them against the manifest.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from filelock import FileLock

from lmray.errors import ArtifactError
from lmray.heartbeat import PULSE
from lmray.runs.checkpoints import (
    CHECKPOINTS_KEPT,
    REJECTED,
    checkpoint_name,
    first_good,
    is_part_manifest,
    part_manifest,
    whole_manifest,
)
from lmray.runs.mirror import Bucket
from lmray.storage.files import MANIFEST, sha256_file, sha256_json, write_atomic

LOCK = ".checkpoints.lock"
FILE_LOCKS = ".fetching"
"""Holds a lock per file: ranks of one node fetch different files in parallel, and a shared one once."""


class BucketCheckpoints:
    """Those of the run at `prefix` of `store`. `folder`: this machine's copy of the run, where they are fetched to."""

    def __init__(self, store: Bucket, prefix: str, folder: Path):
        self._store, self._prefix, self._folder = store, prefix, folder
        self._uploaded = set[tuple[str, int, int, int]]()
        """Files of the last checkpoint that are there already: an upload that failed half-way goes on."""
        self._verified = set[tuple[Path, str, int, int]]()
        """Local files that this process has hashed: path, digest, modification time and inode."""
        self._damaged = dict[str, ArtifactError]()
        """By name, checkpoints of which a file that `fetch_file` was asked for is damaged."""

    def begin(self, step: int) -> str:
        """The name of the checkpoint of `step`, which does not count any more where there was one."""
        name = checkpoint_name(step)
        self._store.remove(self._key(name, MANIFEST))
        return name

    def add_part(self, part: Path, name: str, rank: int) -> None:
        """Uploads the sealed folder `part` of `rank`; done again, it gives the same."""
        self._damaged.pop(name, None)
        self._uploaded = {one for one in self._uploaded if one[0].startswith(self._key(name, ""))}
        for path in sorted(one for one in part.rglob("*") if one.is_file()):
            file, facts = path.relative_to(part).as_posix(), path.stat()
            key = self._key(name, part_manifest(rank) if file == MANIFEST else file)
            known = (key, facts.st_size, facts.st_mtime_ns, facts.st_ino)
            if known not in self._uploaded:
                PULSE.beat(f"uploading {file}")
                self._store.put(key, path)
                self._uploaded.add(known)

    def commit(self, name: str, *, num_parts: int, check: Callable[[], None]) -> None:
        """Makes the parts of all ranks the checkpoint `name`; done again, it goes on where it failed. `check` raises
        where this process may not write any more."""
        keys = [self._key(name, part_manifest(rank)) for rank in range(num_parts)]
        if self._store.get(self._key(name, MANIFEST)) is None:
            parts = [self._store.get(key) for key in keys]
            if missing := [key for key, part in zip(keys, parts, strict=True) if part is None]:
                raise FileNotFoundError(f"{self._store.place}/{missing[0]}")
            content = whole_manifest([part for part in parts if part is not None])
            check()
            self._store.put(self._key(name, MANIFEST), content)
        for key in keys:
            self._store.remove(key)

    def adopt(self, part: Path, name: str, *, whole: bool = False) -> None:
        """Moves the files of `part` to where they would be fetched to. What lies on another disk stays there: it is
        fetched, if it is ever needed. `whole`: there are no other parts."""
        files = sorted((one for one in part.rglob("*") if one.is_file()), key=lambda one: one.name == MANIFEST)
        with suppress(OSError):
            for path in files if whole else files[:-1]:
                target = self._folder / name / path.relative_to(part)
                target.parent.mkdir(parents=True, exist_ok=True)
                os.replace(path, target)
        for older in sorted(self._folder.glob("checkpoint-*"))[:-CHECKPOINTS_KEPT]:
            shutil.rmtree(older, ignore_errors=True)

    def here(self, name: str, *, again: bool = False) -> Path:
        """The folder of checkpoint `name` on this machine, whole. `again`: checked though it was before. Raises
        ArtifactError where it is not what its manifest says."""
        if again:
            self._verified.clear()
        return self.fetch(name, lambda files: files)

    def fetch(self, name: str, select: Callable[[Iterable[str]], Iterable[str]]) -> Path:
        """The local folder of checkpoint `name`, with its manifest and the files that `select` picks from it, verified.
        Raises ArtifactError where one of them is damaged, or `fetch_file` found another one to be."""
        if name in self._damaged:
            raise self._damaged[name]
        digests = self._fetch_manifest(name)
        for file in select(digests):
            self._bring(name, file, digests[file])
        return self._folder / name

    def fetch_file(self, name: str, file: str) -> Path:
        """One more file of a checkpoint that was fetched in part. Raises ArtifactError where it is damaged."""
        try:
            digests = json.loads((self._folder / name / MANIFEST).read_bytes())["files"]
            self._bring(name, file, digests[file]["sha256"])
        except ArtifactError as error:
            self._damaged[name] = error
            raise
        return self._folder / name / file

    def _fetch_manifest(self, name: str) -> dict[str, str]:
        """The digest of each file. Removes local files that it does not list: another attempt wrote them."""
        folder, where = self._folder / name, f"{self._store.place}/{self._prefix}/{name}"
        content = self._store.get(self._key(name, MANIFEST))
        if content is None:
            raise ArtifactError(where, "has no manifest", hint="it was not finished")
        try:
            digests = {file: facts["sha256"] for file, facts in dict(json.loads(content)["files"]).items()}
        except (ValueError, TypeError, KeyError) as error:
            found = f"no readable manifest: {error}"
            raise ArtifactError(f"{where}/{MANIFEST}", found, hint="it was not finished") from None
        listed = {MANIFEST, *digests}
        with FileLock(self._folder / LOCK):
            write_atomic(folder / MANIFEST, content)
            for path in list(folder.rglob("*")):
                if path.is_file() and path.relative_to(folder).as_posix() not in listed:
                    path.unlink()
        return digests

    def _bring(self, name: str, file: str, digest: str) -> None:
        """Fetches `file` unless it is here already."""
        path, key = self._folder / name / file, self._key(name, file)
        with PULSE.waiting(f"fetching {file}"), FileLock(self._folder / FILE_LOCKS / sha256_json(file)):
            if self._is_intact(path, digest):
                return
            path.unlink(missing_ok=True)
            if not self._store.fetch(key, path) or not self._is_intact(path, digest):
                found, hint = "is missing or not what its manifest says", "restore it, or remove the checkpoint"
                raise ArtifactError(f"{self._store.place}/{key}", found, hint=hint)

    def _is_intact(self, path: Path, digest: str) -> bool:
        if not path.is_file():
            return False
        facts = path.stat()
        known = (path, digest, facts.st_mtime_ns, facts.st_ino)
        if known not in self._verified and sha256_file(path) == digest:
            self._verified.add(known)
        return known in self._verified

    def newest_good(self, say: Callable[[str], None]) -> str | None:
        """The newest checkpoint that is what its manifest says, fetched; see `checkpoints.newest_good`. To be called by
        the run's only writer: what was not finished goes."""
        where = f"{self._store.place}/{self._prefix}"
        found = first_good(self.tidy(), lambda name: self.here(name, again=True), self.set_aside, say, run=where)
        self.remove_old()
        return found

    def tidy(self) -> list[str]:
        """Removes what killed commits left, and lists the committed checkpoints, oldest first. To be called by the
        run's only writer."""
        committed = self._committed()
        for name in self._names() - {*committed}:
            self._remove(name)
        for name in committed:  # a commit may have been killed right after its manifest
            below = self._key(name, "")
            self._store.remove(*(key for key in self._store.list(below) if is_part_manifest(key.removeprefix(below))))
        return committed

    def remove_old(self) -> None:
        """See `checkpoints.remove_old`; here and in the bucket."""
        committed = self._committed()
        if not committed:
            return
        kept = committed[-CHECKPOINTS_KEPT:]
        there = {*self._names(), *(path.name for path in self._folder.glob("checkpoint-*"))}
        for name in there:
            if name < committed[-1] and name not in kept:
                self._remove(name)
        for name in self._names(REJECTED):
            if name.removeprefix(REJECTED) <= committed[-1]:
                self._remove(name)

    def _names(self, before: str = "") -> set[str]:
        return {one for one in self._store.folders(self._prefix) if one.startswith(f"{before}checkpoint-")}

    def _committed(self) -> list[str]:
        """Those that carry their manifest, oldest first."""
        return [one for one in sorted(self._names()) if self._store.get(self._key(one, MANIFEST)) is not None]

    def set_aside(self, name: str) -> None:
        """Renames a damaged checkpoint."""
        for key in self._store.list_all(self._key(name, "")):
            self._store.copy(key, key.replace(f"/{name}/", f"/{REJECTED}{name}/", 1))
        self._remove(name)

    def _remove(self, name: str) -> None:
        """The manifest first: what is left of a removal that is killed is no checkpoint."""
        self._store.remove(self._key(name, MANIFEST))
        self._store.remove(self._key(name, ""))
        shutil.rmtree(self._folder / name, ignore_errors=True)

    def _key(self, name: str, file: str) -> str:
        return f"{self._prefix}/{name}/{file}"
