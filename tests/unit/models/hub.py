"""An in-memory fake of the Hugging Face Hub: the routes that `huggingface_hub` uses to create a repository, upload
through LFS, and download."""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from fastapi import FastAPI, Request, Response
from fastapi.responses import JSONResponse
from huggingface_hub import close_session, constants, get_session

from lmray.testing.listening import listening

TOKEN, OWNER = "hf_the_secret_of_a_test", "someone"
"""The token with write access, and its namespace."""
LARGE = (".safetensors", ".gguf")


@dataclass
class Repo:
    private: bool
    commits: list[dict[str, bytes]] = field(default_factory=lambda: [{".gitattributes": b""}])

    @property
    def files(self) -> dict[str, bytes]:
        return self.commits[-1]

    @property
    def sha(self) -> str:
        """The last commit's hash."""
        return hashlib.sha1(repr((len(self.commits), sorted(self.files.items()))).encode()).hexdigest()


@dataclass
class Hub:
    repos: dict[str, Repo] = field(default_factory=dict)
    large: dict[str, bytes] = field(default_factory=dict)
    gated: set[str] = field(default_factory=set)
    has_metadata: bool = True
    """False: a mirror that lists no SHA-256 of large files."""
    has_ranges: bool = True
    """False: a mirror that refuses range requests."""
    announced: str | None = None
    """A commit that a mirror's API names as the newest, but cannot list yet."""
    sizes: dict[str, int] = field(default_factory=dict)
    """By file name, the claimed size of weight files of which only the header is stored."""
    downloads: list[str] = field(default_factory=list)
    """The large files that were sent in full."""

    def describe_lfs(self, path: str, data: bytes, key: str) -> dict[str, Any]:
        """The `lfs` entry of a file, with its SHA-256 under `key`."""
        if not (self.has_metadata and path.endswith(LARGE)):
            return {}
        size = self.sizes.get(path, len(data))
        return {"lfs": {key: hashlib.sha256(data).hexdigest(), "size": size, "pointerSize": 134}}

    def put(self, name: str, files: dict[str, bytes], *, private: bool = False) -> None:
        """Creates an existing repository."""
        self.repos[name] = Repo(private, [files])


def refusal(status: int, code: str) -> JSONResponse:
    return JSONResponse({"error": code}, status, headers={"X-Error-Code": code, "X-Error-Message": code})


def known(request: Request) -> bool:
    return request.headers.get("authorization") == f"Bearer {TOKEN}"


def hub_app(hub: Hub) -> FastAPI:
    app = FastAPI()
    add_reading(app, hub)
    add_writing(app, hub)
    add_storage(app, hub)
    return app


def add_reading(app: FastAPI, hub: Hub) -> None:
    def open_repo(name: str, request: Request) -> Repo | JSONResponse:
        repo = hub.repos.get(name)
        if repo is None or (repo.private and not known(request)):
            return refusal(404 if known(request) else 401, "RepoNotFound")
        return refusal(403, "GatedRepo") if name in hub.gated else repo

    @app.get("/api/models/{owner}/{name}")
    @app.get("/api/models/{owner}/{name}/revision/{revision}")
    async def info(owner: str, name: str, request: Request, revision: str = "main"):
        repo = open_repo(f"{owner}/{name}", request)
        if isinstance(repo, JSONResponse):
            return repo
        if revision not in ("main", repo.sha):
            return refusal(404, "RevisionNotFound")
        siblings: list[dict[str, Any]] = [{"rfilename": path} for path in repo.files]
        for one in siblings if "blobs" in request.query_params else ():
            one |= hub.describe_lfs(one["rfilename"], repo.files[one["rfilename"]], "sha256")
        sha = hub.announced or repo.sha
        return {"id": f"{owner}/{name}", "sha": sha, "private": repo.private, "siblings": siblings, "tags": []}

    @app.get("/api/models/{owner}/{name}/tree/{revision}")
    async def tree(owner: str, name: str, revision: str, request: Request):
        if revision == hub.announced:
            return Response(status_code=404)
        repo = open_repo(f"{owner}/{name}", request)
        if isinstance(repo, JSONResponse):
            return repo
        return [
            {"type": "file", "path": path, "size": len(data), "oid": hashlib.sha1(data).hexdigest()}
            | hub.describe_lfs(path, data, "oid")
            for path, data in repo.files.items()
        ]

    @app.api_route("/{owner}/{name}/resolve/{revision}/{path:path}", methods=["GET", "HEAD"])
    async def resolve(owner: str, name: str, path: str, request: Request):
        repo = open_repo(f"{owner}/{name}", request)
        if isinstance(repo, JSONResponse):
            return repo
        if path not in repo.files:
            return refusal(404, "EntryNotFound")
        data = repo.files[path]
        etag = hashlib.sha1(data).hexdigest()
        if path.endswith(LARGE):  # a mirror may pass on the ETag of its storage, which is another hash of that length
            etag = (hashlib.sha256 if hub.has_metadata else hashlib.blake2s)(data).hexdigest()
        told = {"ETag": f'"{etag}"', "X-Repo-Commit": repo.sha}
        if asked := request.headers.get("range"):
            first, last = asked.removeprefix("bytes=").split("-")
            part = data[int(first) : int(last or len(data)) + 1]
            return Response(part, 206, headers=told) if hub.has_ranges else refusal(400, "NoRanges")
        if request.method == "GET" and path.endswith(LARGE):
            hub.downloads.append(path)
        return Response(data, headers=told, media_type="application/octet-stream")


