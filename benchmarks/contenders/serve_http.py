"""The part `http` of `lmray bench serve`: tokens/s that clients get from SmolLM2-135M-Instruct with one adapter.

The adapter has rank 16 on all linear layers and random weights. Clients stream greedy chat completions of a fixed
length; throughput is all their tokens over the time from the first request to the last token, prefill included.

- `lmray llama_cpp` and `lmray native` are `lmray run` of a serve job with one replica, each on its own Ray.
- `llama-server` is the bare server on lmray's Q8_0 export of the model and its GGUF export of the adapter.

All three start once. While one is measured, the processes of the others are suspended, so Ray's idle load costs only
the endpoints themselves.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import httpx
import psutil
import torch
import yaml
from peft import LoraConfig, get_peft_model

from lmray.models.exporting.gguf_adapter import write_gguf_adapter
from lmray.models.exporting.gguf_writer import write_gguf
from lmray.models.exporting.llama_cpp import SERVER, find_program
from lmray.models.loading.load import load_empty_model, load_model, load_tokenizer
from lmray.models.loading.source import ResolvedModel, find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ADAPTER = "adapter"
OURS = "lmray llama_cpp"
NATIVE = "lmray native"
BARE = "llama-server"
MAX_LENGTH = 512
MIN_REQUESTS = 2
"""Per measurement; a single client sends them one after the other."""
SETTLE_S = 1.0
"""For the work that piled up while a server was suspended."""


@dataclass(frozen=True)
class Settings:
    clients: Sequence[int]
    num_out: int
    threads: int
    dtype: str
    """Of `native`."""
    rounds: int


@dataclass(frozen=True)
class Server:
    process: subprocess.Popen[bytes]
    url: str
    log: Path

    def send_signal(self, number: int) -> None:
        """To the process and all its descendants."""
        with suppress(psutil.NoSuchProcess):
            parent = psutil.Process(self.process.pid)
            for process in (parent, *parent.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    process.send_signal(number)

    def is_ready(self, route: str) -> bool:
        if self.process.poll() is not None:
            raise SystemExit(f"{self.process.args} exited:\n{self.log.read_text()[-3000:]}")
        with suppress(httpx.HTTPError):
            return httpx.get(self.url + route, trust_env=False).status_code == 200
        return False


def measure(settings: Settings) -> str:
    """The table of results, in Markdown."""
    program = find_program(SERVER)
    model = find_model(MODEL)
    stop_id = load_tokenizer(model.folder).eos_token_id
    speeds = {(name, clients): [] for clients in settings.clients for name in (OURS, BARE, NATIVE)}
    with tempfile.TemporaryDirectory(prefix="serve-") as folder, ExitStack() as stack:
        root = Path(folder)
        register_adapter(root, model)
        servers = {name: stack.enter_context(_run_endpoint(root, name, settings)) for name in (OURS, NATIVE)}
        servers[BARE] = stack.enter_context(_run_bare_server(root, program, model, settings))
        for name, server in servers.items():
            wait_until(lambda: server.is_ready("/health" if name == BARE else "/ready"), name, timeout_s=900)  # noqa: B023
        for turn in range(settings.rounds):
            for name in random.Random(turn).sample(list(servers), len(servers)):
                for other, server in servers.items():
                    server.send_signal(signal.SIGCONT if other == name else signal.SIGSTOP)
                time.sleep(SETTLE_S)
                asyncio.run(
                    measure_load(servers[name].url, max(settings.clients), 2, stop_id)
                )  # also caches the system prompt
                for clients in settings.clients:
                    speed = asyncio.run(measure_load(servers[name].url, clients, settings.num_out, stop_id))
                    speeds[name, clients].append(speed)
                    print(f"round {turn + 1}  {name}, {clients} clients: {speed:.1f} tokens/s", file=sys.stderr)
    return _render(speeds)


def _render(speeds: dict[tuple[str, int], list[float]]) -> str:
    medians = {case: statistics.median(rounds) for case, rounds in speeds.items()}
    lines = [f"| | clients | tokens/s (range) | of `{BARE}` | of `native` |", "|---|---|---|---|---|"]
    for (name, clients), rounds in speeds.items():
        median = medians[name, clients]
        ratios = " | ".join(f"{median / medians[peer, clients]:.2f}" for peer in (BARE, NATIVE))
        lines.append(f"| {name} | {clients} | {median:.1f} ({min(rounds):.1f}-{max(rounds):.1f}) | {ratios} |")
    return "\n".join([*lines, "", f"Goals for `{OURS}`: 0.9 of `{BARE}`, and 3 times `native` at one client.", ""])


def register_adapter(root: Path, model: ResolvedModel, adapter: str = ADAPTER, *, seed: int = 0) -> None:
    torch.manual_seed(seed)
    config = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")
    adapted = get_peft_model(load_model(model.folder, "float32"), config)
    for name, parameter in adapted.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(parameter, std=0.01)
    adapted.save_pretrained(str(root / adapter))
    (root / adapter / "README.md").unlink()
    base = {"source": MODEL, "revision": model.revision, "digest": model.digest}
    Artifacts(open_store(str(root / "store"))).register(adapter, root / adapter, base=base)


def _run_endpoint(root: Path, name: str, settings: Settings):
    engine = name.split()[1]
    port = free_port()
    job = {
        "kind": "serve",
        "name": engine.replace("_", "-"),
        "model": {"source": MODEL, "dtype": settings.dtype if name == NATIVE else "auto"},
        "adapters": [{"artifact": ADAPTER}],
        "engine": {"name": engine, "max_batch_size": max(settings.clients), "max_length": MAX_LENGTH},
        "http": {"port": port},
        "autoscaling": {"max_replicas": 1},
        "resources": {"cpus_per_worker": settings.threads},
        "storage": str(root / "store"),
    }
    if engine == "llama_cpp":  # as the bare server's file
        job["engine"]["gguf_type"] = "q8_0"
    (root / f"{engine}.yaml").write_text(yaml.safe_dump(job), encoding="utf-8")
    return run_server(
        [sys.executable, "-m", "lmray", "run", str(root / f"{engine}.yaml")], port, root / f"{engine}.log"
    )


def _run_bare_server(root: Path, program: str, model: ResolvedModel, settings: Settings):
    write_gguf(model.folder, root / "model.gguf", type="q8_0", name="model")
    write_gguf_adapter(root / ADAPTER, load_empty_model(model.folder), root / "adapter.gguf", name=ADAPTER)
    port = free_port()
    slots = max(settings.clients)
    command = [program, "--model", root / "model.gguf", "--lora", root / "adapter.gguf", "--host", "127.0.0.1"]
    command += ["--port", port, "--threads", settings.threads, "--parallel", slots, "--ctx-size", slots * MAX_LENGTH]
    return run_server([*map(str, command)], port, root / "bare.log")


@contextmanager
def run_server(command: list[str], port: int, log: Path, variables: Mapping[str, str] = os.environ) -> Iterator[Server]:
    environment = {name: value for name, value in variables.items() if name != "RAY_ADDRESS"}
    with open(log, "wb") as file, subprocess.Popen(command, stdout=file, stderr=file, env=environment) as process:
        server = Server(process, f"http://127.0.0.1:{port}", log)
        try:
            yield server
        finally:
            server.send_signal(signal.SIGCONT)
            process.terminate()


async def measure_load(
    url: str, num_clients: int, num_out: int, stop_id: int, adapters: Sequence[str] = (ADAPTER,)
) -> float:
    """Tokens a second; requests take the adapters in turn."""
    models = itertools.cycle(adapters)
    body = {"temperature": 0, "max_tokens": num_out, "logit_bias": {str(stop_id): -100}}
    body |= {"stream": True, "stream_options": {"include_usage": True}}

    async def ask(client: httpx.AsyncClient) -> int:
        prompt = f"{random.randrange(10**3, 10**4)}: write a long story about a fisherman and the sea."
        response = await client.post(
            "/v1/chat/completions",
            json={**body, "model": next(models), "messages": [{"role": "user", "content": prompt}]},
        )
        response.raise_for_status()
        *_, last = (line for line in response.text.split("\n") if line.startswith("data: {"))
        return json.loads(last.removeprefix("data: "))["usage"]["completion_tokens"]

    async def ask_in_turn(client: httpx.AsyncClient) -> int:
        return sum([await ask(client) for _ in range(-(-MIN_REQUESTS // num_clients))])

    limits = httpx.Limits(max_keepalive_connections=0)
    async with httpx.AsyncClient(base_url=url, timeout=600, trust_env=False, limits=limits) as client:
        started_s = time.perf_counter()
        counts = await asyncio.gather(*(ask_in_turn(client) for _ in range(num_clients)))
        return sum(counts) / (time.perf_counter() - started_s)
