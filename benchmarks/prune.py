"""Structured pruning on tasks that the dense model learns, and quantized exports.

    LMRAY_BENCH_DATA=FOLDER lmray bench prune [--data e2e,banking77] [--remaining 0.8,0.6] [--seeds 0,1]
        [--methods dense,prune,tune-prune,atp,depth] [--parts quality,speed,loss,quantize] [--steps 24]
        [--seconds 180] [--rows FILE] [--out FILE] [--quick]

`depth` drops layers; METHODS has the others. Those named `tune-` first tune the dense model: that is done once, and
charged to each. Intervals are paired over the validation rows, and include the spread between seeds.

`quality`: the task score as a share of the tuned dense model's, after the same optimizer steps, as papers report it. As
in a sweep, a `tune-` method starts from a model that has had all those steps, and recovers for a third as many. The
default steps leave the dense model far from tuned, which flatters pruning. `prune-accuracy` is the fairer comparison,
and has the arms with a teacher and without reconstruction.
`loss`: the validation loss after the same CPU seconds on one thread, from loading the model to its last step, so what a
method spends on calibration, search and reconstruction it loses in steps. The learning rate falls linearly with that
time, and a `tune-` method tunes for a third of it.
`speed`: single-request decoding, once for each uniform shape that `quality` has produced; it needs an idle machine.
`quantize`: one tuned model in each scheme, evaluated as saved; it needs llm-compressor (docs/quantization.md).

With `--rows`, each measurement is appended to that file, and the same command resumes. Several processes may share it,
each with its own `--data` or `--seeds`. All runs of a seed come before those of the next.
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
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np
import torch
from filelock import FileLock
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from lmray.components.tasks.decode_speed import DecodeSpeed
from lmray.config import Document, decode
from lmray.context import LocalContext, Result
from lmray.evaluate.scores import read_scores
from lmray.job import TrainJob
from lmray.models.loading.source import find_model
from lmray.store.storage.files import write_atomic
from lmray.store.storage.store import run_folder
from lmray.sweep.uncertainty import Resampled, compute_interval, resample_losses
from lmray.train.callbacks.base import TrainerCallback
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.program import train
from lmray.train.trainer import Trainer

sys.path.insert(0, str(Path(__file__).resolve().parent))
from machine import describe

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
STEPS = 24
SECONDS = 180.0
NUM_WARMUP_STEPS = 2
MAX_STEPS = 1000
SECONDS_PER_SEARCH_STEP = 12
"""A search gets one step for so many seconds of the run; on the Xeon of docs/benchmarks.md, a third of the run."""
TUNE_FIRST = "tune-"
TUNING_FRACTION = 1 / 3
RECOVERY_FRACTION = 1 / 3
RECOVERY_SEED_OFFSET = 1000
"""Gives the recovery of a tuned model other batches than those that it was tuned on."""
ATP = {"name": "atp"}
JOINT = ATP | {"search": "joint"}
METHODS: dict[str, dict[str, Any]] = {
    "dense": {"name": "sft"},
    "prune": {"name": "prune"},
    "tune-prune": {"name": "prune"},
    "atp": ATP,
    "depth": {"name": "prune", "criterion": "depth"},
    "tune-atp": ATP,
    "tune-taylor": {"name": "prune", "criterion": "taylor"},
    "tune-taylor-hetero": {"name": "prune", "criterion": "taylor", "shape": "hetero", "multiple_of": 16},
    "atp-joint": JOINT,
    "atp-masked": JOINT | {"recovery": "masked"},
}
DEFAULT_METHODS = ["dense", "prune", "tune-prune", "atp", "depth"]
SCHEMES = (None, "w8a8", "fp8", "w4a16")
SHAPE_FIELDS = ("model_type", "num_hidden_layers", "num_attention_heads", "num_key_value_heads", "intermediate_size")
Row = dict[str, Any]


@dataclass(frozen=True)
class Data:
    title: str
    files: tuple[str, str]
    """Training and validation data."""
    columns: tuple[str, str]
    task: str
    metric: str
    max_new_tokens: int
    batch_size: int
    num_validation_rows: int
    calibration_rows: int
    """About 1,000 tokens. The default of 6,144 would take most of a run's seconds."""
    labels: tuple[str, ...] = ()
    """The classes that are kept; empty: the data has none."""


