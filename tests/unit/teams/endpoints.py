"""An endpoint with `fine_tuning` in this process: a gateway on loopback, and one replica."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import openai
from fastapi import FastAPI

from lmray.config import Document
from lmray.inference.engines.base import Request, TokenEvent
from lmray.job import ServeJob, decode_job
from lmray.serve.gpu_defaults import resolve_engine
from lmray.serve.http.build import ModelReplicas
from lmray.serve.plan import ServePlan
from lmray.serve.prepare import prepare_models
from lmray.serve.replica.live import LiveEngine
from lmray.serve.replica.start import start_engine
from lmray.teams.app import build_endpoint_app
from lmray.teams.queue import JobQueue
from lmray.testing.jobs import WORDS
from lmray.testing.listening import listening

MAX_LENGTH = 256
JOBS = "/v1/fine_tuning/jobs"
KEYS = {
    "ana": {"team": "support", "training": True},
    "ben": {"team": "support", "training": True},
    "eve": {"team": "..", "training": True},
    "small": {"training": {"max_active_jobs": 1, "max_stored_bytes": 3000}},
    "narrow": {"training": True, "models": ["other"]},
    "reader": {"team": "support"},
}
"""Each key is its name."""


def chat_rows(count: int = 16) -> list[dict[str, Any]]:
    turns = (("user", "say {} {}"), ("assistant", "{}"))
    return [
        {"messages": [{"role": role, "content": text.format(WORDS[index % 8], index)} for role, text in turns]}
        for index in range(count)
    ]


def to_jsonl(rows: Sequence[Any]) -> bytes:
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows).encode()


def write_keys(path: Path, keys: Mapping[str, Any] = KEYS) -> str:
    entries = [{"name": name, "sha256": hashlib.sha256(name.encode()).hexdigest(), **keys[name]} for name in keys]
    path.write_text(json.dumps({"keys": entries}), encoding="utf-8")
    return str(path)


def make_job(model: Path, folder: Path, *, has_keys: bool = True, storage: str = "", **section: Any) -> ServeJob:
    """Serves `model` as `tiny`, with `section` as its `fine_tuning`."""
    folder.mkdir(parents=True, exist_ok=True)
    tree = {
        "kind": "serve",
        "name": "studio",
        "storage": storage or str(folder / "store"),
        "models": [{"name": "tiny", "model": {"source": str(model), "dtype": "float32"}}],
        "engine": {"name": "native", "max_length": MAX_LENGTH, "max_batch_size": 4},
        "http": {"api_keys_file": write_keys(folder / "keys.json")} if has_keys else {"require_api_key": False},
        "fine_tuning": section,
    }
    return decode_job(Document("the test's job", tree))


class LocalReplica:
    """One replica in the gateway's event loop, started by its first request."""

    def __init__(self, job: Any, plan: ServePlan):
        self._job, self._plan, self.live = job, plan, None

    async def stream(self, request: Request) -> AsyncGenerator[TokenEvent]:
        if self.live is None:
            config = resolve_engine(self._job, self._plan).engine
            engine = start_engine(self._plan.for_engines, config, dtype="float32", num_cpus=1, num_gpus=0)
            self.live = LiveEngine(engine, self._plan)
        async with aclosing(self.live.stream(request)) as events:
            async for event in events:
                yield event

    async def call_all(self, method: str, *arguments: Any) -> list[Any]:
        return []


@dataclass
class Endpoint:
    url: str
    app: FastAPI
    http: httpx.Client

    def client(self, key: str = "ana") -> openai.OpenAI:
        return openai.OpenAI(base_url=f"{self.url}/v1", api_key=key, max_retries=0)

    def call(self, method: str, path: str, key: str = "ana", **options: Any) -> httpx.Response:
        headers = {"Authorization": f"Bearer {key}", **options.pop("headers", {})}
        return self.http.request(method, path, headers=headers, **options)

    def upload(self, content: bytes | None = None, name: str = "train.jsonl", key: str = "ana", **form: str) -> str:
        files = {"file": (name, to_jsonl(chat_rows()) if content is None else content)}
        response = self.call("POST", "/v1/files", key, files=files, data={"purpose": "fine-tune", **form})
        assert response.status_code == 200, response.text
        return response.json()["id"]

    def create(self, key: str = "ana", *, headers: Mapping[str, str] | None = None, **fields: Any) -> httpx.Response:
        body = {"model": "tiny", **fields} | (
            {} if "training_file" in fields else {"training_file": self.upload(key=key)}
        )
        return self.call("POST", JOBS, key, json=body, headers=headers or {})

    def poll(self) -> None:
        """One round of the gateway's thread."""
        self.app.state.teams.poll()


@contextmanager
def serve_here(job: ServeJob, queue: JobQueue, *, follows: bool = False) -> Iterator[Endpoint]:
    """Without `follows`, the gateway acts on the queue only in `Endpoint.poll`."""
    jobs, plans = job.split(), prepare_models(job, is_running=True)
    replicas = {name: LocalReplica(jobs[name], plan) for name, plan in plans.items()}
    app = build_endpoint_app(
        [ModelReplicas(plans[name], replicas[name], {}, plan.max_length, 4) for name, plan in plans.items()],
        queue=queue,
    )
    if not follows:
        app.state.teams.close()
    with listening(app) as url, httpx.Client(base_url=url, timeout=120, trust_env=False) as http:
        yield Endpoint(url, app, http)
    for replica in replicas.values():
        if replica.live is not None:
            asyncio.run(replica.live.engine.close())
