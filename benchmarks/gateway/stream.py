"""The part `stream` of `lmray bench endpoint`: the CPU time of an endpoint's processes, before a paced stand-in for
vLLM. The endpoints run one after another, since they would share cores and ports."""

from __future__ import annotations

import asyncio
import hashlib
import os
import statistics
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import aiohttp
import httpx
import uvloop
import yaml
from gateway.cpu import ENDPOINT_ROLES, ROLES, check_processes, read_cpu_s
from gateway.loads import CHAT_MODEL, EMBEDDER, LOADS, TEXT, Client, Load, Tally
from gateway.startup import run_endpoint
from prometheus_client.parser import text_string_to_metric_families

import lmray
from lmray.cli.new import DEFAULT_EMBEDDER
from lmray.inference.engines._remote.process import ServerProcess
from lmray.models.loading.source import find_model
from lmray.models.loading.tokenizer import load_tokenizer
from lmray.testing.listening import free_port
from lmray.testing.paced_vllm import Pace, install

Figures = dict[str, float]
Rounds = list[dict[str, Figures]]
"""For each round, the figures of each load by its name."""

BASELINE = "baseline"
BARE = "bare Ray Serve"
IDLE = "idle"
IDLE_S = 2.0
WARM_UP_S = 0.3
START_TIMEOUT_S = 60.0
MAX_LENGTH = 8192
MAX_BATCH_SIZE = 256
KEY = "bench"
LIMITS = {"requests_per_minute": 10**6, "max_concurrent_requests": 1000, "tokens_per_day": 10**10}
RATIOS = (*ENDPOINT_ROLES, "sum", "sum less idle", "per gateway core")
TOOLS_TEMPLATE = (
    "{% if tools %}<|im_start|>system\n{% for tool in tools %}{{ tool | tojson }}\n{% endfor %}<|im_end|>\n{% endif %}"
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content or '' }}"
    "{% for call in message.tool_calls or [] %}<tool_call>\n{{ call.function | tojson }}\n</tool_call>{% endfor %}"
    "<|im_end|>\n{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
"""For a model whose own chat template has no place for tools."""
LEGEND = """\
Medians over the rounds. CPU time includes what the processes use when idle, but for `sum less idle`. `sum` leaves out
the stand-in and the client. `per gateway core`: tokens or requests per second of the gateways' CPU time. Without
streaming, TTFT is the time to the response."""


def compare_streaming(
    root: Path, *, model: str, checkouts: Mapping[str, Path], rounds: int, seconds: float, loads: Sequence[Load]
) -> None:
    """Prints a table for each load, with a row for an endpoint from each checkout and for the bare deployment."""
    folder = _prepare_model(root / "model", model)
    pace = _make_pace(folder)
    python = install(root / "vllm", pace)

    results: dict[str, Rounds] = {}
    try:
        for number, (name, checkout) in enumerate(checkouts.items()):
            job_file = _write_job(root / f"endpoint-{number}", folder, python)
            with run_endpoint(job_file, checkout) as startup:
                print(f"{name}: behind {check_processes(ROLES)}, ready after {startup.seconds:.0f} s", flush=True)
                results[name] = uvloop.run(_measure(startup.url, pace, loads, rounds=rounds, seconds=seconds))
                check_keys_and_metrics(startup.url, loads)

        with _run_bare(_write_job(root / "bare", folder, python), python) as url:
            print(f"{BARE}: behind {check_processes(('proxy', 'gateway'))}", flush=True)
            results[BARE] = uvloop.run(_measure(url, pace, loads, rounds=rounds, seconds=seconds))
    finally:
        if results:  # minutes of measurements outlast a failure of a later endpoint
            _print_tables(results, loads)


def _print_tables(results: Mapping[str, Rounds], loads: Sequence[Load]) -> None:
    print(f"\n{LEGEND}\n\n{format_table(IDLE, 'second', results)}")
    for load in loads:
        print(f"\n{format_table(load.name, load.unit, results)}", flush=True)


