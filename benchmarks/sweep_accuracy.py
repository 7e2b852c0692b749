"""A sweep on accuracy with and without early stopping, on ten intents of BANKING77 as decisions.

    LMRAY_BENCH_DATA=FOLDER lmray bench sweep-accuracy [--trials 8] [--steps 40] [--work FOLDER]

Both arms try the same random points of the space that `lmray new sweep` writes, one at a time on one core. The arm
without early stopping scores a trial only at its end. Both winners then decide on the intents' test rows, which had no
part in the choice. Steps, scored rows and CPU seconds hardly depend on the machine's load, as worker-seconds do.
With `--work`, the same command resumes, and one with another scheduler reuses the arm without early stopping.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import psutil
import yaml
from decide import read_shuffled
from machine import describe

from lmray.cli.new import DEFAULT_MODEL
from lmray.cli.output import format_table
from lmray.config import dump
from lmray.evaluate.metric_table import comparison_rows
from lmray.job import EvaluateJob, SweepJob
from lmray.programs import run_on_one_rank
from lmray.result_details import EvaluationDetails
from lmray.store.metrics.events import read_events
from lmray.store.run_folder import RunFolder
from lmray.store.storage.files import write_json
from lmray.store.storage.store import run_folder
from lmray.sweep.formatting import format_value
from lmray.sweep.record import read_trials
from lmray.testing.jobs import write_jsonl
from lmray.train.sweep_planning.space import LORA_RATES, RANKS

METRIC = "eval.accuracy"
NUM_INTENTS = 10
BATCH_SIZE = 4
TRAIN_ROWS_PER_INTENT = 30
POLL_S = 0.5


def write_samples(data: Path, work: Path, validation_rows_per_intent: int) -> list[str]:
    """Returns the intents, which are drawn at random."""
    rows = read_shuffled(data / "train.csv")
    intents = sorted(random.Random(0).sample(sorted({row["category"] for row in rows}), NUM_INTENTS))
    validation = []
    train = []
    for intent in intents:
        own = [row for row in rows if row["category"] == intent]
        validation += own[:validation_rows_per_intent]
        train += own[validation_rows_per_intent:][:TRAIN_ROWS_PER_INTENT]

    write_jsonl(work / "train.jsonl", train)
    write_jsonl(work / "validation.jsonl", validation)
    write_jsonl(work / "test.jsonl", [row for row in read_shuffled(data / "test.csv") if row["category"] in intents])
    return intents


def make_arms(arguments: argparse.Namespace, work: Path, intents: list[str]) -> tuple[SweepJob, SweepJob]:
    """The sweep without early stopping, and the one with it. Prompts have no system message and no list of choices."""
    mapping = {"name": "decision", "input": "text", "label": "category", "instructions": "Intent?"}
    mapping |= {"choices": intents, "list_choices": False}
    job = {
        "name": "intents",
        "model": {"source": arguments.model, "dtype": "float32", "chat_template": "chatml"},
        "data": {
            "train": [{"source": str(work / "train.jsonl"), "mapping": mapping}],
            "eval": {"sources": [{"source": str(work / "validation.jsonl"), "mapping": mapping}]},
            "packing": False,
        },
        "adapter": {"name": "lora", "r": 16, "lora_alpha": 32},
        "train": {"learning_rate": 5e-4, "per_device_train_batch_size": BATCH_SIZE, "max_steps": arguments.steps},
        "evaluate": {"tasks": ["decision"], "base": False},
        "resources": {"cpus_per_worker": 1},
        "output": {"artifact": "full"},
    }
    space = {
        "train.learning_rate": {"loguniform": LORA_RATES},
        "adapter.r": {"choice": RANKS},
        "adapter.lora_alpha": {"choice": [16, 32, 64]},
    }
    full = SweepJob.model_validate(
        {
            "name": "full",
            "storage": str(work / "store"),
            "job": job,
            "space": space,
            "objectives": {METRIC: "max"},
            "search": {"name": "random", "num_trials": arguments.trials},
            "pick": "knee",
            "scheduler": "none",
            "max_concurrent_trials": 1,
        }
    )

    grace_steps = arguments.grace_steps or max(2, arguments.steps // 4)
    name = f"asha-{grace_steps}x{arguments.reduction_factor}"
    changes = {
        "name": name,
        "scheduler": {"name": "asha", "grace_steps": grace_steps, "reduction_factor": arguments.reduction_factor},
        "job.train.metric_for_best_model": METRIC,
        "job.output.artifact": name,
    }
    return full, full.changed(changes)


def run_arm(sweep: SweepJob, work: Path) -> float:
    """Runs or resumes `sweep`. Returns the CPU seconds of its workers in all attempts, their imports included."""
    path = work / f"{sweep.name}.yaml"
    path.write_text(yaml.safe_dump(dump(sweep), sort_keys=False), encoding="utf-8")
    record = work / f"{sweep.name}-cpu.json"
    by_worker = json.loads(record.read_bytes()) if record.is_file() else {}

    # Ray kills its workers without waiting for them, so their times are read while they live.
    with subprocess.Popen([sys.executable, "-m", "lmray", "run", str(path)]) as process:
        while process.poll() is None:
            by_worker |= read_cpu_seconds(process.pid)
            write_json(record, by_worker)
            with suppress(subprocess.TimeoutExpired):
                process.wait(POLL_S)
    if process.returncode:
        raise SystemExit(f"the sweep `{sweep.name}` did not finish")
    return sum(by_worker.values())


def read_cpu_seconds(pid: int) -> dict[str, float]:
    """Those of each trial worker below the process `pid`."""
    by_worker = {}
    for child in psutil.Process(pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if "".join(child.cmdline()).startswith("ray::SweepTrial"):
                times = child.cpu_times()
                by_worker[f"{child.pid} at {child.create_time():.0f}"] = times.user + times.system
    return by_worker


def count_costs(sweep: SweepJob, cpu_s: float, num_validation_rows: int) -> dict[str, float]:
    folder = run_folder(sweep)
    trials = read_trials(folder)
    num_finished = sum(trial.state == "finished" for trial in trials)
    events = [event for trial in trials for event in read_events(folder / "trials" / trial.id / "events.jsonl")]
    validations = [event for event in events if "eval.seconds" in event]
    num_scorings = num_finished + sum(METRIC in event for event in validations)
    return {
        "worker-seconds": sum(trial.seconds for trial in trials),
        "CPU seconds of the workers": cpu_s,
        "finished trials": num_finished,
        "steps": sum(trial.step for trial in trials),
        "rows scored by the task": num_scorings * num_validation_rows,
        # A validation's loss and task share one pass, and the final evaluation has its own.
        "validation rows in forward passes": (len(validations) + num_finished) * num_validation_rows,
    }


def compare_winners(full: SweepJob, early: SweepJob, work: Path) -> None:
    """Prints both winners' scores on the test rows, with the paired interval of their difference."""
    results = [json.loads((run_folder(sweep) / RunFolder.RESULT).read_bytes()) for sweep in (full, early)]
    for sweep, result in zip((full, early), results, strict=True):
        values = ", ".join(f"{key}={format_value(value)}" for key, value in result["details"]["values"].items())
        accuracy = result["metrics"][METRIC]
        print(f"{sweep.name}: trial {result['details']['best']} wins, {values}; validation accuracy {accuracy:.3f}")

    data = dump(full.job.data)
    data["eval"]["sources"][0]["source"] = str(work / "test.jsonl")
    targets = [
        {"label": full.name, "adapter": results[0]["artifact"]},
        {"label": early.name, "adapter": results[1]["artifact"]},
    ]
    job = EvaluateJob.model_validate(
        {
            "name": f"test-{early.name}-{early.num_trials}",
            "storage": full.storage,
            "model": full.job.model,
            "data": data,
            "targets": targets,
            "evaluate": full.job.evaluate,
            "resources": full.job.resources,
        }
    )
    details = run_on_one_rank(job).details
    print(f"\nOn {len((work / 'test.jsonl').read_bytes().splitlines())} test rows:")
    print(format_table(*comparison_rows(EvaluationDetails.from_json(details))))