INTENTS = (
    "age_limit",
    "card_arrival",
    "card_linking",
    "change_pin",
    "exchange_rate",
    "failed_transfer",
    "pending_transfer",
    "pin_blocked",
    "request_refund",
    "terminate_account",
)
"""A run sees a few hundred rows, which teach ten intents and not 77. These have short names, and similar pairs."""
DATA = {
    "e2e": Data(
        title="E2E",
        files=("e2e_nlg/dev.jsonl", "e2e_nlg/test.jsonl"),
        columns=("mr", "ref"),
        task="rouge",
        metric="rougeL",
        max_new_tokens=40,
        batch_size=4,
        num_validation_rows=48,
        calibration_rows=16,
    ),
    "banking77": Data(
        title=f"BANKING77 ({len(INTENTS)} of its intents)",
        files=("banking77/train.csv", "banking77/test.csv"),
        columns=("text", "category"),
        task="accuracy",
        metric="accuracy",
        max_new_tokens=4,
        batch_size=8,
        num_validation_rows=120,
        calibration_rows=56,
        labels=INTENTS,
    ),
}


class Run(NamedTuple):
    """A run of the part `quality` or `loss`, and the key of its row."""

    part: str
    data: str
    method: str
    remaining: float
    seed: int
    budget: float
    """Optimizer steps in `quality`, and CPU seconds in `loss`."""


class Stopwatch(TrainerCallback):
    """Counts the CPU seconds of a run up to its last step."""

    def __init__(self) -> None:
        self.started = time.process_time()
        self.spent = 0.0

    def on_step_end(self, state: Any, metrics: dict[str, float], control: Any) -> None:
        self.spent = time.process_time() - self.started

    def on_evaluate(self, state: Any, metrics: dict[str, float], control: Any) -> None:
        """A joint search ends with an evaluation, for which no other method is charged."""
        self.started = time.process_time() - self.spent


class Clock(Stopwatch):
    """Ends the run when its CPU seconds are spent, and decays the learning rate over those that the first step left."""

    def __init__(self, seconds: float):
        super().__init__()
        self.seconds = seconds
        self.first_step_s: float | None = None

    def compute_learning_rate(self, schedule: Any, step: int, *, peak: float, **_: Any) -> float:
        self.spent = time.process_time() - self.started
        self.first_step_s = self.first_step_s or self.spent
        left = (self.seconds - self.spent) / max(1e-9, self.seconds - self.first_step_s)
        return peak * min(step / NUM_WARMUP_STEPS, max(0.05, left))

    def on_step_end(self, state: Any, metrics: dict[str, float], control: Any) -> None:
        before = self.spent
        super().on_step_end(state, metrics, control)
        control.should_stop = self.spent + (self.spent - before) / 2 >= self.seconds and control.is_loss_comparable


def read_pairs(data: Data, file: str) -> list[tuple[str, str]]:
    """The prompts and completions of `file`. A line break is all that parts them, and labels are plain words."""
    with Path(os.environ["LMRAY_BENCH_DATA"], file).open(encoding="utf-8") as lines:
        rows = list(csv.DictReader(lines)) if file.endswith(".csv") else [json.loads(line) for line in lines]
    prompt, completion = data.columns
    pairs = [(row[prompt].strip() + "\n", row[completion]) for row in rows]
    if data.labels:
        return [(text, label.replace("_", " ")) for text, label in pairs if label in data.labels]
    return pairs