def add_writing(app: FastAPI, hub: Hub) -> None:
    @app.post("/api/repos/create")
    async def create(request: Request):
        asked = await request.json()
        name = f"{asked['organization']}/{asked['name']}"
        if not known(request):
            return refusal(401, "Invalid credentials in Authorization header")
        if asked["organization"] != OWNER:
            return refusal(403, "Forbidden")
        there = name in hub.repos
        if not there:
            hub.repos[name] = Repo(asked.get("visibility") == "private" or bool(asked.get("private")))
        return JSONResponse({"url": f"{request.base_url}{name}", "id": name}, 409 if there else 200)

    @app.post("/api/validate-yaml")
    async def validate():
        return {"errors": [], "warnings": []}

    @app.post("/api/models/{owner}/{name}/commit/{revision}")
    async def commit(owner: str, name: str, request: Request):
        repo = hub.repos[f"{owner}/{name}"]
        files = dict(repo.files)
        for line in (await request.body()).splitlines():
            entry = json.loads(line)
            value = entry["value"]
            if entry["key"] == "file":
                files[value["path"]] = base64.b64decode(value["content"])
            elif entry["key"] == "lfsFile":
                files[value["path"]] = hub.large[value["oid"]]
            elif entry["key"] == "deletedFile":
                del files[value["path"]]
        repo.commits.append(files)
        return {"commitUrl": f"{request.base_url}{owner}/{name}/commit/{repo.sha}", "commitOid": repo.sha}


def add_storage(app: FastAPI, hub: Hub) -> None:
    @app.post("/api/models/{owner}/{name}/preupload/{revision}")
    async def preupload(request: Request):
        files = (await request.json())["files"]
        modes = {True: "lfs", False: "regular"}
        return {
            "files": [
                {"path": one["path"], "uploadMode": modes[one["path"].endswith(LARGE)], "shouldIgnore": False}
                for one in files
            ]
        }

    @app.post("/{owner}/{name}.git/info/lfs/objects/batch")
    async def batch(request: Request):
        objects = (await request.json())["objects"]
        there = [one | {"actions": {"upload": {"href": f"{request.base_url}lfs/{one['oid']}"}}} for one in objects]
        return {"transfer": "basic", "objects": there}

    @app.put("/lfs/{oid}")
    async def store(oid: str, request: Request):
        data = await request.body()
        assert hashlib.sha256(data).hexdigest() == oid
        hub.large[oid] = data
        return Response()


@contextmanager
def standing_in(monkeypatch: pytest.MonkeyPatch, cache: Path) -> Iterator[Hub]:
    """Points `huggingface_hub` at the fake Hub, with a write token. A request to any other host fails before it is
    sent."""
    hub = Hub()

    def check(request: Any) -> None:
        assert str(request.url).startswith(constants.ENDPOINT), request.url.host

    with listening(hub_app(hub)) as url:
        monkeypatch.setattr(constants, "ENDPOINT", url)
        monkeypatch.setattr(
            constants, "HUGGINGFACE_CO_URL_TEMPLATE", f"{url}/{{repo_id}}/resolve/{{revision}}/{{filename}}"
        )
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", True)  # the fake has no Xet storage
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(cache))
        monkeypatch.setenv("HF_TOKEN", TOKEN)
        session = get_session()
        session.event_hooks = {**session.event_hooks, "request": [*session.event_hooks["request"], check]}
        try:
            yield hub
        finally:
            close_session()
