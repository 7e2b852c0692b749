"""The part `stream` of `lmray bench endpoint`: a gateway's CPU time per chunk and request, and its added latency."""

from __future__ import annotations

import asyncio
import hashlib
import os
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path

import aiohttp
import httpx
import psutil
import yaml
from gateway import paced
from gateway.startup import run_endpoint
from tokenizers import Tokenizer

from lmray.models.loading.source import find_model
from lmray.testing.listening import free_port, listening
from lmray.testing.waiting import wait_until

Figures = dict[str, float]
LOADS = {"16 streams at 50 tokens/s": (16, 50), "32 streams at 8 tokens/s": (32, 8), "1 stream at 8 tokens/s": (1, 8)}
"""At 50 tokens per second, the default `http.stream_interval_s` coalesces five; at 8, none."""
LEAD_S = 1.0
STREAM_S = 4.0
MARGIN_S = 0.25
NUM_REQUESTS = 160
NUM_CLIENTS = 8
KEY = "bench"
LIMITS = {"requests_per_minute": 10**6, "max_concurrent_requests": 1000, "tokens_per_day": 10**10}
MESSAGES = [{"role": "user", "content": paced.TEXT * 16}]
PROCESSES = {"gateway": f"ServeReplica:{paced.NAME}:gateway", "proxy": "ProxyActor"}


def compare_streaming(root: Path, *, model: str, checkouts: Mapping[str, Path], rounds: int, bare: bool = True) -> None:
    """Prints each figure's median and range, for an endpoint from each checkout and for the bare deployment."""
    tokenizer = Tokenizer.from_file(str(find_model(model, weights=False).folder / "tokenizer.json"))
    with listening(paced.make_engine_app(tokenizer.encode(paced.TEXT, add_special_tokens=False).ids)) as engine_url:
        arms = {name: partial(_run_lmray, root, model, engine_url, folder) for name, folder in checkouts.items()}
        for name, run in (arms | ({"bare Ray Serve": partial(_run_bare, root)} if bare else {})).items():
            with run() as url:
                results = asyncio.run(_measure(url, rounds))
            for load in results[0]:
                figures = {key: sorted(result[load][key] for result in results) for key in results[0][load]}
                cells = [f"{key} {statistics.median(v):.4g} ({v[0]:.4g} to {v[-1]:.4g})" for key, v in figures.items()]
                print(f"stream, {name}, {load}: " + ", ".join(cells), flush=True)


@contextmanager
def _run_lmray(root: Path, model: str, engine_url: str, checkout: Path) -> Iterator[str]:
    keys = [{"name": KEY, "sha256": hashlib.sha256(KEY.encode()).hexdigest(), **LIMITS}]
    (root / "keys.yaml").write_text(yaml.safe_dump({"keys": keys}), encoding="utf-8")
    job = {"kind": "serve", "name": paced.NAME, "model": {"source": model}, "storage": str(root / "store")}
    job["engine"] = {"name": "openai", "url": engine_url, "model": paced.NAME, "max_batch_size": 64}
    job["http"] = {"port": free_port(), "api_keys_file": str(root / "keys.yaml")}
    (root / "serve.yaml").write_text(yaml.safe_dump(job), encoding="utf-8")
    with run_endpoint(root / "serve.yaml", checkout) as startup:
        yield startup.url


@contextmanager
def _run_bare(root: Path) -> Iterator[str]:
    url = f"http://127.0.0.1:{(port := free_port())}"
    log = root / "bare.log"

    def is_ready() -> bool:
        assert process.poll() is None, log.read_text()
        with suppress(httpx.HTTPError):
            return client.get(url).status_code == 200
        return False

    variables = os.environ | {"RAY_USAGE_STATS_ENABLED": "0", "RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S": "60"}
    with log.open("wb") as output, httpx.Client() as client:
        process = subprocess.Popen([sys.executable, paced.__file__, str(port)], env=variables, stderr=output)
        try:
            wait_until(is_ready, "the bare deployment")
            yield url
        finally:
            process.terminate()
            process.wait(120)


