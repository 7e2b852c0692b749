"""Structured pruning at equal CPU seconds, on tasks that the dense model learns, and quantized exports.

    LMRAY_BENCH_DATA=FOLDER lmray bench prune [--data e2e,banking77] [--remaining 0.8,0.6] [--seeds 0,1,2]
        [--methods dense,wanda_sp,prune,atp] [--parts quality,time,quantize] [--rows FILE] [--out FILE] [--quick]

`quality`: every run gets the same CPU seconds on one thread, from loading the model to its last step, so what a method
spends on calibration, search and reconstruction it loses in steps. The learning rate falls linearly with that time.
`wanda_sp` is `prune` without reconstruction; METHODS has the others. The interval is paired over the validation
examples, and includes the spread between seeds. `time`: whole runs of the same steps, with the methods' defaults.
`quantize`: one tuned model in each scheme, evaluated as saved; it needs llm-compressor (docs/quantization.md).

With `--rows`, each measurement is appended to that file, and the same command resumes. Several processes may share it.
"""

from __future__ import annotations

import argparse
import csv
import json
import os
import random
import shlex
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

import numpy as np

from lmray.config import Document, decode
from lmray.context import LocalContext, Result
from lmray.job import TrainJob
from lmray.storage.files import write_atomic
from lmray.storage.store import run_folder
from lmray.sweep.uncertainty import Resampled, compute_interval, resample_losses
from lmray.train.callbacks.base import TrainerCallback
from lmray.train.planning.plan import make_plan
from lmray.train.program import train

sys.path.insert(0, str(Path(__file__).resolve().parent))
from machine import describe

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
BATCH_SIZE = 4
NUM_WARMUP_STEPS = 2
NUM_SEARCH_STEPS = 4
MAX_STEPS = 1000
ATP = {"name": "atp", "freeze_after": NUM_SEARCH_STEPS / MAX_STEPS}
METHODS: dict[str, dict[str, Any]] = {
    "dense": {"name": "sft"},
    "wanda_sp": {"name": "prune", "reconstruct": False},
    "prune": {"name": "prune"},
    "atp": ATP,
    "atp-all-tokens": ATP | {"search_loss": "all_tokens"},
    "atp-teacher": ATP | {"teacher": {}},
    "atp-joint": ATP | {"search": "joint", "schedule": "warm_start"},
    "atp-masked": ATP | {"search": "joint", "schedule": "warm_start", "recovery": "masked"},
}
SCHEMES = (None, "w8a8", "fp8", "w4a16")
Row = dict[str, Any]


@dataclass(frozen=True)
class Data:
    files: tuple[str, str]
    """Training and validation data."""
    columns: tuple[str, str]
    seconds: float
    num_validation_rows: int
    calibration_rows: int


DATA = {
    "e2e": Data(("e2e_nlg/dev.jsonl", "e2e_nlg/test.jsonl"), ("mr", "ref"), 150, 48, 16),
    "banking77": Data(("banking77/train.csv", "banking77/test.csv"), ("text", "category"), 150, 96, 32),
}


class Clock(TrainerCallback):
    """Ends the run when its CPU seconds are spent, and decays the learning rate over those that the first step left."""

    def __init__(self, seconds: float):
        self.started = time.process_time()
        self.seconds = seconds
        self.first_step_s: float | None = None
        self.spent = 0.0

    def compute_learning_rate(self, schedule: Any, step: int, *, peak: float, **_: Any) -> float:
        self.spent = time.process_time() - self.started
        self.first_step_s = self.first_step_s or self.spent
        left = (self.seconds - self.spent) / max(1e-9, self.seconds - self.first_step_s)
        return peak * min(step / NUM_WARMUP_STEPS, max(0.05, left))

    def on_step_end(self, state: Any, metrics: dict[str, float], control: Any) -> None:
        before = self.spent
        self.spent = time.process_time() - self.started
        control.should_stop = self.spent + (self.spent - before) / 2 >= self.seconds and control.is_loss_comparable


def write_data(name: str, store: Path) -> dict[str, Any]:
    """The `data` of a job. Validation rows are a fixed sample with distinct prompts."""
    data = DATA[name]
    paths = [store / f"{name}-{split}.jsonl" for split in ("train", "eval")]
    for file, path, limit in zip(data.files, paths, (None, data.num_validation_rows), strict=True):
        with Path(os.environ["LMRAY_BENCH_DATA"], file).open(encoding="utf-8") as lines:
            rows = list(csv.DictReader(lines)) if file.endswith(".csv") else [json.loads(line) for line in lines]
        pairs = [(row[data.columns[0]], row[data.columns[1]]) for row in rows]
        pairs = random.Random(0).sample(list(dict(pairs).items()), limit) if limit else pairs
        write_atomic(path, "".join(json.dumps({"prompt": one, "completion": other}) + "\n" for one, other in pairs))
    training, validation = ([{"source": str(path)}] for path in paths)
    return {"train": training, "eval": {"sources": validation}, "max_length": 256}


