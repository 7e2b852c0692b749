"""The parts `lag`, `zero` and `cost` of `lmray bench endpoint`. They use the tests' load generator, so need a clone."""

from __future__ import annotations

import dataclasses
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import psutil
from ray import serve as ray_serve

from lmray.job import ServeJob
from lmray.on_ray.serve.endpoint import serve
from lmray.scheduling.autoscaling import PRESETS
from lmray.testing.waiting import wait_until

sys.path.append(str(Path(__file__).resolve().parents[1]))
from tests.on_ray.endpoints import Load, ask, get_engine_handle, replica_actors
from tests.unit.serve.stored_jobs import make_job

AT_ONCE = 8
NUM_OUT = 128
LONG = [{"role": "user", "content": "Write a long story about a fisherman and the sea."}]
"""Asks for an answer that does not end before NUM_OUT tokens."""
PROCESSES = (":engine", ":gateway", "ProxyActor", "ServeController", "raylet", "gcs")
"""What the command lines of an endpoint's processes contain."""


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
    before = PRESETS["fast"]
    PRESETS["fast"] = quick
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
            spent = _cpu_seconds()
            num = tokens()
            began = time.monotonic()
            load.wait_for(3 * AT_ONCE)
            spent = _cpu_seconds() - spent
            num = tokens() - num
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


def _running(job: ServeJob) -> int:
    states = ray_serve.status().applications[get_engine_handle(job).app_name].deployments["engine"].replica_states
    return sum(count for state, count in states.items() if "RUNNING" in str(state))


def _all_answer(engine: Any) -> bool:
    """Whether two replicas have made more than their warm-up's token."""
    made = [one["generated_tokens"] for one in engine.broadcast("stats").results()]
    return len(made) > 1 and min(made) > 1
