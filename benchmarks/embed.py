"""Embedders on BANKING77: what tuning gains, and training and serving beside sentence-transformers.

    LMRAY_BENCH_DATA=FOLDER lmray bench embed [--parts quality,train,serve] [--rounds 3]

quality: `lmray run configs/train/embed.yaml` on exactly ten rows per intent, evaluated on the test set. train: rows per
second of steps of 64 pairs, beside `SentenceTransformerTrainer`; the first step is not counted. serve: texts per second
of an endpoint with one replica and 16 clients, beside `encode` of all texts in one process. Medians; they take turns.
"""

from __future__ import annotations

import argparse
import asyncio
import csv
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from itertools import product
from pathlib import Path

import aiohttp
import torch
from datasets import Dataset
from gateway.startup import run_endpoint
from machine import describe
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss
from transformers import TrainerCallback

from lmray.cli.new import DEFAULT_EMBEDDER
from lmray.job import TrainJob
from lmray.programs import run_on_one_rank
from lmray.testing.jobs import curve, write_jsonl
from lmray.testing.listening import free_port

ROOT = Path(__file__).resolve().parents[1]
THREADS = torch.get_num_threads()
ROWS_PER_INTENT = 10
BATCH_SIZE = 64
STEPS = 8
NUM_CLIENTS = 16
NUM_TEXTS = 1024


def read_intents(path: Path) -> dict[str, list[str]]:
    with path.open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    random.Random(0).shuffle(rows)
    intents = defaultdict(list)
    for row in rows:
        intents[row["category"]].append(row["text"])
    return intents


def measure_quality(data: Path, work: Path) -> None:
    intents = read_intents(data / "train.csv")
    rows = [{"text": text, "category": name} for name, texts in intents.items() for text in texts[:ROWS_PER_INTENT]]
    changes = [f"data.train.0.source={write_jsonl(work / 'ten.jsonl', rows)}", "data.train_fraction=1.0"]
    changes += [f"data.eval.sources.0.source={data / 'test.csv'}", f"storage={work / 'store'}"]
    command = [sys.executable, "-m", "lmray", "run", str(ROOT / "configs/train/embed.yaml")]
    began = time.monotonic()
    result = json.loads(subprocess.check_output([*command, *changes, "--json"]))
    for name, delta in result["details"]["deltas"]["tuned"].items():
        base = result["metrics"][name.replace("eval.", "base.")]
        tuned = result["metrics"][name]
        print(f"{name}: {base:.3f} to {tuned:.3f} ({delta['low']:+.3f} to {delta['high']:+.3f})")
    print(f"{time.monotonic() - began:.0f} s, of which {result['metrics']['run.train_seconds']:.0f} s are steps")


def train_ours(pairs: list[dict[str, str]], work: Path) -> float:
    folder = Path(tempfile.mkdtemp(dir=work))
    tree = {"name": "speed", "storage": str(folder), "model": {"source": DEFAULT_EMBEDDER}, "method": "embed"}
    tree |= {"data": {"train": [{"source": str(write_jsonl(folder / "pairs.jsonl", pairs))}]}, "adapter": "full"}
    tree |= {"sharding": "single", "train": {"per_device_train_batch_size": BATCH_SIZE, "max_steps": STEPS}}
    run_on_one_rank(job := TrainJob.model_validate(tree | {"resources": {"cpus_per_worker": THREADS}}))
    times = curve(job, "time")[:STEPS]
    return (STEPS - 1) * BATCH_SIZE / (times[-1] - times[0])


