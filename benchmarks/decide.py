"""Decisions beside generating the label, on all 77 intents of BANKING77.

    LMRAY_BENCH_DATA=FOLDER lmray bench decide [--rows-per-intent 6] [--test-rows 500] [--work FOLDER]

Both arms are the job of `lmray new train`, one with `--generate`, and take one epoch over the same sample. Then an
endpoint in this process serves both adapters on `native`. It answers the test rows, which gives the accuracy and the
calibration error as an app sees them. The arms take turns in rounds, which give requests per CPU second of this
process: gateway, engine and a light client. With `--work`, finished runs are kept there and reused.
"""

from __future__ import annotations

import argparse
import asyncio
import csv
import os
import random
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import torch
from machine import describe

from lmray.cli.new import DEFAULT_MODEL
from lmray.components.tasks.accuracy import Accuracy
from lmray.components.tasks.base import ScoredExample
from lmray.components.tasks.decision import Decision
from lmray.config import dump
from lmray.evaluate.confidence import wilson_interval
from lmray.job import ServeJob, TrainJob, load
from lmray.new.train import scaffold_train_job
from lmray.programs import run_on_one_rank
from lmray.serve.http.build import ModelReplicas
from lmray.serve.prepare import prepare_models
from lmray.serve.replica.live import LiveEngine
from lmray.serve.replica.start import start_engine
from lmray.teams.app import build_endpoint_app
from lmray.testing.jobs import write_jsonl
from lmray.train.choices import choose_values

THREADS = torch.get_num_threads()
ARMS = ("generate", "decide")
BATCH_SIZE = 8
LEARNING_RATE = 1e-3
NUM_CLIENTS = 16
NUM_ROUNDS = 5
ROWS_ALONE = 4
"""The requests of a round with a single client."""
Row = dict[str, str]


def read_shuffled(path: Path) -> list[Row]:
    with path.open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    random.Random(0).shuffle(rows)
    return rows


