"""The score that structured pruning keeps of a tuned dense model, on generated text (E2E) or decisions (BANKING77).

    LMRAY_BENCH_DATA=FOLDER lmray bench prune-accuracy [--data e2e] [--remaining 0.6] [--arms tune-prune atp]
        [--work FOLDER]

Each arm is a training job, scored on test rows that chose nothing. All arms have the same training rows, and none takes
more than `--steps` in all. The arm `tune` tunes the dense model for two thirds of them, and the arms named `tune-` go
on from its result; those named `-taught` also have it as their teacher. Those named `-plain` omit the reconstruction.
The reference is the dense arm with the best test score, so that a weak dense run cannot flatter pruning.

With `--work`, the same command resumes from the last checkpoint, and further arms and sizes reuse the finished ones.
"""

from __future__ import annotations

import argparse
import csv
import json
import math
import os
import random
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import fmean, stdev

from machine import describe

from lmray.components.tasks.rouge import Rouge
from lmray.data.base import Example
from lmray.job import EvaluateJob, TrainJob
from lmray.models.loading.load import load_config
from lmray.models.loading.source import find_model
from lmray.programs import run_on_one_rank
from lmray.store.metrics.events import read_events
from lmray.store.storage.files import sha256_json, write_atomic, write_json
from lmray.store.storage.store import run_folder

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
VALIDATION_ROWS_PER_INTENT = 4
MAX_NEW_TOKENS = 64
Z_95 = 1.96
Row = dict[str, object]


@dataclass(frozen=True)
class Data:
    folder: str
    metric: str
    batch_size: int
    steps: int
    test_rows: int


DATA = {
    "banking77": Data(folder="banking77", metric="accuracy", batch_size=16, steps=180, test_rows=1000),
    "e2e": Data(folder="e2e_nlg", metric="ROUGE-L", batch_size=4, steps=210, test_rows=160),
}


@dataclass(frozen=True)
class Arm:
    method: Mapping[str, object]
    num_thirds: int
    """The optimizer steps of the arm's own job, in thirds of `--steps`."""
    starts_tuned: bool = False
    is_mixed: bool = False
    """Whether half of the removed weights are whole layers."""

    @property
    def is_dense(self) -> bool:
        return self.method["name"] == "sft"


SFT = {"name": "sft"}
PRUNE = {"name": "prune"}
DEPTH = PRUNE | {"criterion": "depth"}
ATP = {"name": "atp", "search_fraction": 1.0, "search_loss": "all_tokens"}
JOINT = ATP | {"search": "joint"}
TAUGHT = {"teacher": {"source": "artifact:tune"}}
PLAIN = {"reconstruct": False}
CONTROL = PRUNE | PLAIN | {"criterion": "magnitude"}
"""Prunes without looking at any data. If the recovery made up for that, the task could not tell methods apart."""
ARMS = {
    "tune": Arm(SFT, 2),
    "tune-dense": Arm(SFT, 1, starts_tuned=True),
    "tune-control": Arm(CONTROL, 1, starts_tuned=True),
    "tune-prune": Arm(PRUNE, 1, starts_tuned=True),
    "tune-prune-taught": Arm(PRUNE | TAUGHT, 1, starts_tuned=True),
    "tune-depth": Arm(DEPTH, 1, starts_tuned=True),
    "tune-depth-taught": Arm(DEPTH | TAUGHT, 1, starts_tuned=True),
    "tune-mixed": Arm(PRUNE, 1, starts_tuned=True, is_mixed=True),
    "tune-mixed-taught": Arm(PRUNE | TAUGHT, 1, starts_tuned=True, is_mixed=True),
    "prune": Arm(PRUNE, 3),
    "prune-plain": Arm(PRUNE | PLAIN, 3),
    "atp-joint": Arm(JOINT, 3),
    "atp-joint-plain": Arm(JOINT | PLAIN, 3),
    "atp": Arm(ATP, 2),  # its search takes the last third
    "atp-reserved": Arm({"name": "atp"}, 2),  # searches on the completions of a tenth of the rows
    "depth": Arm(DEPTH, 3),
    "dense": Arm(SFT, 3),
    "tune-prune-only": Arm(PRUNE, 0, starts_tuned=True),
    "tune-depth-only": Arm(DEPTH, 0, starts_tuned=True),
}
COMPARISONS = (
    ("tune-prune-taught", "tune-prune"),
    ("tune-depth-taught", "tune-depth"),
    ("tune-mixed-taught", "tune-mixed"),
    ("tune-depth", "tune-prune"),
    ("tune-mixed", "tune-prune"),
    ("tune-depth-taught", "tune-prune-taught"),
    ("tune-mixed-taught", "tune-prune-taught"),
    ("prune", "tune-prune"),
    ("prune", "prune-plain"),
    ("atp-joint", "atp-joint-plain"),
    ("atp-joint-plain", "prune-plain"),
    ("atp-joint", "prune"),
    ("atp", "prune"),
    ("atp", "atp-reserved"),
)
"""The pairs of arms that differ in one decision."""


