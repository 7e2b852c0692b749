"""A team's files. The content is written first and the record last, so a file that is listed is whole."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any, ClassVar

from lmray.common.folders import make_folder
from lmray.common.units import human_bytes
from lmray.inference.protocol.failures import HttpError, RequestError, error_body
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import fsync, make_temporary_path, remove_abandoned
from lmray.store.storage.store import Store
from lmray.teams.paging import PageQuery
from lmray.teams.records import Record, Records, get_team_folder

SUFFIXES = (".jsonl", ".json", ".csv", ".tsv", ".xlsx", ".parquet")
"""File types. A name with another suffix, or none, is taken for JSON lines, as OpenAI takes every file."""
REFUSED_SUFFIXES = (".xls", ".ods", ".numbers", ".gz", ".bz2", ".xz", ".zst", ".zip", ".tar", ".tgz", ".7z", ".rar")
PART_PURPOSE = "upload-part"
"""The `purpose` of the files that hold the parts of an upload. Such files are hidden."""
ORPHAN_AFTER_S = 3600.0
"""Age from which content without a record counts as left by a killed process."""


class FileRecord(Record):
    """A file. Its name is only shown; the store names it by id."""

    folder: ClassVar[str] = "files"
    prefix: ClassVar[str] = "file-"
    label: ClassVar[str] = "file"

    filename: str
    purpose: str
    bytes: int
    suffix: str
    expires_at: int | None = None

    @property
    def is_expired(self) -> bool:
        return self.expires_at is not None and self.expires_at <= time.time()

    def to_object(self) -> dict[str, Any]:
        """OpenAI's `file` object."""
        fields = self.model_dump(include={"id", "bytes", "created_at", "filename", "purpose", "expires_at"})
        return {"object": "file", **fields, "status": "processed", "status_details": None}


def choose_suffix(filename: str) -> str:
    """The file type that `filename` stands for. Raises RequestError for one that cannot be read."""
    suffix = os.path.splitext(filename)[1].lower()
    if suffix in REFUSED_SUFFIXES:
        hint = "extract an archive; save a spreadsheet as .xlsx or CSV UTF-8"
        raise RequestError("file", f"is a `{suffix}` file", allowed=" ".join(SUFFIXES), hint=hint)
    return suffix if suffix in SUFFIXES else ".jsonl"


def make_quota_error(message: str) -> HttpError:
    """OpenAI's response to an exhausted quota, which its clients are told not to retry."""
    body = error_body(message, kind="insufficient_quota", code="insufficient_quota")
    return HttpError(429, body, {"x-should-retry": "false"})


def check_stored_bytes(num_bytes: int, max_bytes: int | None) -> None:
    """Raises HttpError (429) if a team's files would take more than its quota."""
    if max_bytes is not None and num_bytes > max_bytes:
        quota = f"{human_bytes(max_bytes)} ({max_bytes} bytes)"
        raise make_quota_error(f"with this file, the team's files would exceed its quota of {quota}; delete some")


class Files:
    """The files of all teams at one endpoint. All I/O blocks. `forget` removes other copies of a file's rows."""

    def __init__(self, store: Store, endpoint: str, forget: Callable[[FileRecord], None] = lambda record: None):
        self._forget = forget
        self._store = store
        self._endpoint = endpoint
        self._records = Records(store, endpoint, FileRecord)

    def get(self, team: str, id: str, param: str | None = None, *, or_expired: bool = False) -> FileRecord:
        """Raises HttpError (404), which names the request's field `param`. `or_expired`: for a job that uses it."""
        record = self._records.get(team, id, param=param)
        if (record.is_expired and not or_expired) or record.purpose == PART_PURPOSE:
            raise self._records.make_not_found(id, param=param)
        return record

    def iterate(self, team: str, query: PageQuery | None = None, *, purpose: str | None = None) -> Iterator[FileRecord]:
        for record in self._records.iterate(team, query):
            if not record.is_expired and (record.purpose == purpose if purpose else record.purpose != PART_PURPOSE):
                yield record

    def get_key(self, record: FileRecord) -> str:
        """The key of the content in the store."""
        return f"{self._get_folder(record.team)}/{record.id}{record.suffix}"

    def localize(self, record: FileRecord) -> Path:
        """The content as a local file with its suffix; a bucket's is downloaded once. Raises like `get`."""
        key = self.get_key(record)
        path = self._store.root / key
        if not path.is_file():
            temporary = make_temporary_path(path)
            try:
                if not self._store.limit_memory().fetch(key, temporary):
                    raise self._records.make_not_found(record.id)
                os.replace(temporary, path)
            finally:
                temporary.unlink(missing_ok=True)
        return path

    def count_bytes(self, team: str) -> int:
        return sum(self._store.sizes(self._get_folder(team)).values())

    def make_spool_path(self, team: str) -> Path:
        """A hidden path for an upload, from which `add` needs no copy in a folder store."""
        folder = self._store.root / self._get_folder(team)
        make_folder(folder)
        remove_abandoned(folder)
        return make_temporary_path(folder / "upload")

    def add(
        self,
        team: str,
        path: Path,
        *,
        filename: str,
        purpose: str,
        id: str | None = None,
        expires_after_s: int | None = None,
        max_stored_bytes: int | None = None,
    ) -> FileRecord:
        """Stores the file at `path`; one from `make_spool_path` may be moved. A file with the given `id` stays as it
        is. Raises HttpError (429) if the team then has more than `max_stored_bytes`, and keeps nothing."""
        if id is not None and (earlier := self._records.find(team, id)) is not None:
            return earlier
        facts = {"filename": filename, "purpose": purpose, "bytes": path.stat().st_size}
        record = FileRecord(id=id or FileRecord.make_id(), team=team, suffix=choose_suffix(filename), **facts)
        if expires_after_s is not None:
            record = record.replace(expires_at=record.created_at + expires_after_s)
        self._put(self.get_key(record), path)
        try:
            if max_stored_bytes is not None:  # after the write, so that concurrent uploads see each other
                check_stored_bytes(self.count_bytes(team), max_stored_bytes)
        except (HttpError, OSError):
            self._store.remove(self.get_key(record))
            raise
        self._records.add(record)
        return record

    def remove(self, record: FileRecord) -> None:
        if record.purpose != PART_PURPOSE:
            self._forget(record)  # first: for as long as the file is listed, deleting it again completes this
        self._records.remove(record)
        self._store.remove(self.get_key(record))
        (self._store.root / self.get_key(record)).unlink(missing_ok=True)  # this machine's copy of a bucket's file

    def remove_stale(self, team: str, *, in_use: Collection[str]) -> None:
        """Removes expired files that are not `in_use`, and what killed processes left."""
        remove_abandoned(self._store.root / self._get_folder(team))
        records = list(self._records.iterate(team))
        for key in set(self._store.list(self._get_folder(team))) - set(map(self.get_key, records)):
            stamp = self._store.stamp(key)
            id = Path(key).stem
            is_old = stamp is not None and time.time() - int(stamp[0]) / 1e9 > ORPHAN_AFTER_S
            if is_old and self._records.find(team, id) is None:  # raises for a corrupt record, whose content stays
                self._store.remove(key)
        for record in records:
            if record.is_expired and record.id not in in_use:
                self.remove(record)

    def _get_folder(self, team: str) -> str:
        return f"{get_team_folder(self._endpoint, team)}/content"

    def _put(self, key: str, path: Path) -> None:
        target = self._store.root / key
        if isinstance(self._store, FileStore) and path.parent == target.parent:
            fsync(path)
            os.replace(path, target)
            fsync(target.parent)
        else:
            self._store.limit_memory().put(key, path)
