"""An endpoint on Ray Serve: start-up, scale-up latency, CPU overhead outside the engine, and the cost of many adapters.

    lmray bench endpoint [--parts start,stream,lag,zero,cost,names,memory,store] [--model MODEL]
        [--intervals 0,0.1] [--rounds 3] [--seconds 3] [--loads chat,decision] [--baseline FOLDER] [--storage URL]

start: from `lmray run` until `/ready` responds, for `--model` with one adapter on a local Ray, with the processes then
running, their CPU time and the sum of their resident memory; medians. `--baseline`: another checkout, run in turns.
stream: the CPU time of each process per token and per request, with `engine: vllm` on a stand-in that paces tokens like
a GPU, 40 a second for each sequence, and with `--model`'s tokenizer. The loads are 4, 16 and 64 streams, short chats,
decisions, long prompts with tools, and one-text embeddings, or those of `--loads`, each for `--seconds`; for this
checkout, `--baseline`, and a bare Ray Serve deployment that only forwards. It fails on an incomplete response, and
counts 429s.
memory: of an in-process gateway over 100,000 requests. store: one sync of a key's rate limits, in a folder or in
`--storage`.
lag: from the start of a load of 8 clients until a second replica of the tiny model responds, minus that replica's own
start-up; preset `fast`. zero: TTFT after scaling to zero, including the replica's start-up. cost: CPU time of all
processes but the client while 8 clients stream 128 tokens each from `--model` on one core; everything outside the
engine's thread is overhead, in CPU ms per token and relative to the engine's. names: with 1,000 adapters in production,
the latency of `/v1/models` of an in-process gateway, and the memory of its index and of a replica that serves them all.
"""

from __future__ import annotations

import argparse
import asyncio
import compileall
import os
import shlex
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from typing import Any

import httpx
import psutil
import yaml
from gateway.in_process import make_job, measure_memory, measure_store
from gateway.loads import LOADS
from gateway.startup import Startup, run_endpoint
from gateway.stream import compare_streaming
from machine import describe
from safetensors.torch import load_file, save_file

import lmray
from lmray.cli.new import DEFAULT_MODEL
from lmray.inference.engines.base import Request, SamplingParams
from lmray.job import ServeJob
from lmray.models.loading.load import load_model, load_tokenizer
from lmray.models.loading.source import find_model
from lmray.on_ray.cluster import connect_ray
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.plan import ServePlan, check_out
from lmray.serve.prepare import prepare_models
from lmray.serve.replica.live import LiveEngine
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.listening import free_port
from lmray.testing.tiny import tiny_adapter_folder, tiny_tokenizer

PACKAGE = Path(lmray.__file__).resolve().parent
SHIPPED_PARTS = ("start", "stream", "names", "memory", "store")
REPLICA_PARTS = ("lag", "zero", "cost") if Path(__file__).with_name("endpoint_replicas.py").is_file() else ()

NUM_ADAPTERS = 1000
MAX_SECONDS = 120
"""A longer stream would not fit into the context."""


def _prepare_checkouts(baseline: Path | None) -> dict[str, Path]:
    checkouts = {"this checkout": PACKAGE.parent} | ({"baseline": baseline.resolve()} if baseline else {})
    for folder in checkouts.values():
        if not (folder / "lmray" / "__main__.py").is_file():
            raise SystemExit(f"{folder} is not a checkout of lmray; hint: `git worktree add FOLDER COMMIT`")
        compileall.compile_dir(folder / "lmray", quiet=2)  # as in an installed package
    return checkouts


def start(root: Path, *, model: str, checkouts: dict[str, Path], rounds: int) -> None:
    """Prints the medians of each checkout, their ratios, and the processes of this checkout's last round."""
    job_file = _write_start_job(root, model)
    runs = {name: list[Startup]() for name in checkouts}
    for number in range(rounds):
        for name in list(checkouts)[:: -1 if number % 2 else 1]:
            with run_endpoint(job_file, checkouts[name]) as startup:
                body = {"model": "adapter", "prompt": "hi", "max_tokens": 1}
                httpx.post(f"{startup.url}/v1/completions", json=body, timeout=300).raise_for_status()
            runs[name].append(startup)
            print(f"round {number + 1}, {name}: {startup.seconds:.1f} s", file=sys.stderr, flush=True)
    medians = {name: _summarize_startups(startups) for name, startups in runs.items()}
    if "baseline" in checkouts:
        medians["ratio"] = {key: value / medians["baseline"][key] for key, value in medians["this checkout"].items()}
    for name, found in medians.items():
        _print_figures(f"start, {name}", found)
    for process in sorted(runs["this checkout"][-1].processes, key=attrgetter("started_s")):
        found = {"started_s": process.started_s, "cpu_s": process.cpu_s, "resident_mib": process.resident_bytes / 2**20}
        _print_figures(f"  {process.name}" + " (torch)" * process.has_torch, found)