def write_data(name: str, store: Path) -> dict[str, Any]:
    """The `data` of a job. Validation rows are a fixed sample with distinct prompts."""
    data = DATA[name]
    training = read_pairs(data, data.files[0])
    distinct = dict(read_pairs(data, data.files[1]))
    validation = random.Random(0).sample(list(distinct.items()), data.num_validation_rows)

    def write(split: str, pairs: Sequence[tuple[str, str]]) -> list[dict[str, str]]:
        path = store / f"{name}-{split}.jsonl"
        write_atomic(path, "".join(json.dumps({"prompt": one, "completion": other}) + "\n" for one, other in pairs))
        return [{"source": str(path)}]

    return {"train": write("train", training), "eval": {"sources": write("eval", validation)}, "max_length": 256}


def make_job(store: Path, data: str, name: str, changes: dict[str, Any]) -> TrainJob:
    batch_size = DATA[data].batch_size
    tree = {
        "name": f"{data}-{name}",
        "storage": str(store),
        "model": {"source": MODEL, "chat_template": "plain", "dtype": "float32"},
        "data": write_data(data, store),
        "method": "sft",
        "adapter": {"name": "lora", "r": 16, "lora_alpha": 32},
        "sharding": "single",
        "train": {
            "per_device_train_batch_size": batch_size,
            "learning_rate": 1e-3,
            "lr_scheduler_type": "linear",
            "warmup_steps": NUM_WARMUP_STEPS,
            "max_steps": MAX_STEPS,
            "save_steps": MAX_STEPS,
            "divergence_factor": None,  # a short label's loss jumps from batch to batch
        },
    }
    return decode(TrainJob, Document(name, tree)).changed(changes)


def run(job: TrainJob) -> Result:
    with tempfile.TemporaryDirectory() as scratch:
        return train(job, LocalContext(run_folder(job), scratch=Path(scratch), has_report=False))


def run_for(job: TrainJob, part: str, budget: float) -> tuple[Result, Stopwatch]:
    """Runs `job` from its start, for the `budget` of a run of `part`."""
    if part == "quality":
        job = job.changed({"train.max_steps": max(1, round(budget))})
    shutil.rmtree(run_folder(job), ignore_errors=True)  # an interrupted run has lost its clock
    # Off the clock: the first run alone would pay for filling the caches of tokens and shapes.
    prepared = prepare_training(job)
    plan = make_plan(job, prepared)
    torch.optim.AdamW([torch.zeros(1)])  # nor for the modules that the first optimizer imports

    with ExitStack() as stack:
        if part == "quality":
            clock = Stopwatch()
            # Its table has no validation loss, which would take a tenth of the benchmark's time.
            stack.enter_context(patch.object(Trainer, "_should_evaluate", return_value=False))
        else:
            clock = Clock(budget)
            stack.enter_context(patch("lmray.train.trainer.compute_learning_rate", clock.compute_learning_rate))
        scratch = stack.enter_context(tempfile.TemporaryDirectory())
        ctx = LocalContext(run_folder(job), scratch=Path(scratch), has_report=False)
        return train(job, ctx, plan=plan, prepared=prepared, callbacks=[clock]), clock


@cache
def tune_dense(store: Path, part: str, data: str, seed: int, budget: float) -> Row:
    """Tunes the dense model and merges its adapter, once for a store. Returns its `source`, `seconds` and `steps`."""
    name = f"tuned-{part}-{seed}-{round(1000 * budget)}"
    note = store / f"{data}-{name}.json"
    if note.is_file():
        return json.loads(note.read_text(encoding="utf-8"))

    job = make_job(store, data, name, {"train.seed": seed, "data.eval": None, "output": {"artifact": f"{data}-{name}"}})
    result, clock = run_for(job, part, budget)
    started = time.process_time()
    merged = find_model(f"artifact:{data}-{name}", storage=str(store))
    merge_s = time.process_time() - started

    tuned = {"source": merged.source, "seconds": clock.spent + merge_s, "steps": result.metrics["train.steps"]}
    write_atomic(note, json.dumps(tuned))
    return tuned