def write_samples(rows: Sequence[Row], work: Path, rows_per_intent: int) -> None:
    by_intent = defaultdict[str, list[Row]](list)
    for row in rows:
        by_intent[row["category"]].append(row)

    held_out = max(2, rows_per_intent // 5)
    write_jsonl(work / "validation.jsonl", [row for own in by_intent.values() for row in own[:held_out]])
    write_jsonl(work / "train.jsonl", [row for own in by_intent.values() for row in own[held_out:][:rows_per_intent]])


def train(arm: str, work: Path) -> None:
    path = work / f"{arm}.yaml"
    sources = [str(work / "train.jsonl")]
    scaffold = scaffold_train_job(sources, model=DEFAULT_MODEL, name=arm, generate=arm == "generate")
    path.write_text(scaffold.text, encoding="utf-8")

    fields = dump(choose_values(load(path)))
    fields |= {"name": arm, "output": {"artifact": arm}, "storage": str(work / "store"), "evaluate": {}}
    fields["train"] = {"learning_rate": LEARNING_RATE, "per_device_train_batch_size": BATCH_SIZE, "save_steps": 1000}
    fields["train"] |= {"global_batch_size": BATCH_SIZE, "num_train_epochs": 1, "eval_steps": None}
    fields["model"]["dtype"] = "float32"
    fields["resources"]["cpus_per_worker"] = THREADS
    fields["data"] |= {"eval": None, "packing": False}  # packed, a step would not have the same rows in both arms
    if arm == "decide":  # for its temperature
        fields["data"]["eval"] = {"sources": [fields["data"]["train"][0] | {"source": str(work / "validation.jsonl")}]}
        fields["evaluate"] = {"tasks": ["decision"], "base": False}

    result = run_on_one_rank(TrainJob.model_validate(fields))
    metrics = {name: round(value, 3) for name, value in result.metrics.items() if name.startswith(("eval.", "run."))}
    print(f"{arm}: {metrics}", flush=True)


class LocalReplica:
    def __init__(self, live: LiveEngine):
        self.stream = live.stream

    async def call_all(self, method: str, *arguments: Any) -> list[Any]:
        return []


class App:
    """Asks for labels as an app would, and keeps each arm's label and confidence by row."""

    def __init__(self, client: httpx.AsyncClient, question: dict[str, Any]):
        self._client = client
        self._question = question
        self.labels = tuple(choice["value"] for choice in question["choices"])
        self._finder = Accuracy(labels=self.labels)
        self.answers = defaultdict[str, dict[str, tuple[str | None, float]]](dict)

    async def measure(self, arm: str, rows: Sequence[Row], num_clients: int) -> float:
        """Requests per CPU second."""

        async def ask_in_turn(remaining: Iterator[Row]) -> None:
            for row in remaining:
                self.answers[arm][row["text"]] = await getattr(self, f"_{arm}")(row["text"])

        remaining = iter(rows)
        started = time.process_time()
        await asyncio.gather(*(ask_in_turn(remaining) for _ in range(num_clients)))
        return len(rows) / (time.process_time() - started)

    async def _generate(self, text: str) -> tuple[str | None, float]:
        body = {
            "model": "generate",
            "messages": [{"role": "user", "content": text}],
            "temperature": 0,
            "max_tokens": 24,
        }
        response = (await self._client.post("/v1/chat/completions", json=body)).raise_for_status()
        return self._finder.extract_label(response.json()["choices"][0]["message"]["content"]), 1.0

    async def _decide(self, text: str) -> tuple[str | None, float]:
        body = {"model": "decide", "input": text, "questions": [self._question]}
        (answer,) = (await self._client.post("/v1/decisions", json=body)).raise_for_status().json()["answers"]
        return answer["choice"], answer["confidence"]


async def serve(work: Path, rows: Sequence[Row]) -> None:
    fields = {"name": "bench", "storage": str(work / "store"), "model": {"source": DEFAULT_MODEL, "dtype": "float32"}}
    fields |= {"adapters": [{"artifact": arm} for arm in ARMS]}
    job = ServeJob.model_validate(
        fields | {"engine": {"name": "native", "max_batch_size": NUM_CLIENTS, "max_length": 256}}
    )
    [plan] = prepare_models(job).values()
    engine = start_engine(plan, job.engine, dtype="float32", num_cpus=THREADS, num_gpus=0)
    live = LiveEngine(engine, plan)
    await live.start()
    replicas = ModelReplicas(plan, LocalReplica(live), {}, max_length=256, max_concurrent=NUM_CLIENTS)
    gateway = build_endpoint_app([replicas])

    async with httpx.AsyncClient(transport=httpx.ASGITransport(gateway), base_url="http://127.0.0.1") as client:
        app = App(client, (await client.get("/v1/models/decide")).json()["question"])
        for arm in ARMS:  # loads the adapter, and fills the prefix cache
            await app.measure(arm, [{"text": "Hello"}], 1)

        num_alone = NUM_ROUNDS * ROWS_ALONE  # no row is sent twice, which the prefix cache would answer
        for num_clients, part in ((1, rows[:num_alone]), (NUM_CLIENTS, rows[num_alone:])):
            rates = defaultdict[str, list[float]](list)
            for index in range(NUM_ROUNDS):
                for arm in ARMS:
                    rates[arm].append(await app.measure(arm, part[index::NUM_ROUNDS], num_clients))
            rates["ratio"] = [own / other for own, other in zip(rates["decide"], rates["generate"], strict=True)]
            print(f"{num_clients} client(s), requests per CPU second:", *map(format_median, rates.items()), flush=True)

    await engine.close()
    report_quality(app, rows)


def format_median(item: tuple[str, Sequence[float]]) -> str:
    name, values = item
    return f"{name} {statistics.median(values):.2f} ({min(values):.2f}-{max(values):.2f})"


def report_quality(app: App, rows: Sequence[Row]) -> None:
    labels = app.labels
    is_right = {}
    for arm in ARMS:
        scored = []
        for row in rows:
            label, confidence = app.answers[arm][row["text"]]
            predicted = labels.index(label) if label in labels else -1
            numbers = (labels.index(row["category"]), predicted, confidence, 0.0)
            scored.append(ScoredExample("", "", {"accuracy": float(label == row["category"])}, numbers))
        is_right[arm] = np.array([item.scores["accuracy"] for item in scored])

        metrics = Decision().aggregate(scored)
        low, high = wilson_interval(metrics["accuracy"], len(rows))
        print(f"{arm}: accuracy {metrics['accuracy']:.3f} ({low:.3f}-{high:.3f}), macro F1 {metrics['macro_f1']:.3f}")
        if arm == "decide":
            sure = [item.scores["accuracy"] for item in scored if item.statistics[2] >= 0.9]
            share = f"{len(sure) / len(rows):.1%} answered, {sum(sure) / max(len(sure), 1):.1%} right"
            print(f"{arm}: calibration error {metrics['calibration_error']:.3f}; from 0.9: {share}")

    gains = is_right["decide"] - is_right["generate"]
    margin = 1.96 * gains.std(ddof=1) / len(gains) ** 0.5
    print(f"difference in accuracy on {len(rows)} rows: {gains.mean():+.3f} ± {margin:.3f}")


def main() -> None:
    kind = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(prog="lmray bench decide", description=__doc__, formatter_class=kind)
    parser.add_argument("--rows-per-intent", type=int, default=6)
    parser.add_argument("--test-rows", type=int, default=500)
    parser.add_argument("--work", type=Path)
    arguments = parser.parse_args()
    data = Path(os.environ.get("LMRAY_BENCH_DATA", ".")).resolve() / "banking77"
    if not data.is_dir():
        raise SystemExit("set LMRAY_BENCH_DATA to the folder that holds banking77/")

    print(describe(THREADS), flush=True)
    with tempfile.TemporaryDirectory() as scratch:
        work = (arguments.work or Path(scratch)).resolve()
        work.mkdir(exist_ok=True)
        write_samples(read_shuffled(data / "train.csv"), work, arguments.rows_per_intent)
        for arm in ARMS:
            train(arm, work)
        asyncio.run(serve(work, read_shuffled(data / "test.csv")[: arguments.test_rows]))


if __name__ == "__main__":
    main()