def make_job(store: Path, data: str, name: str, changes: dict[str, Any]) -> TrainJob:
    tree = {
        "name": f"{data}-{name}",
        "storage": str(store),
        "model": {"source": MODEL, "chat_template": "chatml", "dtype": "float32"},
        "data": write_data(data, store),
        "method": "sft",
        "adapter": {"name": "lora", "r": 16, "lora_alpha": 32},
        "sharding": "single",
        "train": {"per_device_train_batch_size": BATCH_SIZE, "learning_rate": 1e-3, "save_steps": MAX_STEPS},
    }
    return decode(TrainJob, Document(name, tree)).changed(changes)


def run(job: TrainJob, *callbacks: TrainerCallback) -> Result:
    with tempfile.TemporaryDirectory() as scratch:
        return train(job, LocalContext(run_folder(job), scratch=Path(scratch), has_report=False), callbacks=callbacks)


def measure_quality(store: Path, data: str, method: str, remaining: float, seed: int, seconds: float) -> Row:
    fields = METHODS[method]
    if "teacher" in fields:
        run(make_job(store, data, "teacher", {"train.max_steps": 40, "output": {"artifact": f"teacher-{data}"}}))
        fields = fields | {"teacher": {"source": f"artifact:teacher-{data}"}}
    if method != "dense":
        fields = fields | {"remaining": remaining, "calibration_rows": DATA[data].calibration_rows}
    changes = {"method": fields, "train.seed": seed, "train.max_steps": MAX_STEPS}
    job = make_job(store, data, f"{method}-{round(100 * remaining)}-{seed}", changes)
    shutil.rmtree(run_folder(job), ignore_errors=True)  # an interrupted run has lost its clock
    make_plan(job)  # fills the caches of tokens and shapes, which the first run alone would pay for
    clock = Clock(seconds)
    with patch("lmray.train.trainer.compute_learning_rate", clock.compute_learning_rate):
        metrics = run(job, clock).metrics
    losses = json.loads((run_folder(job) / "losses.json").read_text(encoding="utf-8"))["losses"]
    shutil.rmtree(run_folder(job))
    return {"seconds": clock.spent, "setup_s": clock.first_step_s, "steps": metrics["train.steps"], "losses": losses}


def measure_time(store: Path, method: str, steps: int) -> Row:
    fields = {"name": "sft"} if method == "dense" else {"name": method, "remaining": 0.6}
    job = make_job(store, "e2e", f"time-{method}", {"method": fields, "train.max_steps": steps})
    shutil.rmtree(run_folder(job), ignore_errors=True)
    make_plan(job)
    started = time.process_time()
    metrics = run(job).metrics
    return {
        "seconds": time.process_time() - started,
        "train_s": metrics["run.train_seconds"],
        "loss": metrics["eval.loss"],
    }


def measure_scheme(store: Path, scheme: str | None, steps: int) -> Row:
    """The schemes share one training, as they are no part of its run key."""
    evaluate = {"tasks": ["loss", "rouge"], "base": False, "max_new_tokens": 48}
    output = {"artifact": "quantized", "quantize": scheme, "calibration_rows": 32}
    metrics = run(
        make_job(store, "e2e", "quantize", {"train.max_steps": steps, "evaluate": evaluate, "output": output})
    ).metrics
    return {name: metrics[name] for name in ("eval.loss", "eval.rougeL", "model.bytes")}


class Measurements:
    """Rows by key, in a JSONL file."""

    def __init__(self, path: Path):
        self._path = path

    def get(self, key: Sequence[Any], measure: Callable[[], Row]) -> Row:
        lines = self._path.read_text(encoding="utf-8").splitlines() if self._path.is_file() else []
        if stored := [row for row in map(json.loads, lines) if row["key"] == list(key)]:
            return stored[0]
        row = {"key": list(key), **measure()}
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(row) + "\n")
        print("measured", *key, file=sys.stderr, flush=True)
        return row


def combine_seeds(rows: Sequence[Row]) -> Resampled:
    parts = [resample_losses(np.array(row["losses"])) for row in rows]
    draws = np.mean([part.draws for part in parts], 0)
    return Resampled(draws, parts[0].num_examples, tuple(part.seeds[0] for part in parts))


def describe_difference(own: Resampled, other: Resampled | None) -> str:
    if other is None or other is own:
        return ""
    repeated = [part.seeds for part in (own, other) if len(part.seeds) > 1]
    low, high = compute_interval(own, other, num_trials=2, repeated=repeated) or (0.0, 0.0)
    return f"{low:+.2f} to {high:+.2f}"


