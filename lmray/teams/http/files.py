"""The routes under `/v1/files` and `/v1/uploads`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

from fastapi import FastAPI, Request
from fastapi.responses import FileResponse, Response

from lmray.common.units import human_bytes
from lmray.config.endpoint import HttpLimits
from lmray.inference.protocol.failures import HttpError, error_body
from lmray.serve.http.audit import audit
from lmray.serve.http.body import parse_body, read_body
from lmray.serve.http.flow_control import GatewayFlowControl
from lmray.teams.files import PART_PURPOSE, FileRecord, check_stored_bytes
from lmray.teams.http.upload_form import FIELDS, UploadParser, parse_boundary
from lmray.teams.paging import PageQuery, make_page
from lmray.teams.service import Teams, make_in_use_error
from lmray.teams.uploads import LIFETIME_S, CompleteRequest, UploadRequest, Uploads

CHUNK_BYTES = 2**18
FORM_BYTES = 2**14
"""Allowance for all of a body that is not the file: boundaries, headers and the other fields."""
MAX_LISTED = 10_000


def add_file_routes(app: FastAPI, teams: Teams, *, max_file_bytes: int, limits: HttpLimits) -> None:
    routes = _FileRoutes(teams, max_file_bytes, limits)
    app.add_api_route("/v1/files", routes.create, methods=["POST"])
    app.add_api_route("/v1/files", routes.list, methods=["GET"])
    app.add_api_route("/v1/files/{id}", routes.retrieve, methods=["GET"])
    app.add_api_route("/v1/files/{id}", routes.delete, methods=["DELETE"])
    app.add_api_route("/v1/files/{id}/content", routes.download, methods=["GET"])
    app.add_api_route("/v1/uploads", routes.create_upload, methods=["POST"])
    app.add_api_route("/v1/uploads/{id}/parts", routes.add_part, methods=["POST"])
    app.add_api_route("/v1/uploads/{id}/complete", routes.complete_upload, methods=["POST"])
    app.add_api_route("/v1/uploads/{id}/cancel", routes.cancel_upload, methods=["POST"])
    app.add_middleware(GatewayFlowControl)


class _FileRoutes:
    def __init__(self, teams: Teams, max_file_bytes: int, limits: HttpLimits):
        self._teams = teams
        self._files = teams.files
        self._max_file_bytes = max_file_bytes
        self._limits = limits
        self._uploads = Uploads(teams.store, teams.endpoint, teams.files)
        self._timeout_s = limits.body_timeout_s
        self._spooled_bytes = Counter[str]()
        """The bytes of each team's uploads in progress, which count toward its quota."""

    async def create(self, http: Request) -> dict[str, Any]:
        record = await self._receive(http, FIELDS)
        audit(http, "file.create", record.id, team=record.team, bytes=record.bytes)
        return record.to_object()

    async def create_upload(self, http: Request) -> dict[str, Any]:
        team, _ = self._teams.authorize(http)
        request = UploadRequest.parse(parse_body(await read_body(http, self._limits)))
        self._check_size(request.bytes)
        return (await self._teams.call(self._uploads.create, team, request)).to_object()

    async def add_part(self, http: Request, id: str) -> dict[str, Any]:
        await self._teams.call(self._uploads.get_pending, self._teams.authorize(http)[0], id)
        part = await self._receive(http, ("data",), filename=id, purpose=PART_PURPOSE, expires_after_s=LIFETIME_S)
        return {"id": part.id, "object": "upload.part", "created_at": part.created_at, "upload_id": id}

    async def complete_upload(self, http: Request, id: str) -> dict[str, Any]:
        team, quota = self._teams.authorize(http)
        request = CompleteRequest.parse(parse_body(await read_body(http, self._limits)))
        upload = await self._teams.call(self._uploads.complete, team, id, request, quota.max_stored_bytes)
        audit(http, "file.create", upload["file"]["id"], team=team, bytes=upload["bytes"])
        return upload

    async def cancel_upload(self, http: Request, id: str) -> dict[str, Any]:
        team, _ = self._teams.authorize(http)
        await self._teams.call(self._uploads.get_pending, team, id)
        return (await self._teams.call(self._uploads.end, team, id, "cancelled")).to_object()

    async def _receive(self, http: Request, form_fields: tuple[str, ...], **facts: Any) -> FileRecord:
        """Stores the file of a form, with `facts` or else those of the form. Refuses it by its `Content-Length` before
        reading any of it, else as soon as it is too large."""
        team, quota = self._teams.authorize(http)
        call = self._teams.call
        declared = http.headers.get("content-length", "")
        max_stored = quota.max_stored_bytes
        min_bytes = int(declared[:20]) - FORM_BYTES if declared.isascii() and declared.isdecimal() else 0
        self._check_size(min_bytes)
        boundary = parse_boundary(http.headers.get("content-type", ""))
        stored_bytes = 0 if max_stored is None else await call(self._files.count_bytes, team)
        check_stored_bytes(stored_bytes + min_bytes, max_stored)
        path = await call(self._files.make_spool_path, team)
        num_counted = 0
        try:
            with await call(lambda: path.open("wb")) as file:
                upload = UploadParser(boundary, file, form_fields)
                async for chunk in self._read_chunks(http):
                    await call(upload.write, chunk)
                    self._spooled_bytes[team] += upload.num_bytes - num_counted
                    self._check_size(num_counted := upload.num_bytes)
                    check_stored_bytes(stored_bytes + self._spooled_bytes[team], max_stored)
                await call(upload.finish)
            facts = facts or {name: getattr(upload, name) for name in ("filename", "purpose", "expires_after_s")}
            return await call(self._files.add, team, path, **facts, max_stored_bytes=max_stored)
        finally:
            self._spooled_bytes[team] -= num_counted
            path.unlink(missing_ok=True)

    async def list(self, http: Request) -> dict[str, Any]:
        team, _ = self._teams.authorize(http)
        query = PageQuery.parse(http.query_params, default_limit=MAX_LISTED, max_limit=MAX_LISTED)
        purpose = http.query_params.get("purpose")

        def read_page() -> dict[str, Any]:
            records = self._files.iterate(team, query)
            return make_page((record.to_object() for record in records if purpose in (None, record.purpose)), query)

        return await self._teams.call(read_page)

    async def retrieve(self, http: Request, id: str) -> dict[str, Any]:
        team, _ = self._teams.authorize(http)
        return (await self._teams.call(self._files.get, team, id)).to_object()

    async def download(self, http: Request, id: str) -> Response:
        team, _ = self._teams.authorize(http)
        record = await self._teams.call(self._files.get, team, id)
        path = await self._teams.call(self._files.localize, record)
        headers = {"X-Content-Type-Options": "nosniff"}  # a browser saves it, and never renders it
        response = FileResponse(path, headers=headers, media_type="application/octet-stream", filename=record.filename)
        response.chunk_size = CHUNK_BYTES
        return response

    async def delete(self, http: Request, id: str) -> dict[str, Any]:
        team, _ = self._teams.authorize(http)
        record = await self._teams.call(self._files.get, team, id)
        if (user := (await self._teams.call(self._teams.list_files_in_use, team)).get(id)) is not None:
            raise make_in_use_error(user, "this file", code="file_in_use")
        await self._teams.call(self._files.remove, record)
        audit(http, "file.delete", id, team=team)
        return {"id": id, "object": "file", "deleted": True}

    async def _read_chunks(self, http: Request) -> AsyncIterator[bytes]:
        """The body, in chunks that are worth a thread."""
        parts = list[bytes]()
        stream = http.stream()
        num_buffered = 0
        num_bytes = 0
        while True:
            try:
                async with asyncio.timeout(self._timeout_s):
                    part = await anext(stream, None)
            except TimeoutError:
                message = f"the upload paused for more than {self._timeout_s:g} s"
                raise HttpError(408, error_body(message, code="timeout")) from None
            if part is None:
                break
            parts.append(part)
            num_buffered = num_buffered + len(part)
            num_bytes = num_bytes + len(part)
            self._check_size(num_bytes - FORM_BYTES)
            if num_buffered >= CHUNK_BYTES:
                yield b"".join(parts)
                parts = []
                num_buffered = 0
        yield b"".join(parts)

    def _check_size(self, num_bytes: int) -> None:
        if num_bytes > self._max_file_bytes:
            limit = f"{human_bytes(self._max_file_bytes)} ({self._max_file_bytes} bytes)"
            raise HttpError(413, error_body(f"the file is larger than {limit}", code="request_too_large", param="file"))