def _write_start_job(root: Path, source: str) -> Path:
    model = find_model(source)
    artifacts = Artifacts(open_store(str(root / "store")))
    folder = tiny_adapter_folder(model.folder, root / "adapter", seed=1, r=8)
    load_tokenizer(model.folder).save_pretrained(folder)
    base = {"source": model.source, "revision": model.revision, "digest": model.digest}
    artifacts.promote(artifacts.register("adapter", folder, base=base).ref, "production")
    job = {"kind": "serve", "name": "start", "model": {"source": model.source}, "engine": "native"}
    job |= {"adapters": [{"artifact": "adapter", "stage": "production"}], "http": {"port": free_port()}}
    (root / "serve.yaml").write_text(yaml.safe_dump(job | {"storage": str(root / "store")}), encoding="utf-8")
    return root / "serve.yaml"


def _summarize_startups(startups: list[Startup]) -> dict[str, float]:
    figures: dict[str, Callable[[Startup], float]] = {
        "ready_s": attrgetter("seconds"),
        "processes": lambda startup: len(startup.processes),
        "cpu_s": lambda startup: sum(process.cpu_s for process in startup.processes),
        "resident_gib": lambda startup: sum(process.resident_bytes for process in startup.processes) / 2**30,
    }
    return {name: statistics.median(map(figure, startups)) for name, figure in figures.items()}


def _print_figures(label: str, found: dict[str, float]) -> None:
    print(f"{label}: " + ", ".join(f"{name} {value:.3f}" for name, value in found.items()), flush=True)


def names(root: Path) -> dict[str, float]:
    """Of a thousand adapters: `/v1/models` in seconds, at first and later; MiB of the gateway's index; and of a replica
    that holds 16 and is asked all, after 32 of them and at the end."""
    job = make_job(root)
    _keep_many(root)
    [plan] = prepare_models(job).values()
    store = open_store(str(root / "store"))
    before = _mib()
    catalog = AdapterCatalog(store, plan.served, plan.adapter_requirements, reserved=plan.model_name)
    fleet = Fleet(_NoReplicas(), catalog, Canaries(store, "endpoint"))
    app = make_app(fleet, tiny_tokenizer(), GatewaySettings("tiny", 256))
    began = time.monotonic()
    catalog.refresh()
    found = {"index_s": time.monotonic() - began}
    took = asyncio.run(_ask_names(app))
    found |= {"median_s": statistics.median(took), "slowest_s": max(took), "index_mib": _mib() - before}
    return found | asyncio.run(_ask_all(job, plan, [line.current.ref for line in _lines(catalog)]))


def _keep_many(root: Path) -> None:
    """Adapters that differ in one number."""
    artifacts = Artifacts(open_store(str(root / "store")))
    model = root / "tiny"
    folder = tiny_adapter_folder(model, root / "many", seed=1)
    base = {"source": str(model), "revision": None, "digest": find_model(str(model)).digest}
    tensors = load_file(folder / "adapter_model.safetensors")
    for number in range(NUM_ADAPTERS):
        next(iter(tensors.values()))[0, 0] = number / NUM_ADAPTERS
        save_file(tensors, folder / "adapter_model.safetensors", metadata={"format": "pt"})
        artifacts.promote(artifacts.register(f"adapter-{number:04}", folder, base=base).ref, "production")


async def _ask_names(app: Any) -> list[float]:
    took = []
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as client:
        for _ in range(30):
            began = time.monotonic()
            response = await client.get("/v1/models")
            took.append(time.monotonic() - began)
            assert len(response.json()["data"]) == 2 * NUM_ADAPTERS + 1
            await asyncio.sleep(0.1)
    return took