async def _measure(url: str, rounds: int) -> list[dict[str, Figures]]:
    headers = {"authorization": f"Bearer {KEY}"}
    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(url, headers=headers, connector=connector, raise_for_status=True) as session:
        async with session.get("/v1/models") as response:
            client = _Client(session, (await response.json())["data"][0]["id"])
        await client.measure_requests()  # warm-up
        results = []
        for _ in range(rounds):
            results.append({name: await client.measure_streams(*load) for name, load in LOADS.items()})
            results[-1]["requests of one token"] = await client.measure_requests()
        return results


class _Client:
    def __init__(self, session: aiohttp.ClientSession, model: str):
        self._session = session
        self._model = model
        titles = {}
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):
                titles[" ".join(process.cmdline())] = process
        self._processes = {
            name: next(process for title, process in titles.items() if part in title)
            for name, part in PROCESSES.items()
        }

    async def measure_streams(self, num_streams: int, rate: int) -> Figures:
        """CPU time is taken while all streams run, and includes what the processes use when idle."""
        start_s = time.monotonic() + LEAD_S
        starts_ms = [round(1000 * (start_s + MARGIN_S * number / num_streams)) for number in range(num_streams)]
        streams = asyncio.gather(*(self._ask(start_ms, rate, int(STREAM_S * rate)) for start_ms in starts_ms))
        await asyncio.sleep(LEAD_S + MARGIN_S)
        async with self._count_cpu() as cpu_s:
            began_s = time.monotonic()
            await asyncio.sleep(STREAM_S - 2 * MARGIN_S)
            ended_s = time.monotonic()
        chunks = [chunk for stream in await streams for chunk in stream]
        num_chunks = sum(began_s <= at_s < ended_s for at_s, _ in chunks)
        late_ms = sorted(ms for _, ms in chunks)
        figures = {f"{name} chunks/core-s": num_chunks / seconds for name, seconds in cpu_s.items()}
        return figures | {"p50 ms": statistics.median(late_ms), "p99 ms": late_ms[int(0.99 * len(late_ms))]}

    async def measure_requests(self) -> Figures:
        async def ask_in_turn() -> None:
            for _ in range(NUM_REQUESTS // NUM_CLIENTS):
                await self._ask(0, 1, 1)

        async with self._count_cpu() as cpu_s:
            await asyncio.gather(*(ask_in_turn() for _ in range(NUM_CLIENTS)))
        return {f"{name} CPU ms": 1000 * seconds / NUM_REQUESTS for name, seconds in cpu_s.items()}

    async def _ask(self, start_ms: int, rate: int, num_tokens: int) -> list[tuple[float, float]]:
        """When each token's chunk arrived, and how many ms after it was due."""
        body = {"model": self._model, "messages": MESSAGES, "stream": True}
        body |= {"max_tokens": num_tokens, "seed": start_ms, "top_k": rate}
        async with self._session.post("/v1/chat/completions", json=body) as response:
            times_s = [
                time.monotonic() async for line in response.content if b'"content"' in line and b'"role"' not in line
            ]
        assert len(times_s) == num_tokens, f"{len(times_s)} chunks for {num_tokens} tokens"
        return [(at_s, 1000 * (at_s - number / rate) - start_ms) for number, at_s in enumerate(times_s)]

    @asynccontextmanager
    async def _count_cpu(self) -> AsyncIterator[Figures]:
        """Gives the CPU seconds of each process during the block, once that has ended."""
        clocks = {name: (~process.pid << 3) | 2 for name, process in self._processes.items()}  # clock_getcpuclockid
        cpu_s = {name: time.clock_gettime(clock) for name, clock in clocks.items()}
        yield cpu_s
        cpu_s |= {name: time.clock_gettime(clock) - cpu_s[name] for name, clock in clocks.items()}