@dataclass(frozen=True)
class Settings:
    """What all arms of a table share."""

    model: str
    steps: int
    learning_rate: float
    rows_per_intent: int
    test_rows: int
    seed: int
    data: str = "banking77"
    dtype: str = "float32"


@dataclass(frozen=True)
class Measurement:
    arm: str
    remaining: float
    steps: int
    """All optimizer steps that led to the model, with those of an earlier tuning and of a search on frozen weights."""
    parameters: int
    """Those of a dense arm include its adapter, which is not merged."""
    validation: dict[str, float]
    """The validation accuracy by step of the arm's own job; empty for a pruned model, and on E2E."""
    scores: list[float]
    """From 0 to 1, for each test row."""
    losses: list[list[float]] = field(default_factory=list)
    """The summed loss and the supervised tokens of each test row; empty on BANKING77."""
    cpu_s: float = 0.0
    """Of the arm's own job and its scoring, since the last interruption."""

    @property
    def score(self) -> float:
        return fmean(self.scores)

    @property
    def loss(self) -> float:
        return sum(total for total, _ in self.losses) / sum(count for _, count in self.losses)


def read_shuffled(path: Path) -> list[dict[str, str]]:
    with path.open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file)) if path.suffix == ".csv" else [json.loads(line) for line in file]
    random.Random(0).shuffle(rows)
    return rows


def split_rows(data: Path, settings: Settings) -> dict[str, list[Row]]:
    if settings.data == "e2e":
        return _split_e2e(data, settings)
    return _split_banking77(data, settings)


def _split_banking77(data: Path, settings: Settings) -> dict[str, list[Row]]:
    """Draws the training and validation rows from `train.csv`, and the test rows from `test.csv`."""
    by_intent = defaultdict[str, list[Row]](list)
    for row in read_shuffled(data / "train.csv"):
        by_intent[row["category"]].append(row)

    splits = {"train": [], "validation": [], "test": read_shuffled(data / "test.csv")[: settings.test_rows]}
    for rows in by_intent.values():
        splits["validation"] += rows[:VALIDATION_ROWS_PER_INTENT]
        splits["train"] += rows[VALIDATION_ROWS_PER_INTENT:][: settings.rows_per_intent]
    return splits


def _split_e2e(data: Path, settings: Settings) -> dict[str, list[Row]]:
    """Draws one epoch of the arm `tune` from `dev.jsonl`. A test row is an `mr` of `test.jsonl` that no training row
    has, with all its references; the loss is that of the first."""
    num_training_rows = 2 * settings.steps // 3 * DATA["e2e"].batch_size
    training = read_shuffled(data / "dev.jsonl")[:num_training_rows]
    seen = {row["mr"] for row in training}

    references = defaultdict[str, list[str]](list)
    for row in read_shuffled(data / "test.jsonl"):
        if row["mr"] not in seen:
            references[row["mr"]].append(row["ref"])
    tested = random.Random(0).sample(sorted(references), min(settings.test_rows, len(references)))
    return {
        "train": [{"prompt": row["mr"] + "\n", "completion": row["ref"]} for row in training],
        "test": [{"prompt": mr + "\n", "completion": references[mr][0], "references": references[mr]} for mr in tested],
    }