async def _ask_all(job: ServeJob, plan: ServePlan, handles: list[str]) -> dict[str, float]:
    model = load_model(check_out(plan), "float32")
    live = LiveEngine(job.engine.start(model, stop_token_ids=(), threads=1), plan)
    await live.start()
    found: dict[str, float] = {}
    began = time.monotonic()
    for number, handle in enumerate(handles):
        async for _ in live.stream(Request(handle, (1, 2, 3), SamplingParams(max_tokens=1), handle)):
            pass
        if number == 32:
            found["replica_mib"] = _mib()
    held = live.stats()["cache"]["held"]
    found |= {"replica_after_mib": _mib(), "held": len(held), "load_s": (time.monotonic() - began) / len(handles)}
    await live.engine.close()
    return found


def _lines(catalog: AdapterCatalog) -> list[Any]:
    return [catalog.get_entry(name) for name in catalog.names]


def _mib() -> float:
    return psutil.Process().memory_info().rss / 2**20


class _NoReplicas:
    async def stream(self, request: Any):
        raise NotImplementedError
        yield

    async def call_all(self, method: str, *arguments: Any) -> list[Any]:
        return []


def _measure_replicas(parts: list[str], *, model: str, intervals: list[str], rounds: int) -> None:
    replicas = import_module("endpoint_replicas")
    measures: dict[str, Callable[[Path], dict[str, float]]] = {"lag": replicas.lag, "zero": replicas.zero}
    measures |= {f"cost at {one} s": partial(replicas.cost, model=model, interval_s=float(one)) for one in intervals}
    os.environ["OMP_NUM_THREADS"] = "1"
    with connect_ray(num_cpus=4):
        for label, measure in measures.items():
            for _ in range(rounds if label.split()[0] in parts else 0):
                _measure_in_folder(label, measure)


def _measure_in_folder(label: str, measure: Callable[[Path], dict[str, float]]) -> None:
    with tempfile.TemporaryDirectory(prefix="endpoint-") as folder:
        root = Path(folder) / label.split()[0]
        root.mkdir()
        _print_figures(label, measure(root))


def main() -> None:
    available = (*SHIPPED_PARTS, *REPLICA_PARTS)
    kinds = list(dict.fromkeys(load.kind for load in LOADS))
    parser = argparse.ArgumentParser(prog="lmray bench endpoint")
    parser.add_argument("--parts", default=",".join(available), help="default: %(default)s")
    parser.add_argument("--model", default=DEFAULT_MODEL)
    parser.add_argument("--intervals", default="0,0.1", help="of `http.stream_interval_s`, for the part `cost`")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0, help="of each load in a round, for the part `stream`")
    parser.add_argument("--loads", default=",".join(kinds), help="for the part `stream`; default: %(default)s")
    parser.add_argument("--baseline", type=Path, help="a checkout to compare with, for the parts `start` and `stream`")
    parser.add_argument("--storage", help="a folder or bucket, for the part `store`")
    asked = parser.parse_args()
    parts = asked.parts.split(",")
    if unknown := [part for part in parts if part not in available]:
        hint = "" if REPLICA_PARTS else "; lag, zero and cost need a clone of the repository"
        parser.error(f"--parts: found `{unknown[0]}`; allowed: {', '.join(available)}{hint}")
    if unknown := [kind for kind in asked.loads.split(",") if kind not in kinds]:
        parser.error(f"--loads: found `{unknown[0]}`; allowed: {', '.join(kinds)}")
    if asked.rounds < 1 or not 0 < asked.seconds <= MAX_SECONDS:
        parser.error(f"allowed: --rounds from 1 on, and --seconds above 0 and up to {MAX_SECONDS}")
    print(f"`{shlex.join(['lmray', 'bench', 'endpoint', *sys.argv[1:]])}`\n{describe(1)}\n")
    loads = [load for load in LOADS if load.kind in asked.loads.split(",")]
    comparisons = {"start": start, "stream": partial(compare_streaming, seconds=asked.seconds, loads=loads)}
    for part, compare in comparisons.items():
        if part in parts:
            checkouts = _prepare_checkouts(asked.baseline)
            with tempfile.TemporaryDirectory(prefix="endpoint-") as folder:
                compare(Path(folder), model=asked.model, checkouts=checkouts, rounds=asked.rounds)
    in_process = {"store": partial(measure_store, storage=asked.storage), "memory": measure_memory, "names": names}
    for part, measure in in_process.items():
        if part in parts:
            _measure_in_folder(part, measure)
    if set(parts) & set(REPLICA_PARTS):
        _measure_replicas(parts, model=asked.model, intervals=asked.intervals.split(","), rounds=asked.rounds)


if __name__ == "__main__":
    main()