def check_keys_and_metrics(url: str, loads: Sequence[Load]) -> None:
    """Exits unless the routes of `loads` require a key, and the metrics have counted their requests under it."""
    with httpx.Client(base_url=url, timeout=START_TIMEOUT_S, trust_env=False) as client:
        page = client.get("/metrics", headers={"authorization": f"Bearer {KEY}"}).raise_for_status().text
        counted = {
            sample.labels["path"]
            for family in text_string_to_metric_families(page)
            for sample in family.samples
            if sample.name == "lmray_serve_requests_total" and sample.labels["key"] == KEY
        }
        for load in loads:
            status = client.post(load.path, json={}).status_code
            if status != 401:
                raise SystemExit(f"{load.path}: a request without a key got HTTP {status}, not 401")
            if load.path not in counted:
                raise SystemExit(f"{load.path}: the metrics have no request of the key `{KEY}`")


def _prepare_model(folder: Path, source: str) -> Path:
    """The folder of the model, or one that links to its files and has a chat template with tools."""
    original = find_model(source).folder
    if "tools" in str(load_tokenizer(original).chat_template):
        return original

    folder.mkdir()
    for path in original.iterdir():
        if path.is_file() and path.stem != "chat_template":
            (folder / path.name).symlink_to(path.resolve())
    (folder / "chat_template.jinja").write_text(TOOLS_TEMPLATE, encoding="utf-8")
    return folder


def _make_pace(model: Path) -> Pace:
    tokenizer = load_tokenizer(model)
    token_ids = tokenizer.encode(TEXT, add_special_tokens=False)
    return Pace(tokens=tuple((token_id, str(tokenizer.decode([token_id]))) for token_id in token_ids))


def _write_job(folder: Path, model: Path, python: Path) -> Path:
    """One endpoint for all loads, with one gateway, one replica of each model, and a key with rate limits."""
    folder.mkdir()
    keys = [{"name": KEY, "sha256": hashlib.sha256(KEY.encode()).hexdigest(), "metrics": True, **LIMITS}]
    (folder / "keys.yaml").write_text(yaml.safe_dump({"keys": keys}), encoding="utf-8")

    engine = {"name": "vllm", "python": str(python), "max_batch_size": MAX_BATCH_SIZE, "max_adapters": 0}
    job = {
        "kind": "serve",
        "name": "paced",
        "storage": str(folder / "store"),
        "models": [
            {"name": CHAT_MODEL, "model": {"source": str(model)}, "engine": engine | {"max_length": MAX_LENGTH}},
            {"name": EMBEDDER, "model": {"source": DEFAULT_EMBEDDER}, "engine": engine},
        ],
        "resources": {"cpus_per_worker": 1},
        "http": {
            "port": free_port(),
            "api_keys_file": str(folder / "keys.yaml"),
            "gateways": {"min_replicas": 1, "max_replicas": 1},
        },
    }
    (folder / "serve.yaml").write_text(yaml.safe_dump(job), encoding="utf-8")
    return folder / "serve.yaml"


@contextmanager
def _run_bare(job_file: Path, python: Path) -> Iterator[str]:
    socket = str(job_file.with_name("vllm.sock"))
    command = [str(python), "-m", "vllm.entrypoints.cli.main", "serve", "--served-model-name", CHAT_MODEL]
    stand_in = ServerProcess([*command, "--uds", socket], os.environ, name="the stand-in")
    stand_in.wait_until_healthy("http://vllm/health", START_TIMEOUT_S, socket=socket)

    program = [str(Path(__file__).with_name("bare.py")), socket]
    with closing(stand_in), run_endpoint(job_file, Path(lmray.__file__).parents[1], program=program) as startup:
        yield startup.url


async def _measure(url: str, pace: Pace, loads: Sequence[Load], *, rounds: int, seconds: float) -> Rounds:
    headers = {"authorization": f"Bearer {KEY}"}
    async with aiohttp.ClientSession(url, headers=headers, connector=aiohttp.TCPConnector(limit=0)) as session:
        client = Client(session, pace)
        for load in LOADS:  # all, since an endpoint is ready while its other model still starts
            await client.send(load, WARM_UP_S)

        results = []
        for number in range(rounds):
            results.append(await _measure_round(client, loads, seconds))
            print(f"round {number + 1} of {rounds}", file=sys.stderr, flush=True)
        return results