def parse_arguments() -> argparse.Namespace:
    kind = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(prog="lmray bench sweep-accuracy", description=__doc__, formatter_class=kind)
    parser.add_argument("--model", default=DEFAULT_MODEL)
    parser.add_argument("--trials", type=int, default=8)
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--grace-steps", type=int, help="default: a quarter of the steps, as `lmray new sweep` writes")
    parser.add_argument("--reduction-factor", type=int, default=2)
    parser.add_argument("--validation-rows-per-intent", type=int, default=3)
    parser.add_argument("--work", type=Path)
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    data = Path(os.environ.get("LMRAY_BENCH_DATA", ".")).resolve() / "banking77"
    if not data.is_dir():
        raise SystemExit("set LMRAY_BENCH_DATA to the folder that holds banking77/")

    with tempfile.TemporaryDirectory() as scratch:
        work = (arguments.work or Path(scratch)).resolve()
        work.mkdir(parents=True, exist_ok=True)
        intents = write_samples(data, work, arguments.validation_rows_per_intent)
        full, early = make_arms(arguments, work, intents)
        num_rows = NUM_INTENTS * arguments.validation_rows_per_intent
        early_costs = count_costs(early, run_arm(early, work), num_rows)
        full_costs = count_costs(full, run_arm(full, work), num_rows)

        points = [[trial.values for trial in read_trials(run_folder(sweep))] for sweep in (full, early)]
        if points[0] != points[1]:
            raise SystemExit("the arms have tried different points; use an empty folder for `--work`")

        print(f"\n{describe(1)}\n")
        print(f"| {len(points[0])} trials of {arguments.steps} steps | {full.name} | {early.name} | ratio |")
        print("|---|---|---|---|")
        for name, cost in full_costs.items():
            ratio = f"{early_costs[name] / cost:.2f}" if cost else "-"
            print(f"| {name} | {cost:.0f} | {early_costs[name]:.0f} | {ratio} |", flush=True)
        compare_winners(full, early, work)


if __name__ == "__main__":
    main()
