"""OpenAI's uploads: a file that arrives in parts. All I/O blocks.

A part is a hidden file of the team that expires with its upload, so it counts toward the quota, and needs no clean-up
of its own.
"""

from __future__ import annotations

import hashlib
import time
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field

from lmray.inference.protocol.failures import HttpError, RequestError, error_body
from lmray.store.storage.store import Store
from lmray.teams.files import PART_PURPOSE, FileRecord, Files, choose_suffix
from lmray.teams.records import Record, Records
from lmray.teams.request import FileExpiry, RequestSection

LIFETIME_S = 3600
CHUNK_BYTES = 2**20


class UploadRequest(RequestSection):
    """Start an upload in parts."""

    bytes: Annotated[int, Field(ge=1)]
    filename: Annotated[str, Field(pattern=r"^[^/\\\x00-\x1f]{1,255}$")]
    mime_type: Annotated[str, Field(max_length=255)]
    """Not used: the file's name decides its type."""
    purpose: Literal["fine-tune", "batch"]
    expires_after: FileExpiry | None = None


class CompleteRequest(RequestSection):
    """Join the parts, in this order."""

    part_ids: Annotated[list[Annotated[str, Field(max_length=256)]], Field(min_length=1, max_length=10_000)]
    md5: Annotated[str, Field(max_length=32)] | None = None


class UploadRecord(Record):
    folder: ClassVar[str] = "uploads"
    prefix: ClassVar[str] = "upload_"
    label: ClassVar[str] = "upload"

    request: UploadRequest
    status: Literal["pending", "completed", "cancelled"] = "pending"

    @property
    def expires_at(self) -> int:
        return self.created_at + LIFETIME_S

    def to_object(self, file: FileRecord | None = None) -> dict[str, Any]:
        """OpenAI's `upload` object."""
        facts = self.model_dump(include={"id", "created_at", "status"})
        facts |= self.request.model_dump(include={"bytes", "filename", "purpose"})
        return {"object": "upload", **facts, "expires_at": self.expires_at, "file": file and file.to_object()}


class Uploads:
    """The uploads of all teams at one endpoint. Its methods raise RequestError and HttpError."""

    def __init__(self, store: Store, endpoint: str, files: Files):
        self._records = Records(store, endpoint, UploadRecord)
        self._files = files

    def create(self, team: str, request: UploadRequest) -> UploadRecord:
        choose_suffix(request.filename)
        for expired in (record for record in self._records.iterate(team) if record.expires_at <= time.time()):
            self._records.remove(expired)
        self._records.add(record := UploadRecord(id=UploadRecord.make_id(), team=team, request=request))
        return record

    def get_pending(self, team: str, id: str) -> UploadRecord:
        record = self._records.get(team, id)
        status = "expired" if record.expires_at <= time.time() else record.status
        if status != "pending":
            raise HttpError(400, error_body(f"`{id}` has already ended: {status}", code="upload_finished"))
        return record

    def complete(self, team: str, id: str, request: CompleteRequest, max_stored_bytes: int | None) -> dict[str, Any]:
        """Makes the file. A repeated call, as after a lost response, returns it again."""
        record = self._records.get(team, id)
        file_id = FileRecord.derive_id(id, "upload")
        if record.status != "completed":
            self._join(self.get_pending(team, id), request, file_id, max_stored_bytes)
        return self.end(team, id, "completed").to_object(self._files.get(team, file_id))

    def end(self, team: str, id: str, status: str) -> UploadRecord:
        """Removes the parts."""
        record = self._records.update(team, id, lambda one: one.replace(status=status))
        for part in self._list_parts(record).values():
            self._files.remove(part)
        return record

    def _list_parts(self, upload: UploadRecord) -> dict[str, FileRecord]:
        parts = self._files.iterate(upload.team, purpose=PART_PURPOSE)
        return {part.id: part for part in parts if part.filename == upload.id}

    def _join(self, upload: UploadRecord, request: CompleteRequest, id: str, max_stored_bytes: int | None) -> None:
        parts = self._list_parts(upload)
        declared = upload.request
        if (unknown := next((one for one in request.part_ids if one not in parts), None)) is not None:
            raise RequestError("part_ids", f"`{unknown}` is not a part of this upload")
        if (num_bytes := sum(parts[one].bytes for one in request.part_ids)) != declared.bytes:
            raise RequestError("part_ids", f"have {num_bytes} bytes", allowed=f"{declared.bytes}, as the upload said")
        path = self._files.make_spool_path(upload.team)
        digest = hashlib.md5(usedforsecurity=False)
        try:
            with open(path, "wb") as whole:
                for one in request.part_ids:
                    with open(self._files.localize(parts[one]), "rb") as part:
                        while chunk := part.read(CHUNK_BYTES):
                            digest.update(chunk)
                            whole.write(chunk)
            if request.md5 is not None and request.md5.lower() != digest.hexdigest():
                raise RequestError("md5", f"is `{request.md5}`", allowed=digest.hexdigest(), hint="upload it again")
            expires_after_s = declared.expires_after.seconds if declared.expires_after else None
            if max_stored_bytes is not None:  # the parts are about to go
                max_stored_bytes += sum(part.bytes for part in parts.values())
            self._files.add(
                upload.team,
                path,
                id=id,
                filename=declared.filename,
                purpose=declared.purpose,
                expires_after_s=expires_after_s,
                max_stored_bytes=max_stored_bytes,
            )
        finally:
            path.unlink(missing_ok=True)
