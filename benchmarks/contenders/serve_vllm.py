"""The part `vllm` of `lmray bench serve`: an endpoint with the engine `vllm`, against a bare vLLM with its arguments.

The model, the load and the suspension of the other server are those of `serve_http.py`, with two adapters in turn.
vLLM is the interpreter in `LMRAY_VLLM_PYTHON`, by default the one that `make test-vllm` installs.

On a small machine lmray's processes take cores from vLLM, which they would not take from a GPU. So the table also has
their CPU time per token, beyond what they use while idle, and the tokens per second at which one core would be full.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import torch
import yaml
from contenders.serve_http import (
    MAX_LENGTH,
    MODEL,
    SETTLE_S,
    Server,
    Settings,
    measure_load,
    register_adapter,
    run_server,
)

from lmray.inference.engines._vllm.installation import find_installation
from lmray.inference.engines._vllm.launch import list_arguments, make_environment
from lmray.inference.engines.base import Placement
from lmray.inference.engines.vllm import Vllm
from lmray.models.loading.load import load_empty_model, load_tokenizer
from lmray.models.loading.source import find_model
from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until

OURS = "lmray vllm"
BARE = "vLLM"
ADAPTERS = ("first", "second")
INSTALLED = Path(__file__).resolve().parents[2] / ".venv" / "vllm" / "bin" / "python"
ROLES = {"replica": ":engine", "gateway": ":gateway", "proxy": "ProxyActor"}
"""By a part of the process's title."""
IDLE_S = 5.0


def measure(settings: Settings) -> str:
    """The table of results, in Markdown."""
    model = find_model(MODEL)
    speeds = defaultdict(list)
    costs = defaultdict(list)
    stop_id = load_tokenizer(model.folder).eos_token_id
    gpus = min(torch.cuda.device_count(), 1)
    engine = {"python": os.environ.get("LMRAY_VLLM_PYTHON", str(INSTALLED)), "max_lora_rank": 16}
    engine |= {"max_batch_size": max(settings.clients), "max_length": MAX_LENGTH, "max_adapters": len(ADAPTERS)}
    engine["arguments"] = ["--gpu-memory-utilization=0.4"] if gpus else ["--enforce-eager"]
    with tempfile.TemporaryDirectory(prefix="serve-") as folder, ExitStack() as stack:
        root = Path(folder)
        servers = {}
        for seed, adapter in enumerate(ADAPTERS):
            register_adapter(root, model, adapter, seed=seed)
        for name, run, route in ((OURS, _run_endpoint, "/ready"), (BARE, _run_bare_server, "/health")):
            server = servers[name] = stack.enter_context(run(root, engine, settings, gpus))
            wait_until(lambda: server.is_ready(route), name, timeout_s=900)  # noqa: B023
        for turn in range(settings.rounds):
            for name in random.Random(turn).sample(list(servers), len(servers)):
                for other, server in servers.items():
                    server.send_signal(signal.SIGCONT if other == name else signal.SIGSTOP)
                time.sleep(SETTLE_S)
                asyncio.run(measure_load(servers[name].url, max(settings.clients), 2, stop_id, ADAPTERS))
                idle = _measure_cores(servers[name], lambda: time.sleep(IDLE_S))[1] if name == OURS else Counter()
                for clients in settings.clients:
                    load = measure_load(servers[name].url, clients, settings.num_out, stop_id, ADAPTERS)
                    speed, cores = _measure_cores(servers[name], lambda: asyncio.run(load))  # noqa: B023
                    speeds[name, clients].append(speed)
                    if name == OURS:
                        for role in ROLES:
                            costs[role, clients].append((cores[role] - idle[role]) / speed)
                    print(f"round {turn + 1}  {name}, {clients} clients: {speed:.1f} tokens/s", file=sys.stderr)
    return _render(speeds, costs, settings)


def _measure_cores(server: Server, work):
    """The result of `work`, and the cores that each role used meanwhile."""

    def read_cpu_s() -> Counter[str]:
        seconds = Counter()
        for process in psutil.Process(server.process.pid).children(recursive=True):
            with suppress(psutil.Error):
                title = "".join(process.cmdline()[:1])
                seconds.update({role: sum(process.cpu_times()[:2]) for role, part in ROLES.items() if part in title})
        return seconds

    before = read_cpu_s()
    started_s = time.perf_counter()
    result = work()
    elapsed_s = time.perf_counter() - started_s
    return result, Counter({role: seconds / elapsed_s for role, seconds in (read_cpu_s() - before).items()})


def _render(speeds, costs, settings: Settings) -> str:
    roles = " | ".join(f"{role}: CPU ms per token (tokens/s per core)" for role in ROLES)
    lines = [f"| clients | {OURS}, tokens/s | {BARE}, tokens/s | ratio | {roles} |", "|---" * (4 + len(ROLES)) + "|"]
    for clients in settings.clients:
        ours = speeds[OURS, clients]
        bare = speeds[BARE, clients]
        cells = [f"{statistics.median(rounds):.1f} ({min(rounds):.1f}-{max(rounds):.1f})" for rounds in (ours, bare)]
        cells.append(f"{statistics.median(ours) / statistics.median(bare):.2f}")
        for cost_s in (statistics.median(costs[role, clients]) for role in ROLES):
            cells.append(f"{1000 * cost_s:.2f} ({1 / cost_s:,.0f})" if cost_s > 0 else "below its idle load")
        lines.append(f"| {clients} | {' | '.join(cells)} |")
    return "\n".join([*lines, "", f"Goal for `{OURS}`: 0.9 of {BARE}.", ""])


def _run_endpoint(root: Path, engine: dict, settings: Settings, gpus: int):
    port = free_port()
    job = {
        "kind": "serve",
        "name": "vllm",
        "model": {"source": MODEL, "dtype": settings.dtype},
        "adapters": [{"artifact": adapter} for adapter in ADAPTERS],
        "engine": {"name": "vllm", **engine},
        "http": {"port": port},
        "autoscaling": {"max_replicas": 1},
        "resources": {"cpus_per_worker": settings.threads, "gpus_per_worker": gpus},
        "storage": str(root / "store"),
    }
    (root / "vllm.yaml").write_text(yaml.safe_dump(job), encoding="utf-8")
    return run_server([sys.executable, "-m", "lmray", "run", str(root / "vllm.yaml")], port, root / "endpoint.log")


def _run_bare_server(root: Path, engine: dict, settings: Settings, gpus: int):
    config = Vllm(**engine)
    placement = Placement(gpus)
    port = free_port()
    model = load_empty_model(find_model(MODEL).folder, dtype=settings.dtype)
    installation = find_installation(config.python)
    command = [
        *installation.command,
        *list_arguments(config, model, placement),
        "--host",
        "127.0.0.1",
        "--port",
        str(port),
    ]
    command += ["--lora-modules", *(f"{adapter}={root / adapter}" for adapter in ADAPTERS)]
    environment = make_environment(config, installation, placement, settings.threads)
    return run_server(command, port, root / "bare.log", environment)