def make_method(arm: Run) -> dict[str, Any]:
    """The `method` of the job."""
    fields = dict(METHODS[arm.method])
    if arm.method == "dense":
        return fields

    fields["remaining"] = arm.remaining
    fields["calibration_rows"] = DATA[arm.data].calibration_rows
    if fields["name"] == "atp" and arm.part == "loss":
        num_search_steps = max(1, round(arm.budget / SECONDS_PER_SEARCH_STEP))
        fields["freeze_after"] = (num_search_steps + 0.5) / MAX_STEPS  # the method rounds down
    return fields


def measure_quality(store: Path, arm: Run) -> Row:
    data = DATA[arm.data]
    changes: dict[str, Any] = {"method": make_method(arm), "train.seed": arm.seed}
    tuned = {"seconds": 0.0, "steps": 0}
    budget = arm.budget
    if arm.method.startswith(TUNE_FIRST):
        if arm.part == "quality":
            tuned = tune_dense(store, arm.part, arm.data, arm.seed, budget)
            budget *= RECOVERY_FRACTION
        else:
            tuned = tune_dense(store, arm.part, arm.data, arm.seed, TUNING_FRACTION * budget)
            budget -= tuned["seconds"]
        changes["model.source"] = tuned["source"]
        changes["train.seed"] = arm.seed + RECOVERY_SEED_OFFSET
    if arm.part == "quality":
        changes["evaluate.tasks"] = [data.task]
        changes["evaluate.base"] = False
        changes["evaluate.max_new_tokens"] = data.max_new_tokens
        changes["evaluate.batch_size"] = data.num_validation_rows

    job = make_job(store, arm.data, f"{arm.method}-{round(100 * arm.remaining)}-{arm.seed}", changes)
    result, clock = run_for(job, arm.part, budget)
    folder = run_folder(job)
    model = folder / "model" if job.method.prunes else find_model(MODEL).folder
    config = json.loads((model / "config.json").read_text(encoding="utf-8"))
    row = {
        "seconds": tuned["seconds"] + clock.spent,
        "tuning_s": tuned["seconds"],
        "steps": tuned["steps"] + result.metrics["train.steps"],
        "shape": [config[name] for name in SHAPE_FIELDS],
    }
    if arm.part == "quality":
        ((_, examples),) = read_scores(folder)
        row["scores"] = [(example.scores[data.metric], 1) for example in examples]
    else:
        row["scores"] = json.loads((folder / "losses.json").read_text(encoding="utf-8"))["losses"]
    shutil.rmtree(folder)
    return row


def measure_speed(shape: Sequence[Any]) -> Row:
    """Decoding speed does not depend on the weights' values, so it takes random ones."""
    torch.set_num_threads(1)
    folder = find_model(MODEL).folder
    dense = AutoConfig.from_pretrained(folder)
    kept = {name: getattr(dense, name) for name in ("vocab_size", "hidden_size", "head_dim", "tie_word_embeddings")}
    config = AutoConfig.for_model(**dict(zip(SHAPE_FIELDS, shape, strict=True)), **kept, sliding_window=None)
    model = AutoModelForCausalLM.from_config(config, dtype=torch.float32).eval()
    speed = DecodeSpeed(tokens=24).run(model, AutoTokenizer.from_pretrained(folder), batch_size=1)
    return speed | {"parameters": model.num_parameters()}


def measure_scheme(store: Path, scheme: str | None, steps: int) -> Row:
    """The schemes share one training, as they are no part of its run key."""
    evaluate = {"tasks": ["loss", "rouge"], "base": False, "max_new_tokens": 48}
    output = {"artifact": "quantized", "quantize": scheme, "calibration_rows": 32}
    metrics = run(
        make_job(store, "e2e", "quantize", {"train.max_steps": steps, "evaluate": evaluate, "output": output})
    ).metrics
    return {name: metrics[name] for name in ("eval.loss", "eval.rougeL", "model.bytes")}


