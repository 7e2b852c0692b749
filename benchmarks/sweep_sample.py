"""The part `sample` of `lmray bench sweep`: whether a rate that is searched on a sample beats the rule's rate.

    LMRAY_BENCH_DATA=FOLDER lmray bench sweep --parts sample [--rows 1600] [--fraction 0.1] [--store FOLDER]

The job is that of `lmray new train` for E2E, with one epoch and without a system prompt. Five rates each train a
complete schedule on `--fraction` of its rows. The best rate is carried over: it is multiplied by the rule's rate for
all rows, and divided by the rule's rate for the sample. All rows are then trained with the rule's rate, with the
carried rate, and with half and twice the carried rate, which stand for a full sweep. A second seed shows the noise.

With a few thousand rows, the rule gives the sample and the job the same rate, so that the best rate is only copied.
The default takes about half a CPU hour. With `--store`, the same command resumes.
"""

from __future__ import annotations

import json
import os
import random
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from defaults import Bench
from defaults_data import Row, Splits

import lmray
from lmray.job import TrainJob
from lmray.job.sweep import FRACTION_KEY
from lmray.new.command import DEFAULT_MODEL
from lmray.new.sweep import NUM_TRIALS, STEP_FRACTION
from lmray.store.run_folder import RunFolder
from lmray.sweep.staged import RATE
from lmray.sweep.uncertainty import compute_interval, resample_losses
from lmray.train.sweep_planning.space import find_usual_rate
from lmray.train.validation.example_values import read_example_values

FACTORS = (0.25, 0.5, 1, 2, 4)
"""The rates on the sample, as multiples of the rule's rate for the sample."""
NUM_EVAL = 200
NUM_REFERENCES = 2
"""The training rows of one meaning representation. With more rows, a sample would have fewer different inputs."""


@dataclass(frozen=True)
class Run:
    rate: float
    steps: int
    num_tokens: int
    losses_N2: np.ndarray
    """The summed loss and the number of tokens of each validation row."""

    @property
    def loss(self) -> float:
        return float(self.losses_N2[:, 0].sum() / self.losses_N2[:, 1].sum())


def split_rows(folder: Path, num_train: int, num_eval: int = NUM_EVAL) -> Splits:
    """Rows of E2E's development and test sets. No validation row has the input of a training row."""
    files = [folder / "e2e_nlg" / name for name in ("dev.jsonl", "test.jsonl")]
    rows = [json.loads(line) for path in files for line in path.read_bytes().splitlines()]
    random.Random(0).shuffle(rows)
    by_input = dict[str, list[Row]]()
    for row in rows:
        by_input.setdefault(row["mr"], []).append({"prompt": row["mr"], "completion": row["ref"]})

    groups = list(by_input.values())
    held_out = [group[0] for group in groups[:num_eval]]
    others = groups[num_eval:]
    if num_train > (num_available := sum(map(len, others))):
        raise SystemExit(f"--rows is {num_train}, but E2E has {num_available} rows beside the validation set")

    num_references = NUM_REFERENCES
    while sum(len(group[:num_references]) for group in others) < num_train:
        num_references += 1
    trained = [row for group in others for row in group[:num_references]]
    return Splits(trained[:num_train], held_out)


def make_job(bench: Bench, splits: Splits) -> TrainJob:
    """The generated job, which only measures its loss, and only at the end."""
    job = lmray.new_job(
        bench.write_rows("train", splits.train),
        eval=bench.write_rows("eval", splits.test),
        model=bench.model,
        name="generated",
        local=True,
        overrides=["model.chat_template=chatml", "train.num_train_epochs=1"],
    )
    job = job.changed({"train.eval_steps": None, "train.load_best_model_at_end": False})
    return job.changed({"evaluate.tasks": [], "evaluate.base": False})


def train(bench: Bench, job: TrainJob, rate: float) -> Run:
    name, steps = bench.train("sample", job.changed({RATE: rate}))
    folder = bench.work / "store" / "runs" / name
    plan = json.loads((folder / RunFolder.PLAN).read_bytes())
    losses_N2 = read_example_values(folder, "eval.loss")
    assert losses_N2 is not None
    return Run(rate, steps, plan["data"]["train_tokens"], losses_N2)


def carry_rate(trials: list[Run], sample_rate: float, full_rate: float) -> float:
    """The best rate of `trials`, scaled as the rule scales its own rate from the sample to all rows."""
    best = min(trials, key=lambda trial: trial.loss)
    return float(f"{best.rate * full_rate / sample_rate:.3g}")


def format_result(trials: list[Run], runs: Mapping[str, Run]) -> str:
    """The tables, in Markdown. `runs` are those on all rows, by their label; the first run has the rule's rate."""
    lines = [f"| rate on the sample, {trials[0].steps} steps | eval.loss |", "|---|---|"]
    lines += [f"| {trial.rate:g} | {trial.loss:.4f} |" for trial in trials]

    rule = next(iter(runs.values()))
    lines += ["", f"| all rows, {rule.steps} steps | rate | eval.loss | minus the rule's (95 % interval) |"]
    lines.append("|---|---|---|---|")
    for label, run in runs.items():
        difference = ""
        interval = compute_interval(resample_losses(run.losses_N2), resample_losses(rule.losses_N2), num_trials=1)
        if run is not rule and interval is not None:
            difference = f"{run.loss - rule.loss:+.4f} ({interval[0]:+.4f} to {interval[1]:+.4f})"
        lines.append(f"| {label} | {run.rate:g} | {run.loss:.4f} | {difference} |")

    num_tokens = sum(trial.num_tokens for trial in trials) + rule.num_tokens
    num_runs = num_tokens / rule.num_tokens
    budget = NUM_TRIALS * STEP_FRACTION
    cost = f"The trials and the winner train {num_tokens:,} tokens: {num_runs:.2f} runs"
    cost += f", or {num_runs / budget:.2f} of the {budget:g} runs that a default sweep is budgeted at."
    cost += f" With a baseline on all rows, they train {(num_runs + 1) / budget:.2f} of that."
    return "\n".join([*lines, "", cost, ""])


def compare_with_rule(bench: Bench, splits: Splits, fraction: float) -> str:
    job = make_job(bench, splits)
    sample = job.changed({FRACTION_KEY: fraction})
    rule_rate = find_usual_rate(job)
    sample_rate = find_usual_rate(sample)
    trials = [train(bench, sample, factor * sample_rate) for factor in FACTORS]
    carried_rate = carry_rate(trials, sample_rate, rule_rate)

    runs = {
        "the rule": train(bench, job, rule_rate),
        "carried from the sample": train(bench, job, carried_rate),
        "the rule, another seed": train(replace(bench, seed=bench.seed + 1), job, rule_rate),
        "twice the carried rate": train(bench, job, 2 * carried_rate),
        "half the carried rate": train(bench, job, carried_rate / 2),
    }
    return format_result(trials, runs)


def measure_sample(work: Path, num_rows: int, fraction: float) -> str:
    """Runs the part on one thread, and keeps its runs in the folder `work`."""
    data = Path(os.environ.get("LMRAY_BENCH_DATA", ""))
    if not (data / "e2e_nlg").is_dir():
        raise SystemExit("set LMRAY_BENCH_DATA to the folder that holds e2e_nlg/")

    bench = Bench(work.resolve(), DEFAULT_MODEL, threads=1, seed=0)
    os.environ["LMRAY_STORE"] = str(bench.work / "store")  # this also keeps the commands off a saved cluster
    os.environ["OMP_NUM_THREADS"] = "1"
    return compare_with_rule(bench, split_rows(data, num_rows), fraction)
