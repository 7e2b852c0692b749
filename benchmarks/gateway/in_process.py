"""The parts of `lmray bench endpoint` that need no Ray: a gateway's memory, and the cost of its shared state."""

from __future__ import annotations

import asyncio
import gc
import hashlib
import json
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncGenerator, Iterator, Sequence
from importlib import import_module
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import psutil
import uvloop
import yaml

from lmray.inference.engines.base import Request, TokenEvent
from lmray.job import ServeJob
from lmray.models.loading.source import find_model
from lmray.serve.http.build import ModelReplicas
from lmray.serve.http.quotas import DAY_S, RateLimiters
from lmray.serve.keys import ApiKey
from lmray.serve.plan import ServePlan
from lmray.serve.prepare import prepare_models
from lmray.serve.shared import flush_documents
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.teams.app import build_endpoint_app

NUM_REQUESTS = 100_000
NUM_REPORTS = 10
NUM_CLIENTS = 64
NUM_KEYS = 8
NUM_TOKENS = 2
NUM_SYNCS = 200
PADDING = " " * 256
"""To the tiny tokenizer a prompt is one word. `tokenizers` would cache 10,000 shorter ones per thread, 7 MiB."""
LIMITS = {"requests_per_minute": 10**6, "max_concurrent_requests": 1000, "tokens_per_day": 10**10}


class InstantReplicas:
    async def stream(self, request: Request) -> AsyncGenerator[TokenEvent]:
        for number in range(1, NUM_TOKENS + 1):
            await asyncio.sleep(0)
            yield TokenEvent(request.id, 67, "length" if number == NUM_TOKENS else None)

    async def call_all(self, method: str, *arguments: Any) -> list[Any]:
        return []


def make_job(root: Path) -> ServeJob:
    """An endpoint over the tiny model that serves every `adapter-*` in production."""
    from lmray.testing.tiny import tiny_model_folder  # noqa: PLC0415  # not in the gateway's process

    job = {"name": root.name, "model": {"source": str(tiny_model_folder(root / "tiny")), "dtype": "float32"}}
    job["adapters"] = [{"artifact": "adapter-*", "stage": "production"}]
    job["engine"] = {"name": "native", "max_batch_size": 4, "max_length": 256, "max_adapters": 16}
    return ServeJob.model_validate(job | {"storage": str(root / "store")})


def _register_versions(root: Path, stages: Sequence[str]) -> None:
    """Registers a version of `adapter` for each of `stages`."""
    from lmray.testing.tiny import tiny_adapter_folder  # noqa: PLC0415

    model = root / "tiny"
    artifacts = Artifacts(open_store(str(root / "store")))
    base = {"source": str(model), "revision": None, "digest": find_model(str(model)).digest}
    for seed, stage in enumerate(stages, 1):
        folder = tiny_adapter_folder(model, root / f"seed-{seed}", seed=seed)
        artifacts.promote(artifacts.register("adapter", folder, base=base).ref, stage)


def measure_memory(root: Path) -> dict[str, float]:
    """Resident memory after the first tenth of the requests, and its growth and that of live allocations until the
    last. The gateway has a process of its own, since this one has imported torch."""
    link, child_end = Pipe()
    command = [sys.executable, "-P", __file__, str(child_end.fileno())]
    with subprocess.Popen(command, pass_fds=[child_end.fileno()]), link:
        child_end.close()
        link.send(_plan_gateway(root))
        return link.recv()


def _measure_gateway(plan: ServePlan) -> dict[str, float]:
    import_module("lmray.on_ray.serve.gateways")  # a real gateway has Ray Serve's modules too
    replicas = ModelReplicas(plan, InstantReplicas(), {}, max_length=512, max_concurrent=4)
    app = build_endpoint_app([replicas])
    gc.collect()
    gc.freeze()  # as in an endpoint
    (first_mib, first_blocks), *_, (last_mib, last_blocks) = uvloop.run(_ask_many(app))
    assert "torch" not in sys.modules
    return {"resident_mib": first_mib, "growth_mib": last_mib - first_mib, "growth_blocks": last_blocks - first_blocks}