def compute_rouge(completion: str, references: Sequence[str]) -> float:
    """The mean ROUGE-L over all references, which is less noisy than that against one."""
    examples = [Example(({"role": "assistant", "content": text},), where="reference") for text in references]
    return fmean(Rouge().score(example, completion)["rougeL"] for example in examples)


class Comparison:
    """Runs each arm once. Other settings or rows get another folder below `work`, so that no table mixes them."""

    def __init__(self, work: Path, settings: Settings, splits: Mapping[str, Sequence[Row]]):
        self._settings = settings
        self._splits = splits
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
        started = time.process_time()
        metrics = run_on_one_rank(job).metrics
        own_steps = int(metrics["train.steps"])
        search_steps = 0
        if job.method.prunes:
            search_steps = job.method.num_search_steps(own_steps) - job.method.count_joint_steps(own_steps)

        losses = []
        if self._settings.data == "e2e":
            scores = self._score_completions(job)
            losses = json.loads((run_folder(job) / "losses.json").read_text(encoding="utf-8"))["losses"]
        else:
            scores = self._score_decisions(job)

        events = read_events(run_folder(job) / "events.jsonl")
        measurement = Measurement(
            arm=arm,
            remaining=remaining,
            steps=earlier_steps + search_steps + own_steps,
            parameters=int(metrics["model.parameters"]),
            validation={str(event["step"]): event["eval.accuracy"] for event in events if "eval.accuracy" in event},
            scores=scores,
            losses=losses,
            cpu_s=time.process_time() - started,
        )
        write_json(path, asdict(measurement))
        print(f"{job.name}: score {measurement.score:.3f}, in {run_folder(job)}", file=sys.stderr, flush=True)
        return measurement

    def make_train_job(self, arm_name: str, remaining: float) -> TrainJob:
        arm = ARMS[arm_name]
        settings = self._settings
        name = arm_name if arm.is_dense else f"{arm_name}-{remaining:g}".replace(".", "-")
        source = "artifact:tune" if arm.starts_tuned else settings.model
        third = settings.steps // 3

        method = dict(arm.method)
        if not arm.is_dense:
            method["remaining"] = remaining
        if arm.is_mixed:
            num_layers = load_config(find_model(settings.model).folder).num_hidden_layers
            method["layers"] = math.ceil(num_layers * (1 + remaining) / 2)

        fields = self._make_shared_fields(name, source)
        fields |= self._make_e2e_fields() if settings.data == "e2e" else self._make_banking77_fields("validation")
        fields["method"] = method
        fields["adapter"] = {"name": "lora", "r": 16, "lora_alpha": 32}
        fields["train"] = {
            "max_steps": arm.num_thirds * third,
            "per_device_train_batch_size": DATA[settings.data].batch_size,
            "learning_rate": settings.learning_rate,
            "save_steps": 30,
            "seed": settings.seed,
        }
        if arm.is_dense:
            fields["output"] = {"artifact": name}
        job = TrainJob.model_validate(fields)

        if settings.data == "e2e":
            return job
        if not arm.is_dense:
            return job.changed({"data.eval": None, "evaluate.tasks": []})
        # The curve shows whether the dense model is fully tuned. It selects nothing: the result is the last step.
        return job.changed({"train.metric_for_best_model": "accuracy", "train.eval_steps": third // 2})

    def _score_completions(self, trained: TrainJob) -> list[float]:
        (path,) = run_folder(trained).glob("answers-*.jsonl")
        records = map(json.loads, path.read_text(encoding="utf-8").splitlines())
        completions = {record["prompt"].strip(): record["answer"] for record in records}
        return [compute_rouge(completions[row["prompt"].strip()], row["references"]) for row in self._splits["test"]]

    def _score_decisions(self, trained: TrainJob) -> list[float]:
        source = str(run_folder(trained) / "model") if trained.method.prunes else f"artifact:{trained.name}"
        fields = self._make_shared_fields(f"test-{trained.name}", source) | self._make_banking77_fields("test")
        job = EvaluateJob.model_validate(fields | {"targets": [{"label": "model"}]})
        run_on_one_rank(job)
        lines = (run_folder(job) / "answers-model.jsonl").read_text(encoding="utf-8").splitlines()
        return [json.loads(line)["scores"]["accuracy"] for line in lines]

    def _make_shared_fields(self, name: str, source: str) -> dict[str, object]:
        return {
            "name": name,
            "storage": str(self._folder / "store"),
            "model": {"source": source, "chat_template": "plain", "dtype": self._settings.dtype},
            "resources": {"cpus_per_worker": 1},
        }

    def _make_e2e_fields(self) -> dict[str, object]:
        """The test rows are the job's validation rows. They select nothing: the result is the last step."""
        training = {"source": str(self._folder / "train.jsonl")}
        scored = {"source": str(self._folder / "test.jsonl")}
        return {
            "data": {"train": [training], "eval": {"sources": [scored]}, "max_length": 256},
            "evaluate": {"tasks": ["rouge"], "base": False, "max_new_tokens": MAX_NEW_TOKENS, "batch_size": 80},
        }

    def _make_banking77_fields(self, scored_split: str) -> dict[str, object]:
        # Without a chat template and a list of the intents, a row has few tokens beside its text.
        mapping = {
            "name": "decision",
            "label": "category",
            "instructions": "Topic",
            "choices": sorted({row["category"] for row in self._splits["train"]}),
            "list_choices": False,
        }
        training = {"source": str(self._folder / "train.jsonl"), "mapping": mapping}
        scored = {"source": str(self._folder / f"{scored_split}.jsonl"), "mapping": mapping}
        return {
            "data": {"train": [training], "eval": {"sources": [scored]}, "max_length": 256},
            "evaluate": {"tasks": ["decision"], "base": False, "max_examples": len(self._splits[scored_split])},
        }


def list_runs(arms: Sequence[str], sizes: Sequence[float]) -> list[tuple[str, float]]:
    """The arm and the remaining fraction of each run. All arms of a size come before those of the next size."""
    runs = [(arm, 1.0 if ARMS[arm].is_dense else remaining) for remaining in sizes for arm in arms]
    return list(dict.fromkeys(runs))


def compute_margin(values: Sequence[float]) -> float:
    """Half the width of the 95 % interval of the mean."""
    return Z_95 * stdev(values) / len(values) ** 0.5


def format_difference(own: Measurement, other: Measurement) -> str:
    """The difference of the scores in points, with its interval, which is paired over the test rows."""
    if other is own:
        return ""
    gains = [100 * (one - another) for one, another in zip(own.scores, other.scores, strict=True)]
    return f"{fmean(gains):+.1f} ± {compute_margin(gains):.1f}"


def format_loss_difference(own: Measurement, other: Measurement) -> str:
    """The difference of the losses in nats per token, with its paired interval by the delta method."""
    if other is own:
        return ""
    difference = own.loss - other.loss
    pairs = zip(own.losses, other.losses, strict=True)
    residuals = [total - other_total - difference * count for (total, count), (other_total, _) in pairs]
    mean_count = fmean(count for _, count in own.losses)
    return f"{difference:+.3f} ± {compute_margin(residuals) / mean_count:.3f}"


def format_share(own: Measurement, dense: Measurement) -> str:
    """The ratio of the scores in percent, with its paired interval by the delta method."""
    if own is dense or not dense.score:
        return ""
    share = own.score / dense.score
    residuals = [one - share * another for one, another in zip(own.scores, dense.scores, strict=True)]
    return f"{100 * share:.1f} ± {100 * compute_margin(residuals) / dense.score:.1f}"


def format_lines(lines: Sequence[Mapping[str, str]]) -> Iterator[str]:
    """A Markdown table of `lines`, whose keys are the headings."""
    yield f"| {' | '.join(lines[0])} |"
    yield "|---" * len(lines[0]) + "|"
    for line in lines:
        yield f"| {' | '.join(line.values())} |"


def format_table(measurements: Sequence[Measurement], metric: str = "accuracy") -> Iterator[str]:
    dense = max((item for item in measurements if ARMS[item.arm].is_dense), key=lambda item: item.score)

    lines = []
    for item in sorted(measurements, key=lambda item: -item.remaining):
        line = {"remaining": f"{item.remaining:g}", "arm": f"`{item.arm}`", "steps": str(item.steps)}
        line["CPU s"] = f"{item.cpu_s:.0f}"
        line["parameters"] = f"{item.parameters / 1e6:.0f}M"
        line[f"{metric}, %"] = f"{100 * item.score:.1f}"
        line["% of dense"] = format_share(item, dense)
        line["points to dense"] = format_difference(item, dense)
        if item.losses:
            line["loss"] = f"{item.loss:.3f}"
            line["loss to dense"] = format_loss_difference(item, dense)
        else:
            curve = (f"{step}: {100 * accuracy:.1f}" for step, accuracy in item.validation.items())
            line["validation accuracy by step"] = ", ".join(curve)
        lines.append(line)
    yield from format_lines(lines)


def format_comparisons(measurements: Sequence[Measurement]) -> Iterator[str]:
    """A table of those COMPARISONS whose arms were both measured; nothing if there are none."""
    found = {(item.arm, item.remaining): item for item in measurements}

    lines = []
    for remaining in dict.fromkeys(item.remaining for item in measurements):
        for arm, other_arm in COMPARISONS:
            own = found.get((arm, remaining))
            other = found.get((other_arm, remaining))
            if own is None or other is None:
                continue
            line = {"remaining": f"{remaining:g}", "arm": f"`{arm}`", "minus": f"`{other_arm}`"}
            line["points"] = format_difference(own, other)
            if own.losses:
                line["loss"] = format_loss_difference(own, other)
            lines.append(line)
    if lines:
        yield from format_lines(lines)


def parse_arguments() -> argparse.Namespace:
    kind = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(prog="lmray bench prune-accuracy", description=__doc__, formatter_class=kind)
    parser.add_argument("--data", choices=list(DATA), default="banking77")
    parser.add_argument("--arms", nargs="+", choices=list(ARMS), default=list(ARMS))
    parser.add_argument("--remaining", nargs="+", type=float, default=[0.6], help="fractions of the prunable weights")
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--dtype", choices=["float32", "bfloat16"], default="float32")
    parser.add_argument("--steps", type=int, help="of an arm in all; a multiple of 6. Default: 180, and 210 on E2E")
    parser.add_argument("--learning-rate", type=float, default=1e-3)
    parser.add_argument("--rows-per-intent", type=int, default=8, help="of BANKING77 to train on")
    parser.add_argument("--test-rows", type=int, help="default: 1000, and 160 on E2E")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--work", type=Path, help="folder for the runs and their results; default: a temporary one")
    arguments = parser.parse_args()

    if arguments.steps is None:
        arguments.steps = DATA[arguments.data].steps
    if arguments.test_rows is None:
        arguments.test_rows = DATA[arguments.data].test_rows
    if arguments.steps < 6 or arguments.steps % 6:
        parser.error(f"--steps: {arguments.steps} is not a positive multiple of 6; hint: --steps 180")
    if not all(0 < remaining < 1 for remaining in arguments.remaining):
        parser.error(f"--remaining: {arguments.remaining} are not all between 0 and 1; hint: --remaining 0.6")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    data = DATA[arguments.data]
    folder = Path(os.environ.get("LMRAY_BENCH_DATA", ".")) / data.folder
    if not folder.is_dir():
        raise SystemExit(f"set LMRAY_BENCH_DATA to the folder that holds {data.folder}/")
    settings = Settings(
        model=arguments.model,
        steps=arguments.steps,
        learning_rate=arguments.learning_rate,
        rows_per_intent=arguments.rows_per_intent,
        test_rows=arguments.test_rows,
        seed=arguments.seed,
        data=arguments.data,
        dtype=arguments.dtype,
    )

    # Every table needs a dense model that has had all the steps.
    runs = list_runs(["tune", "tune-dense", *arguments.arms], arguments.remaining)
    with tempfile.TemporaryDirectory() as scratch:
        work = (arguments.work or Path(scratch)).resolve()
        comparison = Comparison(work, settings, split_rows(folder, settings))
        measurements = [comparison.measure(arm, remaining) for arm, remaining in runs]
    print(describe(1), settings, "", *format_table(measurements, data.metric), sep="\n")
    print("", *format_comparisons(measurements), sep="\n")


if __name__ == "__main__":
    main()
