"""What another busy program costs training and serving on a CPU, under each way in which OpenMP's threads can wait.

    lmray bench contention [--rounds 3] [--model MODEL]

Each setting has a process for training and one for serving, which use every core: libgomp hardly spins in a process
with more threads than cores. They take turns, alone and beside a process that spins on one core.
train: seconds per step of two rows. native, llama_cpp: seconds for 16 tokens of one request; the latter if installed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from itertools import product
from pathlib import Path
from typing import Any

from machine import describe

from lmray.cli.new import DEFAULT_MODEL
from lmray.context import LocalContext
from lmray.errors import LmrayError
from lmray.inference.engines._native.loading import load_model_for_engine
from lmray.inference.engines.base import Request, SamplingParams
from lmray.inference.engines.llama_cpp import LlamaCpp
from lmray.inference.engines.native import Native
from lmray.models.loading.load import load_tokenizer
from lmray.models.loading.source import find_model
from lmray.store.metrics.events import read_events
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.train.program import train

SETTINGS = {
    "libgomp's default": {"GOMP_SPINCOUNT": "300000"},
    "GOMP_SPINCOUNT=3000": {"GOMP_SPINCOUNT": "3000"},
    "OMP_WAIT_POLICY=PASSIVE": {"OMP_WAIT_POLICY": "PASSIVE"},
}
THREADS = len(os.sched_getaffinity(0))
NUM_STEPS = 3
NUM_TOKENS = 16


def time_training(model: Path, root: Path) -> float:
    """Seconds per step, without the first."""
    rows = [{"prompt": f"Describe harbor {n}. " * 4, "completion": "The boats lie still. " * 4} for n in range(8)]
    changes = {"data__eval": None, "train__max_steps": NUM_STEPS, "train__per_device_train_batch_size": 2}
    job = tiny_job(model, write_jsonl(root / "rows.jsonl", rows), root / "store", train__save_steps=100, **changes)
    train(job, LocalContext(run_folder(job), scratch=root, threads=THREADS))
    times = [event["time"] for event in read_events(run_folder(job) / "events.jsonl") if "train.loss" in event]
    return (times[-1] - times[0]) / (NUM_STEPS - 1)


async def time_decoding(engine: Any) -> float:
    request = Request(str(time.time()), tuple(range(100, 116)), SamplingParams(max_tokens=NUM_TOKENS))
    began = time.perf_counter()
    async for _ in engine.submit(request):
        pass
    return time.perf_counter() - began


def train_in_turns(source: str) -> None:
    """Prints a measurement for every line of its input."""
    folder = find_model(source).folder
    for _ in sys.stdin:
        with tempfile.TemporaryDirectory() as root:
            print(json.dumps({"train": time_training(folder, Path(root))}), flush=True)


def serve_in_turns(source: str) -> None:
    folder = find_model(source).folder
    tokenizer = load_tokenizer(folder)
    engines = {}
    for config in (Native(max_length=256), LlamaCpp(max_length=256, gguf_type="q8_0")):
        model = load_model_for_engine(config, folder, dtype="float32", device="cpu")
        try:
            engines[config.name] = config.start(model, stop_token_ids=(), threads=THREADS, tokenizer=tokenizer)
        except LmrayError as error:
            print(f"{config.name} is left out: {error}", file=sys.stderr)
    with asyncio.Runner() as loop:
        for _ in sys.stdin:
            found = {name: loop.run(time_decoding(engine)) for name, engine in engines.items()}
            print(json.dumps(found), flush=True)
        for engine in engines.values():
            loop.run(engine.close())


WORKERS = {"train": train_in_turns, "serve": serve_in_turns}


@contextmanager
def keep_a_core_busy() -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as process:
        try:
            yield
        finally:
            process.kill()


def ask(worker: Any) -> dict[str, float]:
    print(file=worker.stdin, flush=True)
    return json.loads(worker.stdout.readline())


def summarize(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def compare(model: str, rounds: int) -> None:
    inherited = {name: value for name, value in os.environ.items() if name not in ("OMP_WAIT_POLICY", "GOMP_SPINCOUNT")}
    command = [sys.executable, __file__, "--model", model, "--worker"]
    seconds: dict[str, dict[str, list[float]]] = {setting: defaultdict(list) for setting in SETTINGS}
    with ExitStack() as stack:
        workers = []
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        for role, (setting, variables) in product(WORKERS, SETTINGS.items()):
            process = subprocess.Popen([*command, role], env=inherited | variables, **pipes)
            workers.append((setting, stack.enter_context(process)))
        for _, worker in workers:
            ask(worker)  # warm-up
        for load, beside in [("idle", nullcontext), ("busy", keep_a_core_busy)] * rounds:
            with beside():
                for setting, worker in workers:
                    for kind, value in ask(worker).items():
                        seconds[setting][f"{kind}, {load}"].append(value)
    columns = sorted(next(iter(seconds.values())))
    print(f"| seconds | {' | '.join(columns)} |\n|---|{'--:|' * len(columns)}")
    for setting, found in seconds.items():
        cells = (summarize(found[column]) for column in columns)
        print(f"| {setting} | {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(prog="lmray bench contention")
    parser.add_argument("--model", default=DEFAULT_MODEL)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--worker", choices=WORKERS, help=argparse.SUPPRESS)
    asked = parser.parse_args()
    if asked.worker:
        WORKERS[asked.worker](asked.model)
    else:
        print(f"{describe(THREADS)}\n")
        compare(asked.model, asked.rounds)


if __name__ == "__main__":
    main()