def compare_quality(store: Path, rows: Measurements, arguments: argparse.Namespace) -> Iterator[str]:
    yield "| data | remaining | method | CPU s | before step 1 | steps | loss | to `wanda_sp` | to `prune` |"
    yield "|---|---|---|---|---|---|---|---|---|"
    for data in arguments.data:
        seconds = arguments.seconds or DATA[data].seconds
        for remaining in (1.0, *arguments.remaining):
            scores: dict[str, Resampled] = {}
            for method in (name for name in arguments.methods if (name == "dense") == (remaining == 1)):
                keys = [(data, method, remaining, seed, seconds) for seed in arguments.seeds]
                found = [rows.get(key, lambda key=key: measure_quality(store, *key)) for key in keys]
                own = scores[method] = combine_seeds(found)
                means = [f"{fmean(row[name] for row in found):.0f}" for name in ("seconds", "setup_s", "steps")]
                gaps = [describe_difference(own, scores.get(other)) for other in ("wanda_sp", "prune")]
                cells = [data, f"{remaining:g}", f"`{method}`", *means, f"{fmean(own.seeds):.3f}", *gaps]
                yield f"| {' | '.join(cells)} |"


def compare_time(store: Path, rows: Measurements, arguments: argparse.Namespace) -> Iterator[str]:
    steps = arguments.steps
    found = []
    yield f"| E2E, {steps} steps | CPU s | of dense | in steps | loss |\n|---|---|---|---|---|"
    for method in ("dense", "prune", "atp"):
        found.append(row := rows.get(("time", method, steps), lambda name=method: measure_time(store, name, steps)))
        ratio = row["seconds"] / found[0]["seconds"]
        yield f"| `{method}` | {row['seconds']:.0f} | {ratio:.2f} | {row['train_s']:.0f} | {row['loss']:.3f} |"


def compare_schemes(store: Path, rows: Measurements, arguments: argparse.Namespace) -> Iterator[str]:
    steps = arguments.steps // 4
    yield f"| E2E, {steps} steps | MB | loss | ROUGE-L |\n|---|---|---|---|"
    for scheme in SCHEMES:
        row = rows.get(("quantize", scheme, steps), lambda scheme=scheme: measure_scheme(store, scheme, steps))
        size = f"{row['model.bytes'] / 1e6:.0f}" if scheme else "an adapter"
        yield f"| {scheme or 'unquantized'} | {size} | {row['eval.loss']:.4f} | {row['eval.rougeL']:.4f} |"


PARTS = {"quality": compare_quality, "time": compare_time, "quantize": compare_schemes}


def main() -> None:
    arguments = _parse_arguments()
    with tempfile.TemporaryDirectory() as scratch:
        store = arguments.work or Path(scratch)
        rows = Measurements(arguments.rows or Path(scratch, "rows.jsonl"))
        tables = ["\n".join(PARTS[part](store, rows, arguments)) + "\n" for part in arguments.parts]
    command = shlex.join(["lmray", "bench", "prune", *sys.argv[1:]])
    text = f"\n## Structured pruning, {time.strftime('%Y-%m-%d')}\n\n`{command}`\n\n{describe(1)}\n\n" + "\n".join(
        tables
    )
    print(text)
    if arguments.out:
        before = arguments.out.read_text(encoding="utf-8") if arguments.out.is_file() else "# Results\n"
        write_atomic(arguments.out, before + text)


def _parse_arguments() -> argparse.Namespace:
    kind = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(prog="lmray bench prune", description=__doc__, formatter_class=kind)
    parser.add_argument("--data", type=_list(str), default=list(DATA))
    parser.add_argument("--remaining", type=_list(float), default=[0.8, 0.6], help="fractions of the prunable weights")
    parser.add_argument("--seeds", type=_list(int), default=[0, 1, 2])
    parser.add_argument("--methods", type=_list(str), default=list(METHODS)[:4], help=f"of: {', '.join(METHODS)}")
    parser.add_argument("--parts", type=_list(str), default=["quality", "time"], help=f"of: {', '.join(PARTS)}")
    parser.add_argument("--seconds", type=float, help="CPU seconds of a run in `quality`; default: by data")
    parser.add_argument("--steps", type=int, default=64, help="of a run in `time`; a quarter of them in `quantize`")
    parser.add_argument("--rows", type=Path, help="JSON lines to append each measurement to, and to resume from")
    parser.add_argument("--out", type=Path, help="Markdown file to append the tables to")
    parser.add_argument("--work", type=Path, help="store for the runs; default: a temporary one")
    parser.add_argument("--quick", action="store_true", help="smoke test: one seed, size and task, a few steps")
    arguments = parser.parse_args()
    if arguments.quick:
        vars(arguments).update(data=arguments.data[:1], remaining=[0.6], seeds=[0], seconds=10, steps=4)
    for name, known in (("data", DATA), ("methods", METHODS), ("parts", PARTS)):
        if unknown := [item for item in getattr(arguments, name) if item not in known]:
            parser.error(f"--{name}: `{unknown[0]}` is not one of {', '.join(known)}")
    if "LMRAY_BENCH_DATA" not in os.environ:
        parser.error("set LMRAY_BENCH_DATA to the folder that holds e2e_nlg/ and banking77/")
    return arguments


def _list(kind: type) -> Any:
    return lambda text: [kind(part) for part in text.split(",")]


if __name__ == "__main__":
    main()