class Measurements:
    """Rows by key, in a JSONL file that several processes may share."""

    def __init__(self, path: Path):
        self._path = path
        self._lock = FileLock(f"{path}.lock")

    def find(self, key: Sequence[Any]) -> Row | None:
        with self._lock:
            lines = self._path.read_text(encoding="utf-8").splitlines() if self._path.is_file() else []
        return next((row for row in map(json.loads, lines) if row["key"] == list(key)), None)

    def get(self, key: Sequence[Any], measure: Callable[[], Row]) -> Row:
        """The stored row, or else a new measurement."""
        if stored := self.find(key):
            return stored
        row = {"key": list(key), **measure()}
        with self._lock, self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(row) + "\n")
        print("measured", *key, file=sys.stderr, flush=True)
        return row


def list_arms(arguments: argparse.Namespace) -> list[tuple[str, float]]:
    """The method and the remaining fraction of each line of a table, the dense model first."""
    dense = [("dense", 1.0)] if "dense" in arguments.methods else []
    pruning = [method for method in arguments.methods if method != "dense"]
    return dense + [(method, remaining) for remaining, method in product(arguments.remaining, pruning)]


def list_runs(part: str, arguments: argparse.Namespace) -> list[Run]:
    """All runs of a seed come before those of the next, so that an interrupted benchmark has whole tables."""
    combinations = product(arguments.seeds, arguments.data, list_arms(arguments))
    budget = arguments.steps if part == "quality" else arguments.seconds
    return [Run(part, data, *arm, seed, budget) for seed, data, arm in combinations]


def combine_seeds(rows: Sequence[Row]) -> Resampled:
    """The mean over seeds of `scores`, which have a sum and a count for each validation row."""
    parts = [resample_losses(np.array(row["scores"])) for row in rows]
    draws = np.mean([part.draws for part in parts], 0)
    return replace(parts[0], draws=draws, seeds=tuple(part.seeds[0] for part in parts))


def describe_difference(own: Resampled, arms: dict[tuple[str, float], Resampled], remaining: float) -> str:
    """The interval of `own` minus `prune` at the same size. The spread between seeds is pooled over `arms`."""
    other = arms.get(("prune", remaining))
    if other is None or other is own:
        return ""
    repeated = [part.seeds for part in arms.values() if len(part.seeds) > 1]
    low, high = compute_interval(own, other, num_trials=2, repeated=repeated) or (0.0, 0.0)
    return f"{low:+.3f} to {high:+.3f}"


def format_table(lines: Sequence[dict[str, str]]) -> Iterator[str]:
    """A Markdown table of `lines`, whose keys are the headings."""
    yield f"| {' | '.join(lines[0])} |"
    yield "|---" * len(lines[0]) + "|"
    for line in lines:
        yield f"| {' | '.join(line.values())} |"


def describe_arms(part: str, found: dict[tuple[str, float], list[Row]]) -> Iterator[dict[str, str]]:
    """The table's line for each arm of `found`, which has a row for each seed."""
    scores = {arm: combine_seeds(rows) for arm, rows in found.items()}
    dense_score = fmean(scores["dense", 1.0].seeds) if ("dense", 1.0) in scores else 0.0

    for arm, rows in found.items():
        method, remaining = arm
        score = fmean(scores[arm].seeds)
        line = {"remaining": f"{remaining:g}", "method": f"`{method}`"}
        line["CPU s"] = f"{fmean(row['seconds'] for row in rows):.0f}"
        line["steps"] = f"{fmean(row['steps'] for row in rows):.0f}"
        if part == "loss":
            line["loss"] = f"{score:.3f}"
        else:
            line["score"] = f"{score:.3f}"
            line["of dense"] = f"{score / dense_score:.0%}" if dense_score else ""
        line["difference to `prune`"] = describe_difference(scores[arm], scores, remaining)
        yield line


