"""An endpoint on Ray Serve: start-up, scale-up latency, CPU overhead outside the engine, and the cost of many adapters.

    lmray bench endpoint [--parts start,stream,lag,zero,cost,names,memory,store] [--model smollm2-135m]
        [--intervals 0,0.1] [--rounds 3] [--baseline FOLDER] [--storage URL]

start: from `lmray run` until `/ready` responds, for `--model` with one adapter on a local Ray, with the processes then
running, their CPU time and the sum of their resident memory; medians. `--baseline`: another checkout, run in turns.
stream: with an engine that only paces tokens and `--model`'s tokenizer, the chunks that gateway and proxy stream per
second of their CPU time, how late the chunks are, and the CPU time of a request; for this checkout, `--baseline` and a
bare Ray Serve deployment. memory: of an in-process gateway over 100,000 requests. store: one sync of a key's rate
limits, in a folder or in `--storage`.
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
import dataclasses
import os
import shlex
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Any

import httpx
import psutil
import yaml
from ray import serve as ray_serve
from safetensors.torch import load_file, save_file

from lmray.artifacts.artifact import Artifacts
from lmray.engines.base import Request, SamplingParams
from lmray.job import ServeJob
from lmray.models.loading.load import load_model, load_tokenizer
from lmray.models.loading.source import find_model
from lmray.on_ray.cluster import connect_ray
from lmray.on_ray.serve.endpoint import serve
from lmray.scheduling.autoscaling import PRESETS
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.plan import ServePlan, check_out
from lmray.serve.prepare import prepare_endpoint
from lmray.serve.replica.live import LiveEngine
from lmray.storage.store import open_store
from lmray.testing.listening import free_port
from lmray.testing.tiny import tiny_adapter_folder, tiny_tokenizer
from lmray.testing.waiting import wait_until

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE), str(HERE.parents[1])]
from machine import describe  # noqa: E402

from tests.bench.gateway.in_process import measure_memory, measure_store  # noqa: E402
from tests.bench.gateway.stream import compare_streaming  # noqa: E402
from tests.on_ray.endpoints import Load, ask, get_engine_handle, replica_actors  # noqa: E402
from tests.on_ray.startup import Startup, run_endpoint  # noqa: E402
from tests.unit.serve.stored_jobs import make_job  # noqa: E402

AT_ONCE, NUM_OUT = 8, 128
LONG = [{"role": "user", "content": "Write a long story about a fisherman and the sea."}]
"""Asks for an answer that does not end before NUM_OUT tokens."""
NUM_ADAPTERS = 1000
PROCESSES = (":engine", ":gateway", "ProxyActor", "ServeController", "raylet", "gcs")
"""What the command lines of an endpoint's processes contain."""


def _prepare_checkouts(baseline: Path | None) -> dict[str, Path]:
    checkouts = {"this checkout": HERE.parents[1]} | ({"baseline": baseline.resolve()} if baseline else {})
    for folder in checkouts.values():
        if not (folder / "lmray" / "__main__.py").is_file():
            raise SystemExit(f"{folder} is not a checkout of lmray; hint: `git worktree add FOLDER COMMIT`")
        compileall.compile_dir(folder / "lmray", quiet=2)  # as in an installed package
    return checkouts


def start(root: Path, *, model: str, checkouts: dict[str, Path], rounds: int) -> None:
    """Prints the medians of each checkout, their ratios, and the processes of this checkout's last round."""
    job_file, runs = _write_start_job(root, model), {name: list[Startup]() for name in checkouts}
    for number in range(rounds):
        for name in list(checkouts)[:: -1 if number % 2 else 1]:
            with run_endpoint(job_file, checkouts[name]) as startup:
                ask(startup.url, ("adapter",), max_tokens=1)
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
    model, artifacts = find_model(source), Artifacts(open_store(str(root / "store")))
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


def lag(root: Path) -> dict[str, float]:
    """Of a second replica, in seconds."""
    job = make_job(root, ("adapter-0", "adapter-1"))
    with serve(job) as service:
        ask(service.url, ("tiny", "adapter-0"))
        began = time.monotonic()
        with Load(service.url, ("tiny", "adapter-0"), at_once=AT_ONCE, max_tokens=NUM_OUT):
            wait_until(lambda: len(replica_actors(job)) > 1, "a second replica")
            made = time.monotonic()
            wait_until(lambda: _running(job) > 1, "its start")
            ready = time.monotonic()
            engine = get_engine_handle(job)
            wait_until(lambda: _all_answer(engine), "its first answer")
            answered = time.monotonic()
    start = ready - made
    return {
        "lag_s": answered - began - start,
        "decided_s": made - began,
        "start_s": start,
        "routed_s": answered - ready,
    }


def zero(root: Path) -> dict[str, float]:
    """To the first token of an endpoint without a replica, in seconds."""
    quick = dataclasses.replace(PRESETS["fast"], downscale_delay_s=1.0)
    before, PRESETS["fast"] = PRESETS["fast"], quick
    job = make_job(root, ("adapter-0",), **{"autoscaling.min_replicas": 0, "autoscaling.max_replicas": 1})
    try:
        with serve(job) as service:
            wait_until(lambda: not replica_actors(job), "no replica")
            began = time.monotonic()
            ask(service.url, ("adapter-0",), max_tokens=1)
            return {"first_token_s": time.monotonic() - began}
    finally:
        PRESETS["fast"] = before


