"""The accuracy that structured pruning keeps of a tuned dense model, on all 77 intents of BANKING77 as decisions.

    LMRAY_BENCH_DATA=FOLDER lmray bench prune-accuracy [--remaining 0.6] [--arms tune-prune atp] [--work FOLDER]

Each arm is a training job, and an evaluation job on test rows that chose nothing. No arm takes more than `--steps` in
all. The arm `tune` tunes the dense model for two thirds of them, and the arms named `tune-` go on from its result.
The reference is the dense arm with the best test accuracy, so that a weak dense run cannot flatter pruning.

With `--work`, the same command resumes from the last checkpoint, and further arms and sizes reuse the finished ones.
"""

from __future__ import annotations

import argparse
import csv
import json
import os
import random
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean, stdev

from machine import describe

from lmray.api.runner.in_process import run_in_process
from lmray.job import EvaluateJob, TrainJob
from lmray.store.metrics.events import read_events
from lmray.store.storage.files import sha256_json, write_atomic, write_json
from lmray.store.storage.store import run_folder

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
BATCH_SIZE = 16
VALIDATION_ROWS_PER_INTENT = 4
Z_95 = 1.96
Row = dict[str, str]


@dataclass(frozen=True)
class Arm:
    method: Mapping[str, object]
    num_thirds: int
    """The optimizer steps of the arm's own job, in thirds of `--steps`."""
    starts_tuned: bool = False

    @property
    def is_dense(self) -> bool:
        return self.method["name"] == "sft"


SFT = {"name": "sft"}
PRUNE = {"name": "prune"}
DEPTH = PRUNE | {"criterion": "depth"}
CONTROL = PRUNE | {"criterion": "magnitude", "reconstruct": False}
"""Prunes without looking at any data. If the recovery made up for that, the task could not tell methods apart."""
ARMS = {
    "tune": Arm(SFT, 2),
    "tune-dense": Arm(SFT, 1, starts_tuned=True),
    "tune-control": Arm(CONTROL, 1, starts_tuned=True),
    "tune-prune": Arm(PRUNE, 1, starts_tuned=True),
    "tune-depth": Arm(DEPTH, 1, starts_tuned=True),
    "prune": Arm(PRUNE, 3),
    "atp": Arm({"name": "atp"}, 2),  # its search takes the last third
    "depth": Arm(DEPTH, 3),
    "dense": Arm(SFT, 3),
    "tune-prune-only": Arm(PRUNE, 0, starts_tuned=True),
    "tune-depth-only": Arm(DEPTH, 0, starts_tuned=True),
}


@dataclass(frozen=True)
class Settings:
    """What all arms of a table share."""

    model: str
    steps: int
    learning_rate: float
    rows_per_intent: int
    test_rows: int
    seed: int


@dataclass(frozen=True)
class Measurement:
    arm: str
    remaining: float
    steps: int
    """All steps that led to the model, with those of an earlier tuning and of a mask search."""
    parameters: int
    """Those of a dense arm include its adapter, which is not merged."""
    validation: dict[str, float]
    """The validation accuracy by step of the arm's own job; empty for a pruned model."""
    is_right: list[bool]
    """For each test row."""

    @property
    def accuracy(self) -> float:
        return fmean(self.is_right)


def read_shuffled(path: Path) -> list[Row]:
    with path.open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    random.Random(0).shuffle(rows)
    return rows


def split_rows(data: Path, settings: Settings) -> dict[str, list[Row]]:
    """Draws the training and validation rows from `train.csv`, and the test rows from `test.csv`."""
    by_intent = defaultdict[str, list[Row]](list)
    for row in read_shuffled(data / "train.csv"):
        by_intent[row["category"]].append(row)

    splits = {"train": [], "validation": [], "test": read_shuffled(data / "test.csv")[: settings.test_rows]}
    for rows in by_intent.values():
        splits["validation"] += rows[:VALIDATION_ROWS_PER_INTENT]
        splits["train"] += rows[VALIDATION_ROWS_PER_INTENT:][: settings.rows_per_intent]
    return splits