def train_theirs(pairs: list[dict[str, str]], work: Path, *, dropout: bool) -> float:
    times: list[float] = []

    class Clock(TrainerCallback):
        def on_step_end(self, *arguments: object, **options: object) -> None:
            times.append(time.monotonic())

    config = {} if dropout else {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    model = SentenceTransformer(DEFAULT_EMBEDDER, device="cpu", config_kwargs=config)
    settings = {"per_device_train_batch_size": BATCH_SIZE, "max_steps": STEPS, "save_strategy": "no", "use_cpu": True}
    arguments = SentenceTransformerTrainingArguments(str(work), report_to="none", disable_tqdm=True, **settings)
    loss = MultipleNegativesRankingLoss(model)
    rows = Dataset.from_list(pairs)
    SentenceTransformerTrainer(model, arguments, train_dataset=rows, loss=loss, callbacks=[Clock()]).train()
    return (STEPS - 1) * BATCH_SIZE / (times[-1] - times[0])


def measure_training(data: Path, work: Path, rounds: int) -> None:
    intents = read_intents(data / "train.csv").values()
    pairs = [{"query": texts[at], "positive": texts[at + 1]} for at in range(0, 14, 2) for texts in intents]
    pairs = pairs[: STEPS * BATCH_SIZE]
    contenders = {"sentence-transformers": partial(train_theirs, pairs, work, dropout=True)}
    contenders["the same without dropout"] = partial(train_theirs, pairs, work, dropout=False)
    compare(contenders | {"lmray": partial(train_ours, pairs, work)}, rounds, "rows/s")


async def ask_endpoint(url: str, texts: list[str], size: int) -> float:
    requests = iter(range(0, len(texts), size))
    began = time.monotonic()

    async def run_client(session: aiohttp.ClientSession) -> None:
        for first in requests:
            body = {"model": "embedder", "input": texts[first : first + size], "encoding_format": "base64"}
            async with session.post(f"{url}/v1/embeddings", json=body) as response:
                assert len((await response.json())["data"]) == len(body["input"])

    async with aiohttp.ClientSession(raise_for_status=True) as session:
        await asyncio.gather(*(run_client(session) for _ in range(NUM_CLIENTS)))
    return len(texts) / (time.monotonic() - began)


def measure_serving(data: Path, work: Path, rounds: int) -> None:
    texts = [text for own in read_intents(data / "test.csv").values() for text in own]
    texts = random.Random(0).sample(texts, NUM_TEXTS)
    model = SentenceTransformer(DEFAULT_EMBEDDER, device="cpu")
    job = {"kind": "serve", "name": "speed", "storage": str(work / "store"), "http": {"port": free_port()}}
    job |= {"models": [{"name": "embedder", "model": {"source": DEFAULT_EMBEDDER}}], "engine": "pooling"}
    (work / "serve.yaml").write_text(json.dumps(job | {"autoscaling": {"max_replicas": 1}}), encoding="utf-8")

    def encode() -> float:
        began = time.monotonic()
        model.encode(texts)
        return len(texts) / (time.monotonic() - began)

    with run_endpoint(work / "serve.yaml", ROOT) as startup:
        contenders: dict[str, Callable[[], float]] = {"encode": encode}
        for size in (1, 8, 32):
            contenders[f"lmray, {size} a request"] = lambda size=size: asyncio.run(
                ask_endpoint(startup.url, texts, size)
            )
        compare(contenders, rounds, "texts/s")


def compare(contenders: Mapping[str, Callable[[], float]], rounds: int, unit: str) -> None:
    """Prints each one's median and range, and its ratio to the first."""
    found = [dict[str, float]() for _ in range(rounds)]
    for one, (name, measure) in product(found, contenders.items()):
        torch.set_num_threads(THREADS)  # a run sets its own
        one[name] = measure()
    medians = {name: statistics.median(one[name] for one in found) for name in contenders}
    for name, median in medians.items():
        low, high = (extreme(one[name] for one in found) for extreme in (min, max))
        print(
            f"{name}: {median:.1f} {unit} ({low:.1f}-{high:.1f}), {median / next(iter(medians.values())):.2f}",
            flush=True,
        )


def main() -> None:
    kind = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(prog="lmray bench embed", description=__doc__, formatter_class=kind)
    parser.add_argument("--parts", type=lambda text: text.split(","), default=["quality", "train", "serve"])
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    data = Path(os.environ.get("LMRAY_BENCH_DATA", ".")).resolve() / "banking77"
    if not data.is_dir():
        raise SystemExit("set LMRAY_BENCH_DATA to the folder that holds banking77/")
    parts = {"quality": measure_quality, "train": partial(measure_training, rounds=arguments.rounds)}
    parts["serve"] = partial(measure_serving, rounds=arguments.rounds)
    print(describe(THREADS), flush=True)
    for measure in [parts[name] for name in arguments.parts]:
        with tempfile.TemporaryDirectory() as work:
            measure(data, Path(work))


if __name__ == "__main__":
    main()