def compare_methods(part: str, store: Path, rows: Measurements, arguments: argparse.Namespace) -> Iterator[str]:
    found: dict[str, dict[tuple[str, float], list[Row]]] = {data: {} for data in arguments.data}
    for arm in list_runs(part, arguments):
        row = rows.get(arm, partial(measure_quality, store, arm))
        found[arm.data].setdefault((arm.method, arm.remaining), []).append(row)

    for data, arms in found.items():
        metric = DATA[data].metric if part == "quality" else "loss"
        sample = f"{DATA[data].num_validation_rows} validation rows, {len(arguments.seeds)} seed(s)"
        yield f"{DATA[data].title}, `{metric}`; {sample}:\n"
        yield from format_table(list(describe_arms(part, arms)))
        yield ""


def compare_speed(store: Path, rows: Measurements, arguments: argparse.Namespace) -> Iterator[str]:
    users: dict[tuple[Any, ...], list[str]] = {}
    for arm in list_runs("quality", arguments):
        # SHAPE_FIELDS cannot describe layers of different widths.
        if METHODS[arm.method].get("shape") != "hetero" and (row := rows.find(arm)):
            users.setdefault(tuple(row["shape"]), []).append(f"`{arm.method}` {arm.remaining:g}")
    if not users:
        raise SystemExit("`speed` measures the shapes that `quality` has stored: run that first, with the same --rows")

    lines = []
    for shape, names in users.items():
        row = rows.get(("speed", *shape), partial(measure_speed, shape))
        _, layers, heads, _, channels = shape
        line = {"layers, heads, MLP": f"{layers}, {heads}, {channels}", "parameters": f"{row['parameters'] / 1e6:.0f}M"}
        line["decoded tokens/s"] = f"{row['decode_tokens_per_s']:.1f}"
        line["shape of"] = ", ".join(dict.fromkeys(names))
        lines.append(line)
    yield from format_table(lines)


def compare_schemes(store: Path, rows: Measurements, arguments: argparse.Namespace) -> Iterator[str]:
    steps = arguments.steps
    yield f"| E2E, {steps} steps | MB | loss | ROUGE-L |\n|---|---|---|---|"
    for scheme in SCHEMES:
        row = rows.get(("quantize", scheme, steps), lambda scheme=scheme: measure_scheme(store, scheme, steps))
        size = f"{row['model.bytes'] / 1e6:.0f}" if scheme else "an adapter"
        yield f"| {scheme or 'unquantized'} | {size} | {row['eval.loss']:.4f} | {row['eval.rougeL']:.4f} |"


PARTS = {
    "quality": partial(compare_methods, "quality"),
    "loss": partial(compare_methods, "loss"),
    "speed": compare_speed,
    "time": compare_speed,  # its earlier name
    "quantize": compare_schemes,
}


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
    parser.add_argument("--seeds", type=_list(int), default=[0, 1])
    parser.add_argument("--methods", type=_list(str), default=DEFAULT_METHODS, help=f"of: {', '.join(METHODS)}")
    parser.add_argument("--parts", type=_list(str), default=["quality", "speed"], help=f"of: {', '.join(PARTS)}")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="CPU seconds of a run in `loss`")
    parser.add_argument("--steps", type=int, default=STEPS, help="of a run in `quality` and `quantize`")
    parser.add_argument("--rows", type=Path, help="JSON lines to append each measurement to, and to resume from")
    parser.add_argument("--out", type=Path, help="Markdown file to append the tables to")
    parser.add_argument("--work", type=Path, help="store for the runs; default: a temporary one")
    parser.add_argument("--quick", action="store_true", help="smoke test: one seed, size and task, a few steps")
    arguments = parser.parse_args()
    if arguments.quick:
        vars(arguments).update(data=arguments.data[:1], remaining=[0.6], seeds=[0], seconds=10, steps=6)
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
