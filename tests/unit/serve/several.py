"""An in-process endpoint with two base models, whose fake replicas record their requests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx

from lmray.errors import LmrayError
from lmray.inference.engines.base import Request, TokenEvent
from lmray.models.loading.source import find_model
from lmray.serve.http.build import ModelReplicas
from lmray.serve.plan import ServePlan
from lmray.store.artifacts.artifact import Artifact
from lmray.store.artifacts.served import ServedAdapter
from lmray.teams.app import build_endpoint_app
from lmray.testing.tiny import tiny_model_folder
from tests.unit.serve.stores import SmallStore, plan_of

MAX_LENGTHS = {"small": 32, "org/large": 256}


def save_models(root: Path) -> dict[str, Path]:
    """Models with other weights, whose chat templates write their name before the first message."""
    folders = {name: tiny_model_folder(root / str(seed), seed=seed) for seed, name in enumerate(MAX_LENGTHS)}
    for name, folder in folders.items():
        (folder / "chat_template.jinja").write_text(name + ">{{ messages[0].content }}")
    return folders


class RecordingReplicas:
    """One replica. `state`: `up`, `hung`, `zero`, or the error of every call."""

    def __init__(self) -> None:
        self.state: str | LmrayError = "up"
        self.requests: list[Request] = []
        self.calls: list[tuple[Any, ...]] = []

    async def stream(self, request: Request) -> AsyncGenerator[TokenEvent]:
        self.requests.append(request)
        await self._fail_or_hang()
        yield TokenEvent(request.id, 67)
        yield TokenEvent(request.id, None, "stop")

    async def call_all(self, method: str, *arguments: Any) -> list[Any]:
        self.calls.append((method, *arguments))
        await self._fail_or_hang()
        return [] if self.state == "zero" else [{"replica": str(id(self)), "error": None, "held": []}]

    async def _fail_or_hang(self) -> None:
        if isinstance(self.state, LmrayError):
            raise self.state
        if self.state == "hung":
            await asyncio.Event().wait()


class TwoModels:
    """A store, and the replicas that all gateways from `start` share."""

    def __init__(self, root: Path, folders: dict[str, Path]):
        self.small, self.folders = SmallStore(root), dict(folders)
        self.digests = {name: find_model(str(folder)).digest for name, folder in folders.items()}
        self.replicas = {name: RecordingReplicas() for name in folders}

    def register(self, name: str, base: str, content: str = "1", stage: str | None = "production") -> Artifact:
        return self.small.keep(name, content, stage=stage, base={"source": base, "digest": self.digests[base]})

    def start(self, adapters: dict[str, Sequence[ServedAdapter]] | None = None, **fields: Any) -> httpx.AsyncClient:
        """A new gateway, whose models serve `*` unless they are in `adapters`. `fields` go to the plans."""
        models = [
            ModelReplicas(self._plan(name, adapters or {}, fields), replicas, {}, MAX_LENGTHS[name], 4)
            for name, replicas in self.replicas.items()
        ]
        self.app = build_endpoint_app(models)
        return httpx.AsyncClient(transport=httpx.ASGITransport(self.app), base_url="http://127.0.0.1")

    def take_requests(self) -> list[tuple[str, str | None]]:
        """Base model and adapter version of the requests since the last call."""
        taken = [(name, request.adapter) for name, one in self.replicas.items() for request in one.requests]
        for one in self.replicas.values():
            one.requests.clear()
        return taken

    def _plan(self, name: str, adapters: dict[str, Sequence[ServedAdapter]], fields: dict[str, Any]) -> ServePlan:
        plan = plan_of(self.small, "*", admin_keys=("operator",))
        identity = {"model_name": name, "source": str(self.folders[name]), "digest": self.digests[name]}
        return replace(plan, served=tuple(adapters.get(name, plan.served)), **identity, **fields)


def bearer(key: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {key}"} if key else {}


async def chat(client: httpx.AsyncClient, model: str, key: str = "", text: str = "hi") -> httpx.Response:
    body = {"model": model, "messages": [{"role": "user", "content": text}]}
    return await client.post("/v1/chat/completions", json=body, headers=bearer(key))


async def list_ids(client: httpx.AsyncClient, key: str = "") -> list[str]:
    return [card["id"] for card in (await client.get("/v1/models", headers=bearer(key))).json()["data"]]