async def _measure_round(client: Client, loads: Sequence[Load], seconds: float) -> dict[str, Figures]:
    stopwatch = Stopwatch()
    await asyncio.sleep(IDLE_S)
    wall_s, cpu_s = stopwatch.read()
    found = {IDLE: divide_cpu(cpu_s, wall_s)}
    idle_cores = found[IDLE]["sum"] / 1000

    for load in loads:
        stopwatch = Stopwatch()
        tally = await client.send(load, seconds)
        wall_s, cpu_s = stopwatch.read()
        found[load.name] = compute_figures(load, tally, cpu_s, wall_s=wall_s, idle_cores=idle_cores)
    return found


class Stopwatch:
    def __init__(self):
        self._cpu_s = read_cpu_s()
        self._began_s = time.monotonic()

    def read(self) -> tuple[float, Figures]:
        """The seconds since its start, and the CPU seconds of each role."""
        wall_s = time.monotonic() - self._began_s
        return wall_s, {role: total_s - self._cpu_s.get(role, 0.0) for role, total_s in read_cpu_s().items()}


def divide_cpu(cpu_s: Figures, count: float) -> Figures:
    """CPU ms for each of `count` tokens, requests or seconds: by role, and the endpoint's sum."""
    figures = {role: 1000 * cpu_s.get(role, 0.0) / count for role in ENDPOINT_ROLES}
    figures["sum"] = sum(figures.values())
    for role in ("stand-in", "client"):
        figures[role] = 1000 * cpu_s[role] / count
    return figures


def compute_figures(load: Load, tally: Tally, cpu_s: Figures, *, wall_s: float, idle_cores: float) -> Figures:
    count = tally.num_tokens if load.unit == "token" else tally.num_requests
    figures = divide_cpu(cpu_s, count)
    figures["sum less idle"] = figures["sum"] - 1000 * idle_cores * wall_s / count
    figures["per gateway core"] = count / cpu_s["gateway"]
    figures["per second"] = count / wall_s

    ttfts_s = sorted(tally.ttfts_s)
    figures["TTFT p50 ms"] = 1000 * statistics.median(ttfts_s)
    figures["TTFT p99 ms"] = 1000 * ttfts_s[int(0.99 * len(ttfts_s))]
    figures["429s"] = tally.num_refused
    figures["prompt tokens"] = tally.num_prompt_tokens / tally.num_requests
    return figures


def format_table(load: str, unit: str, results: Mapping[str, Rounds]) -> str:
    """A Markdown table of the medians of `load` for each endpoint, and their ratios to the baseline's and to the bare
    deployment's."""
    medians = {}
    rows = []
    for name, rounds in results.items():
        medians[name] = {key: statistics.median(one[load][key] for one in rounds) for key in rounds[0][load]}
        cells = {key: _format_number(value) for key, value in medians[name].items()}
        sums = [one[load]["sum"] for one in rounds]
        cells["sum"] += f" ({_format_number(min(sums))} to {_format_number(max(sums))})"
        rows.append([name, *cells.values()])

    for reference in (BASELINE, BARE):
        for name in results:
            if reference in medians and name not in (reference, BARE):
                rows.append([f"{name} / {reference}", *_format_ratios(medians[name], medians[reference])])

    columns = list(next(iter(medians.values())))
    header = [f"{load}: CPU ms per {unit}", *columns]
    return "\n".join(_format_row(row) for row in (header, ["---"] * len(header), *rows))


def _format_ratios(figures: Figures, baseline: Figures) -> Iterator[str]:
    for key, value in figures.items():
        if key in RATIOS and baseline[key] > 0:
            yield f"{value / baseline[key]:.2f}"
        else:
            yield ""


def _format_number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _format_row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(cells) + " |"
