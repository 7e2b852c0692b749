"""What a team takes out of the console: a table with a model's answers, and a model for other tools."""

from __future__ import annotations

import asyncio
import json
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fastapi import Request
from fastapi.responses import Response, StreamingResponse

from lmray.common.folders import make_folder
from lmray.common.logs import get_logger
from lmray.config.endpoint import HttpLimits
from lmray.config.places import cache_root
from lmray.errors import LmrayError
from lmray.inference.protocol.failures import HttpError, RequestError, error_body
from lmray.models.saved import ADAPTER_CONFIG, BASE_NAME_KEY, BASE_SOURCE_FILE
from lmray.scheduling.resources.child import open_child
from lmray.serve.http.audit import audit
from lmray.serve.http.auth import get_auth
from lmray.serve.http.body import parse_body, read_body
from lmray.store.artifacts.artifact import Artifacts
from lmray.teams.console.team_routes import TeamRoutes, make_child_environment, parse_reader_options
from lmray.teams.console.versions import JobRecords, find_version

SHEET_READER = "lmray.teams.console.sheet:process_file"
EXPORT_COMMAND = "lmray.cli.artifacts:export"
ROLES = ("prompt", "context", "system")
MAX_ANSWER_BYTES = 32 * 2**20
CHUNK_BYTES = 2**20
ADAPTER_FORMATS = ("peft", "gguf-lora")
EXPORT_TIMEOUT_S = 1800.0
logger = get_logger(__name__)


class DownloadRoutes:
    def __init__(self, team: TeamRoutes, jobs: JobRecords, limits: HttpLimits):
        self._team = team
        self._jobs = jobs
        self._limits = limits.model_copy(update={"max_body_bytes": MAX_ANSWER_BYTES})
        self._exporting = asyncio.Lock()

    async def list_prompts(self, http: Request, id: str) -> dict[str, Any]:
        """The query names the columns, and how the file is read."""
        get_auth(http).require_training(http)
        if not http.query_params.get("prompt"):
            raise RequestError("prompt", "is missing", allowed="the name of the column with the input")
        return await self._process(http, id)

    async def add_columns(self, http: Request, id: str, format: str = "xlsx") -> Response:
        """The file with the body's columns, `{NAME: [TEXT, ...]}`, beside its own. The query is that of
        `list_prompts`, so that the same rows are read. Nothing is stored."""
        get_auth(http).require_training(http)
        if format not in ("xlsx", "csv"):
            raise RequestError("format", f"is `{format[:40]}`", allowed="xlsx, csv")
        added = parse_body(await read_body(http, self._limits))
        if not isinstance(added, dict) or not all(map(_is_text_list, added.values())):
            raise RequestError(None, "the body is not columns of text", allowed='{"Answer": ["...", ...]}')
        with _make_scratch() as scratch:
            target = Path(scratch, f"answers.{format}")
            await self._process(http, id, added=added, target=str(target))
            return _send_file(target)

    async def export(self, http: Request, model: str = "", format: str = "peft") -> Response:
        """A version as a ZIP file. With keys, only its adapter: the base model's weights are the operator's."""
        auth = get_auth(http)
        key = auth.require_training(http)
        owner, ref = await asyncio.to_thread(find_version, self._jobs, model, key)
        formats = ADAPTER_FORMATS if auth.has_keys else (*ADAPTER_FORMATS, "gguf")
        if format not in formats:
            raise RequestError("format", f"is `{format[:40]}`", allowed=", ".join(formats))
        async with self._exporting:
            with _make_scratch() as scratch:
                options = {"base": owner.base, "has_keys": auth.has_keys}
                path = await asyncio.to_thread(self._export_in_child, ref, format, Path(scratch, "model"), **options)
                audit(http, "model.export", model, team=owner.team, format=format)
                return _send_file(path)

    async def _process(self, http: Request, id: str, **task: object) -> dict[str, Any]:
        query = http.query_params
        roles = {role: column for role in ROLES if (column := query.get(role))}
        options = {"reading": parse_reader_options(query), "roles": roles, "inputs": query.getlist("prompt"), **task}
        result = await self._team.read_in_child(http, id, SHEET_READER, options)
        if "error" in result:
            raise HttpError(400, error_body(result["error"], code="invalid_file"))
        return result

    def _export_in_child(self, ref: str, format: str, folder: Path, *, base: str, has_keys: bool) -> Path:
        environment = make_child_environment()
        try:
            with open_child("its process", environment=environment, timeout_s=EXPORT_TIMEOUT_S) as child:
                child.call(EXPORT_COMMAND, ref, folder, format=format, store=self._jobs.store.location)
        except LmrayError as error:
            cause = str(error)[-1000:]
            logger.warning("%s was not exported as %s: %s", ref, format, cause)
            cause = "an administrator finds the cause in the endpoint's log" if has_keys else cause  # it may name paths
            raise HttpError(409, error_body(f"the export failed: {cause}", code="export_failed")) from None
        if has_keys and format == "peft":
            _hide_server_paths(folder, base)
        elif (folder / BASE_SOURCE_FILE).is_file():
            # The copy of the base model goes with the scratch folder. The folder that the trainer loaded stays.
            artifacts = Artifacts(self._jobs.store)
            _set_base_name(folder, _read_base_name(artifacts.checkout(artifacts.find(ref))))
        return Path(shutil.make_archive(str(folder), "zip", folder))


def _is_text_list(cells: object) -> bool:
    return isinstance(cells, list) and all(isinstance(cell, str) for cell in cells)


def _hide_server_paths(folder: Path, base: str) -> None:
    (folder / BASE_SOURCE_FILE).unlink(missing_ok=True)
    name = _read_base_name(folder)
    if name.startswith("/") or ":" in name:  # a folder, a bucket or an artifact
        _set_base_name(folder, base)


def _read_base_name(adapter: Path) -> str:
    return str(json.loads((adapter / ADAPTER_CONFIG).read_bytes()).get(BASE_NAME_KEY))


def _set_base_name(adapter: Path, name: str) -> None:
    path = adapter / ADAPTER_CONFIG
    config = json.loads(path.read_bytes())
    path.write_text(json.dumps(config | {BASE_NAME_KEY: name}, indent=2), encoding="utf-8")


def _make_scratch() -> tempfile.TemporaryDirectory[str]:
    make_folder(cache_root())
    return tempfile.TemporaryDirectory(prefix=".download-", dir=cache_root())


def _send_file(path: Path) -> Response:
    """Opens `path` at once, so that it may be removed before it is sent, and no copy outlives the request."""
    file = open(path, "rb")  # noqa: SIM115

    def read_chunks() -> Iterator[bytes]:
        with file:
            yield from iter(lambda: file.read(CHUNK_BYTES), b"")

    headers = {"Content-Length": str(path.stat().st_size), "X-Content-Type-Options": "nosniff"}
    return StreamingResponse(read_chunks(), headers=headers, media_type="application/octet-stream")