def _plan_gateway(root: Path) -> ServePlan:
    """A gateway with rate limits, a canary and drift detection."""
    keys = [{"name": f"k{n}", "sha256": hashlib.sha256(b"%d" % n).hexdigest(), **LIMITS} for n in range(NUM_KEYS)]
    (root / "keys.yaml").write_text(yaml.safe_dump({"keys": keys}), encoding="utf-8")
    canary = {"share": 0.5, "sticky": "request", "max_latency_increase": 100.0}
    changes = {"adapters": [{"artifact": "adapter", "stage": "production", "canary": canary}]}
    changes |= {
        "http.api_keys_file": str(root / "keys.yaml"),
        "monitor": {"sample_fraction": 0.05, "perplexity": False},
    }
    job = make_job(root).changed(changes)
    _register_versions(root, ("production", "staging"))
    [plan] = prepare_models(job).values()
    return plan


async def _ask_many(app: Any) -> list[tuple[float, int]]:
    step = NUM_REQUESTS // NUM_REPORTS
    sizes = []

    async def ask_in_turn(numbers: Iterator[int]) -> None:
        for number in numbers:
            assert (status := await _ask(app, number)) == 200, status

    async with app.router.lifespan_context(app):
        for start in range(0, NUM_REQUESTS, step):
            numbers = iter(range(start, start + step))
            await asyncio.gather(*(ask_in_turn(numbers) for _ in range(NUM_CLIENTS)))
            gc.collect()
            mib = psutil.Process().memory_info().rss / 2**20
            num_blocks = sys.getallocatedblocks()
            print(f"{start + step} requests: {mib:.1f} MiB, {num_blocks} blocks", file=sys.stderr, flush=True)
            sizes.append((mib, num_blocks))
    return sizes


async def _ask(app: Any, number: int) -> int:
    """The status of one request. A third of them stream, a fifth are chats; every 30th client leaves after a chunk."""
    path = "/v1/completions"
    prompt = {"prompt": [67, 68, 69]}
    if number % 5 == 0:
        path = "/v1/chat/completions"
        prompt = {"messages": [{"role": "user", "content": f"Say {number}.{PADDING}"}]}
    body = {"model": "adapter", "stream": number % 3 == 0, **prompt}
    inbox = asyncio.Queue[dict[str, Any]]()
    statuses = []
    inbox.put_nowait({"type": "http.request", "body": json.dumps(body).encode()})

    async def send(message: dict[str, Any]) -> None:
        statuses.append(message.get("status"))
        for _ in range(2 if number % 30 == 0 and message.get("body") else 0):  # the response has two listeners
            inbox.put_nowait({"type": "http.disconnect"})

    scope = {"type": "http", "method": "POST", "path": path, "query_string": b"", "asgi": {}}
    await app(scope | {"headers": [(b"authorization", b"Bearer %d" % (number % NUM_KEYS))]}, inbox.get, send)
    return statuses[0]


def measure_store(root: Path, *, storage: str | None = None) -> dict[str, float]:
    """Medians of one sync of a key whose three windows are full, in a folder or in `storage`."""
    key = ApiKey(name="bench", sha256="0" * 64, tokens_per_minute=10**9, **LIMITS)
    store = open_store(storage or str(root), retry=None)
    now_s = time.time()
    limiters = RateLimiters((key,), lambda: now_s, store=store, endpoint=root.parent.name)

    async def sync_once() -> tuple[float, float]:
        await limiters.prepare_admit(key)
        with limiters.admit(key, lambda: 200):
            began_s = time.perf_counter()
            cpu_s = time.process_time()
        await flush_documents()
        return time.perf_counter() - began_s, time.process_time() - cpu_s

    async def sync_many() -> list[tuple[float, float]]:
        nonlocal now_s
        times_s = []
        for step_s in [DAY_S / 60] * 60 + [1.0] * (60 + NUM_SYNCS):
            now_s += step_s
            times_s.append(await sync_once())
        return times_s[-NUM_SYNCS:]

    wall_s, cpu_s = zip(*asyncio.run(sync_many()), strict=True)
    num_bytes = sum(store.sizes(folder := f"endpoints/{root.parent.name}").values())
    store.remove(f"{folder}/")
    return {"sync_ms": 1000 * statistics.median(wall_s), "cpu_ms": 1000 * statistics.median(cpu_s), "bytes": num_bytes}


if __name__ == "__main__":
    with Connection(int(sys.argv[1])) as parent:
        parent.send(_measure_gateway(parent.recv()))
