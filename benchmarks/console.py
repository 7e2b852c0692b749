"""How long the console takes to list a large store, and to overlay ten long runs.

    lmray bench console [--runs 2000] [--steps 10000] [--quick]

Requests go to the routes that the page calls, in this process. All runs link to one event log, which keeps the
store small.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
from pathlib import Path

import yaml
from starlette.testclient import TestClient

from lmray.config import dump
from lmray.config.shipped import shipped_jobs
from lmray.job import load
from lmray.serve.keys import ApiKey, hash_key
from lmray.store.metrics.names import METRICS
from lmray.store.storage.store import open_store
from lmray.teams.console.routes import API, make_store_app

sys.path.insert(0, str(Path(__file__).resolve().parent))
from machine import describe

UNFINISHED_EVERY = 10


def write_store(root: Path, num_runs: int, num_steps: int) -> None:
    names = [name for name in METRICS if name.startswith("train.")][:12]
    events = ({"step": step, "time": step, **dict.fromkeys(names, 1 / step)} for step in range(1, num_steps + 1))
    (log := root / "events.jsonl").write_text("".join(json.dumps(event) + "\n" for event in events))
    job = yaml.safe_dump(dump(load(shipped_jobs() / "train" / "demo.yaml")))
    for number in range(num_runs):
        (folder := root / "runs" / f"run-{number}").mkdir(parents=True)
        (folder / "job.yaml").write_text(job)
        os.link(log, folder / "events.jsonl")
        if number % UNFINISHED_EVERY:
            result = {"status": "succeeded", "metrics": {"eval.loss": 1 / (number + 1), "train.steps": num_steps}}
            (folder / "result.json").write_text(json.dumps(result))


def main() -> None:
    parser = argparse.ArgumentParser(prog="lmray bench console", description=__doc__)
    parser.add_argument("--runs", type=int, default=2000)
    parser.add_argument("--steps", type=int, default=10_000)
    parser.add_argument("--quick", action="store_true", help="smoke test: a small store")
    arguments = parser.parse_args()
    num_runs, num_steps = (20, 100) if arguments.quick else (arguments.runs, arguments.steps)
    overlay = "/curves?" + "&".join(f"run=run-{number}" for number in range(10))
    requests = {
        "building the index, once at the start": "/runs?limit=50",
        "the list": "/runs?limit=50",
        "searched and sorted": "/runs?limit=50&search=lora&sort=eval.loss",
        "an overlay of ten": overlay,
        "the same with another metric": f"{overlay}&metric=train.grad_norm",
    }
    print(f"{describe(1)}\n\n| {num_runs:,} runs of {num_steps:,} steps | seconds |\n|---|---|")
    with tempfile.TemporaryDirectory() as folder:
        write_store(Path(folder), num_runs, num_steps)
        app = make_store_app(open_store(folder), ApiKey(name="bench", sha256=hash_key("bench")))
        client = TestClient(app, base_url="http://127.0.0.1", headers={"Authorization": "Bearer bench"})
        for label, path in requests.items():
            started = time.perf_counter()
            client.get(API + path).raise_for_status()
            print(f"| {label} | {time.perf_counter() - started:.2f} |")


if __name__ == "__main__":
    main()