class Comparison:
    """Runs each arm once. Other settings or rows get another folder below `work`, so that no table mixes them."""

    def __init__(self, work: Path, settings: Settings, splits: Mapping[str, Sequence[Row]]):
        self._settings = settings
        self._intents = sorted({row["category"] for row in splits["train"]})
        self._folder = work / sha256_json([asdict(settings), splits])[:8]
        self._folder.mkdir(parents=True, exist_ok=True)
        for split, rows in splits.items():
            write_atomic(self._folder / f"{split}.jsonl", "".join(json.dumps(row) + "\n" for row in rows))

    def measure(self, arm: str, remaining: float) -> Measurement:
        job = self.make_train_job(arm, remaining)
        path = self._folder / f"{job.name}.json"
        if path.is_file():
            return Measurement(**json.loads(path.read_text(encoding="utf-8")))

        earlier_steps = self.measure("tune", 1.0).steps if ARMS[arm].starts_tuned else 0
        metrics = run_in_process(job).metrics
        own_steps = int(metrics["train.steps"])
        search_steps = job.method.num_search_steps(own_steps) if job.method.prunes else 0
        events = read_events(run_folder(job) / "events.jsonl")
        measurement = Measurement(
            arm=arm,
            remaining=remaining,
            steps=earlier_steps + search_steps + own_steps,
            parameters=int(metrics["model.parameters"]),
            validation={str(event["step"]): event["eval.accuracy"] for event in events if "eval.accuracy" in event},
            is_right=self._score_test_rows(job),
        )
        write_json(path, asdict(measurement))
        print(f"{job.name}: accuracy {measurement.accuracy:.3f}, in {run_folder(job)}", file=sys.stderr, flush=True)
        return measurement

    def make_train_job(self, arm_name: str, remaining: float) -> TrainJob:
        arm = ARMS[arm_name]
        settings = self._settings
        name = arm_name if arm.is_dense else f"{arm_name}-{remaining:g}".replace(".", "-")
        source = "artifact:tune" if arm.starts_tuned else settings.model
        third = settings.steps // 3

        fields = self._make_shared_fields(name, source, "validation")
        fields["method"] = arm.method if arm.is_dense else {**arm.method, "remaining": remaining}
        fields["adapter"] = {"name": "lora", "r": 16, "lora_alpha": 32}
        fields["train"] = {
            "max_steps": arm.num_thirds * third,
            "per_device_train_batch_size": BATCH_SIZE,
            "learning_rate": settings.learning_rate,
            "save_steps": 10,
            "seed": settings.seed,
        }
        job = TrainJob.model_validate(fields)
        if not arm.is_dense:
            return job.changed({"data.eval": None, "evaluate.tasks": []})

        # The curve shows whether the dense model is fully tuned. It selects nothing: the result is the last step.
        curve = {"train.metric_for_best_model": "accuracy", "train.eval_steps": third // 2}
        return job.changed(curve | {"output": {"artifact": name}})

    def _score_test_rows(self, trained: TrainJob) -> list[bool]:
        source = str(run_folder(trained) / "model") if trained.method.prunes else f"artifact:{trained.name}"
        fields = self._make_shared_fields(f"test-{trained.name}", source, "test")
        job = EvaluateJob.model_validate(fields | {"targets": [{"label": "model"}]})
        run_in_process(job)
        lines = (run_folder(job) / "answers-model.jsonl").read_text(encoding="utf-8").splitlines()
        return [bool(json.loads(line)["scores"]["accuracy"]) for line in lines]

    def _make_shared_fields(self, name: str, source: str, scored_split: str) -> dict[str, object]:
        # Without a chat template and a list of the intents, a row has few tokens beside its text.
        mapping = {
            "name": "decision",
            "label": "category",
            "instructions": "Topic",
            "choices": self._intents,
            "list_choices": False,
        }
        training = {"source": str(self._folder / "train.jsonl"), "mapping": mapping}
        scored = {"source": str(self._folder / f"{scored_split}.jsonl"), "mapping": mapping}
        all_rows = max(self._settings.test_rows, VALIDATION_ROWS_PER_INTENT * len(self._intents))
        return {
            "name": name,
            "storage": str(self._folder / "store"),
            "model": {"source": source, "chat_template": "plain", "dtype": "float32"},
            "data": {"train": [training], "eval": {"sources": [scored]}, "max_length": 256},
            "evaluate": {"tasks": ["decision"], "base": False, "max_examples": all_rows},
            "resources": {"cpus_per_worker": 1},
        }


def list_runs(arms: Sequence[str], sizes: Sequence[float]) -> list[tuple[str, float]]:
    """The arm and the remaining fraction of each run. All arms of a size come before those of the next size."""
    runs = [(arm, 1.0 if ARMS[arm].is_dense else remaining) for remaining in sizes for arm in arms]
    return list(dict.fromkeys(runs))


def compute_margin(values: Sequence[float]) -> float:
    """Half the width of the 95 % interval of the mean."""
    return Z_95 * stdev(values) / len(values) ** 0.5


def format_difference(own: Measurement, other: Measurement | None) -> str:
    """The difference in points, with its interval, which is paired over the test rows."""
    if other is None or other is own:
        return ""
    gains = [100 * (one - another) for one, another in zip(own.is_right, other.is_right, strict=True)]
    return f"{fmean(gains):+.1f} ± {compute_margin(gains):.1f}"


def format_share(own: Measurement, dense: Measurement) -> str:
    """The ratio of the accuracies in percent, with its paired interval by the delta method."""
    if own is dense or not dense.accuracy:
        return ""
    share = own.accuracy / dense.accuracy
    residuals = [one - share * another for one, another in zip(own.is_right, dense.is_right, strict=True)]
    return f"{100 * share:.1f} ± {100 * compute_margin(residuals) / dense.accuracy:.1f}"


def format_table(measurements: Sequence[Measurement]) -> Iterator[str]:
    dense = max((item for item in measurements if ARMS[item.arm].is_dense), key=lambda item: item.accuracy)
    tuned_then_pruned = {item.remaining: item for item in measurements if item.arm == "tune-prune"}

    headings = ["remaining", "arm", "steps", "parameters", "accuracy, %", "% of dense", "points to dense"]
    headings += ["points to `tune-prune`", "validation accuracy by step"]
    yield f"| {' | '.join(headings)} |"
    yield "|---" * len(headings) + "|"
    for item in sorted(measurements, key=lambda item: -item.remaining):
        cells = [
            f"{item.remaining:g}",
            f"`{item.arm}`",
            str(item.steps),
            f"{item.parameters / 1e6:.0f}M",
            f"{100 * item.accuracy:.1f}",
            format_share(item, dense),
            format_difference(item, dense),
            format_difference(item, tuned_then_pruned.get(item.remaining)),
            ", ".join(f"{step}: {100 * accuracy:.1f}" for step, accuracy in item.validation.items()),
        ]
        yield f"| {' | '.join(cells)} |"


def parse_arguments() -> argparse.Namespace:
    kind = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(prog="lmray bench prune-accuracy", description=__doc__, formatter_class=kind)
    parser.add_argument("--arms", nargs="+", choices=list(ARMS), default=list(ARMS))
    parser.add_argument("--remaining", nargs="+", type=float, default=[0.6], help="fractions of the prunable weights")
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--steps", type=int, default=180, help="of an arm in all; a multiple of 6")
    parser.add_argument("--learning-rate", type=float, default=1e-3)
    parser.add_argument("--rows-per-intent", type=int, default=8, help="to train on")
    parser.add_argument("--test-rows", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--work", type=Path, help="folder for the runs and their results; default: a temporary one")
    arguments = parser.parse_args()

    if arguments.steps < 6 or arguments.steps % 6:
        parser.error(f"--steps: {arguments.steps} is not a positive multiple of 6; hint: --steps 180")
    if not all(0 < remaining < 1 for remaining in arguments.remaining):
        parser.error(f"--remaining: {arguments.remaining} are not all between 0 and 1; hint: --remaining 0.6")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    data = Path(os.environ.get("LMRAY_BENCH_DATA", ".")) / "banking77"
    if not data.is_dir():
        raise SystemExit("set LMRAY_BENCH_DATA to the folder that holds banking77/")
    settings = Settings(
        model=arguments.model,
        steps=arguments.steps,
        learning_rate=arguments.learning_rate,
        rows_per_intent=arguments.rows_per_intent,
        test_rows=arguments.test_rows,
        seed=arguments.seed,
    )

    # Every table needs a dense model that has had all the steps.
    runs = list_runs(["tune", "tune-dense", *arguments.arms], arguments.remaining)
    with tempfile.TemporaryDirectory() as scratch:
        work = (arguments.work or Path(scratch)).resolve()
        comparison = Comparison(work, settings, split_rows(data, settings))
        measurements = [comparison.measure(arm, remaining) for arm, remaining in runs]
    print(describe(1), settings, "", *format_table(measurements), sep="\n")


if __name__ == "__main__":
    main()