def cost(root: Path, *, model: str, interval_s: float) -> dict[str, float]:
    """CPU ms a token of the engine's thread and of everything else, and the share."""
    changes = {"autoscaling.max_replicas": 1, "engine.max_batch_size": AT_ONCE, "http.stream_interval_s": interval_s}
    job = make_job(root, (), **changes)
    if model != "tiny":
        job = job.changed({"model": {"source": model, "dtype": "bfloat16"}})
    with serve(job) as service:
        name = httpx.get(f"{service.url}/v1/models", timeout=60).json()["data"][0]["id"]
        engine = get_engine_handle(job)

        def tokens() -> int:
            return engine.stats.remote().result()["generated_tokens"]

        with Load(service.url, (name,), at_once=AT_ONCE, max_tokens=NUM_OUT, messages=LONG) as load:
            load.wait_for(AT_ONCE)
            spent, num, began = _cpu_seconds(), tokens(), time.monotonic()
            load.wait_for(3 * AT_ONCE)
            spent, num = _cpu_seconds() - spent, tokens() - num
            seconds = time.monotonic() - began
        errors = [one.error for one in load.outcomes if one.error]
        if errors:
            raise SystemExit(errors[0])
        idle = _cpu_seconds()
        time.sleep(10)
        idle = _cpu_seconds() - idle
    alone = spent.pop("the engine's thread")
    found = {"tokens_per_s": num / seconds, "engine_ms": 1000 * alone / num}
    found |= {f"{label} ms": 1000 * value / num for label, value in sorted(spent.items())}
    found["cost_ms"] = 1000 * sum(spent.values()) / num
    found["idle_ms"] = 1000 * (sum(idle.values()) / 10) * seconds / num
    found["share"] = sum(spent.values()) / alone
    return found


def _cpu_seconds() -> Counter[str]:
    """By kind of process; the engine's busiest thread is counted by itself."""
    found: Counter[str] = Counter()
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            line = " ".join(process.cmdline()[:1])
            kind = next((one for one in PROCESSES if one in line), None)
            if kind is None:
                continue
            times = [one.user_time + one.system_time for one in process.threads()]
            label = kind.split(":")[-1]
            if label == "engine":
                found["the engine's thread"] += max(times)
                times.remove(max(times))
            found[label] += sum(times)
    return found


def names(root: Path) -> dict[str, float]:
    """Of a thousand adapters: `/v1/models` in seconds, at first and later; MiB of the gateway's index; and of a replica
    that holds 16 and is asked all, after 32 of them and at the end."""
    job = make_job(root, (), **{"engine.max_adapters": 16})
    _keep_many(root)
    plan, store = prepare_endpoint(job), open_store(str(root / "store"))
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
    artifacts, model = Artifacts(open_store(str(root / "store"))), root / "tiny"
    folder = tiny_adapter_folder(model, root / "many", seed=1)
    base = {"source": str(model), "revision": None, "digest": find_model(str(model)).digest}
    tensors = load_file(folder / "adapter_model.safetensors")
    for number in range(NUM_ADAPTERS):
        next(iter(tensors.values()))[0, 0] = number / NUM_ADAPTERS
        save_file(tensors, folder / "adapter_model.safetensors", metadata={"format": "pt"})
        artifacts.promote(artifacts.register(f"adapter-{number:04}", folder, base=base).ref, "production")


async def _ask_names(app: Any) -> list[float]:
    took = []
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://gateway") as client:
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


def _running(job: ServeJob) -> int:
    states = ray_serve.status().applications[get_engine_handle(job).app_name].deployments["engine"].replica_states
    return sum(count for state, count in states.items() if "RUNNING" in str(state))


def _all_answer(engine: Any) -> bool:
    """Whether two replicas have made more than their warm-up's token."""
    made = [one["generated_tokens"] for one in engine.broadcast("stats").results()]
    return len(made) > 1 and min(made) > 1


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--parts", default="start,stream,lag,zero,cost,names,memory,store")
    parser.add_argument("--model", default="smollm2-135m")
    parser.add_argument("--intervals", default="0,0.1", help="of `http.stream_interval_s`, for the part `cost`")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--baseline", type=Path, help="a checkout to compare with, for the parts `start` and `stream`")
    parser.add_argument("--storage", help="a folder or bucket, for the part `store`")
    asked = parser.parse_args()
    intervals = asked.intervals.split(",")
    parts: dict[str, Callable[[Path], dict[str, float]]] = {
        "lag": lag,
        "zero": zero,
        **{f"cost at {one} s": partial(cost, model=asked.model, interval_s=float(one)) for one in intervals},
        "names": names,
    }
    print(f"`{shlex.join(['lmray', 'bench', 'endpoint', *sys.argv[1:]])}`\n{describe(1)}\n")
    for part, compare in {"start": start, "stream": compare_streaming}.items():
        if part in asked.parts.split(","):
            checkouts = _prepare_checkouts(asked.baseline)
            with tempfile.TemporaryDirectory(prefix="endpoint-") as folder:
                compare(Path(folder), model=asked.model, checkouts=checkouts, rounds=asked.rounds)
    for part, measure in {"store": partial(measure_store, storage=asked.storage), "memory": measure_memory}.items():
        if part in asked.parts.split(","):
            with tempfile.TemporaryDirectory(prefix="endpoint-") as folder:
                (root := Path(folder) / part).mkdir()
                _print_figures(part, measure(root))
    if not (chosen := [part for part in parts if part.split()[0] in asked.parts.split(",")]):
        return
    os.environ["OMP_NUM_THREADS"] = "1"
    with connect_ray(num_cpus=4):
        for part in chosen:
            for _ in range(asked.rounds if part != "names" else 1):
                with tempfile.TemporaryDirectory(prefix="endpoint-") as folder:
                    root = Path(folder) / part.split()[0]
                    root.mkdir()
                    found = parts[part](root)
                _print_figures(part, found)


if __name__ == "__main__":
    main()
