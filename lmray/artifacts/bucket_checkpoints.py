"""A run's checkpoints in a bucket: the same promises as `checkpoints` gives for a folder, without a rename.

Each rank uploads its own part, and the manifest comes last: a checkpoint without one was never committed, or is about
to go. What a machine needs of one it fetches once, and checks against the manifest.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from filelock import FileLock

from lmray.artifacts.checkpoints import (
    CHECKPOINTS_KEPT,
    REJECTED,
    checkpoint_name,
    first_good,
    is_part_manifest,
    part_manifest,
    whole_manifest,
)
from lmray.artifacts.files import MANIFEST, sha256_file, write_atomic
from lmray.artifacts.run_copy import Bucket
from lmray.errors import ArtifactError
from lmray.pulse import PULSE

LOCK = ".checkpoints.lock"


class BucketCheckpoints:
    """Those of the run at `prefix` of `store`. `folder`: this machine's copy of the run, where they are fetched to."""

    def __init__(self, store: Bucket, prefix: str, folder: Path):
        self._store, self._prefix, self._folder = store, prefix, folder
        self._uploaded = set[tuple[str, int, int, int]]()
        """Files of the last checkpoint that are there already: an upload that failed half-way goes on."""

    def begin(self, step: int) -> str:
        """The name of the checkpoint of `step`, which does not count any more where there was one."""
        name = checkpoint_name(step)
        self._store.remove(self._key(name, MANIFEST))
        return name

    def add_part(self, part: Path, name: str, rank: int) -> None:
        """Uploads the sealed folder `part` of `rank`; done again, it gives the same."""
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
        folder, where = self._folder / name, f"{self._store.place}/{self._prefix}/{name}"
        content = self._store.get(self._key(name, MANIFEST))
        if content is None:
            raise ArtifactError(where, "has no manifest", hint="it was not finished")
        try:
            files = dict(json.loads(content)["files"])
        except (ValueError, TypeError, KeyError) as error:
            found = f"no readable manifest: {error}"
            raise ArtifactError(f"{where}/{MANIFEST}", found, hint="it was not finished") from None
        with FileLock(self._folder / LOCK):
            manifest = folder / MANIFEST
            if again or not manifest.is_file() or manifest.read_bytes() != content:
                manifest.unlink(missing_ok=True)
                for file, facts in files.items():
                    self._bring(name, file, facts["sha256"])
                write_atomic(manifest, content)
        return folder

    def _bring(self, name: str, file: str, digest: str) -> None:
        """Fetches `file` unless it is here already."""
        path = self._folder / name / file
        if path.is_file() and sha256_file(path) == digest:
            return
        path.parent.mkdir(parents=True, exist_ok=True)
        PULSE.beat(f"fetching {file}")
        key = self._key(name, file)
        path.unlink(missing_ok=True)
        if not self._store.fetch(key, path) or sha256_file(path) != digest:
            hint = "restore it, or remove the checkpoint"
            raise ArtifactError(f"{self._store.place}/{key}", "is missing or not what its manifest says", hint=hint)

    def newest_good(self, say: Callable[[str], None]) -> str | None:
        """The newest checkpoint that is what its manifest says, fetched; see `checkpoints.newest_good`. To be called by
        the run's only writer: what was not finished goes."""
        committed = self._committed()
        for name in self._names() - {*committed}:
            self._remove(name)
        where = f"{self._store.place}/{self._prefix}"
        found = first_good(committed, lambda name: self.here(name, again=True), self._set_aside, say, run=where)
        if found is not None:  # a commit may have been killed right after its manifest
            below = self._key(found, "")
            self._store.remove(*(key for key in self._store.list(below) if is_part_manifest(key.removeprefix(below))))
        self.remove_old()
        return found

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

    def _set_aside(self, name: str) -> None:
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
