"""The CPU time of a generated job on BANKING77, from the command to its report, and of evaluating 1,000 decisions.

    LMRAY_BENCH_DATA=FOLDER lmray bench job [--baseline CHECKOUT] [--rounds 3] [--threads 1]

The checkouts take turns with the same job file, which the baseline generates if there is one: an earlier release may
not know a later one's fields. Each evaluates the model that it has trained. All processes of a command count.
"""

from __future__ import annotations

import argparse
import compileall
import csv
import json
import os
import random
import resource
import statistics
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))
from machine import describe  # noqa: E402

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ROWS_PER_INTENT = 8
NUM_TEST_ROWS = 1000
Row = dict[str, str]


@dataclass(frozen=True)
class Measured:
    """One round of one checkout."""

    run_s: float
    evaluate_s: float
    steps: int
    accuracy: float


def read_shuffled(path: Path) -> list[Row]:
    with open(path, encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    random.Random(0).shuffle(rows)
    return rows


def write_rows(path: Path, rows: Sequence[Row]) -> None:
    with open(path, "w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)


def write_data(source: Path, work: Path) -> None:
    counts = Counter[str]()
    train = []
    for row in read_shuffled(source / "train.csv"):
        counts[row["category"]] += 1
        if counts[row["category"]] <= ROWS_PER_INTENT:
            train.append(row)
    write_rows(work / "bank.csv", train)
    write_rows(work / "test.csv", read_shuffled(source / "test.csv")[:NUM_TEST_ROWS])


def run_lmray(checkout: Path, arguments: Sequence[str], work: Path, store: str, threads: int) -> tuple[str, float]:
    """The output of a command of `checkout`, and its CPU seconds."""
    environment = {**os.environ, "PYTHONPATH": str(checkout), "OMP_NUM_THREADS": str(threads)}
    environment["LMRAY_STORE"] = str(work / store)
    environment["LMRAY_CACHE"] = str(work / store / "cache")  # so that no round finds another's tokenized rows

    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    command = [sys.executable, "-m", "lmray", *arguments]
    done = subprocess.run(command, cwd=work, env=environment, capture_output=True, text=True, check=False)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode:
        raise SystemExit(f"`lmray {' '.join(arguments)}` of {checkout} failed:\n{done.stderr[-3000:]}")
    return done.stdout, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def measure(checkout: Path, work: Path, store: str, threads: int) -> Measured:
    arguments = ["run", "job.yaml", f"resources.cpus_per_worker={threads}", "--json"]
    trained, run_s = run_lmray(checkout, arguments, work, store, threads)
    arguments = ["evaluate", "bank", "--data", "test.csv", "--tasks", "loss,decision", "--json"]
    evaluated, evaluate_s = run_lmray(checkout, arguments, work, store, threads)

    steps = json.loads(trained)["metrics"]["train.steps"]
    return Measured(run_s, evaluate_s, steps, json.loads(evaluated)["metrics"]["eval.accuracy"])


def format_seconds(seconds: Sequence[float]) -> str:
    return f"{statistics.median(seconds):.1f} ({min(seconds):.1f}-{max(seconds):.1f})"


def main() -> None:
    parser = argparse.ArgumentParser(prog="lmray bench job", description=__doc__)
    parser.add_argument("--baseline", type=Path, help="another checkout, which takes turns with this one")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--threads", type=int, default=1)
    args = parser.parse_args()
    source = Path(os.environ.get("LMRAY_BENCH_DATA", "")) / "banking77"
    if not source.is_dir():
        raise SystemExit("set LMRAY_BENCH_DATA to the folder that holds banking77/")
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")
    if args.baseline and not (args.baseline / "lmray").is_dir():
        parser.error(f"--baseline: {args.baseline} has no folder lmray/")

    checkouts = {"baseline": args.baseline.resolve()} if args.baseline else {}
    checkouts["lmray"] = HERE.parent
    for checkout in checkouts.values():
        compileall.compile_dir(checkout / "lmray", quiet=1)

    results: dict[str, list[Measured]] = {name: [] for name in checkouts}
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        write_data(source, work)
        generator = checkouts.get("baseline", HERE.parent)
        job, _ = run_lmray(generator, ["new", "train", "bank.csv", "--model", MODEL], work, "new", args.threads)
        (work / "job.yaml").write_text(job, encoding="utf-8")
        for number in range(1, args.rounds + 1):
            for name, checkout in checkouts.items():
                results[name].append(measure(checkout, work, f"{name}-{number}", args.threads))
                print(f"round {number}  {name}: {results[name][-1]}", file=sys.stderr, flush=True)

    print(f"CPU seconds as the median (range) of {args.rounds} round(s); {describe(args.threads)}\n")
    print("| | `lmray run` | steps | `lmray evaluate` | test accuracy, % |\n|---|---|--:|---|--:|")
    for name, rounds in results.items():
        run = format_seconds([one.run_s for one in rounds])
        evaluate = format_seconds([one.evaluate_s for one in rounds])
        print(f"| {name} | {run} | {rounds[0].steps} | {evaluate} | {100 * rounds[0].accuracy:.1f} |")


if __name__ == "__main__":
    main()
