"""Records the validation losses of a grid of ranks and learning rates, which `lmray bench sweep` replays.

    LMRAY_BENCH_DATA=FOLDER lmray bench sweep-grids [--store FOLDER]

SmolLM2-135M on E2E and BANKING77: 20 trials each, and the best cell with two more seeds. Writes `sweep_grids.json`
beside this file. With `--store`, it resumes.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import yaml

from lmray.store.storage.files import write_atomic
from lmray.sweep.record import Trial, read_trials

RECORD = Path(__file__).with_suffix(".json")
RANK = "adapter.r"
RATE = "train.learning_rate"
GRID = {RANK: [1, 4, 16, 64], RATE: [2.5e-4, 5e-4, 1e-3, 2e-3, 4e-3]}
STEPS = 24
RUNG = 8
DATA = {
    "e2e": ("e2e_nlg/test.jsonl", {"prompt": "mr", "completion": "ref"}, {"split": 0.0034, "by": "mr"}),
    "banking77": ("banking77/test.csv", {"prompt": "text", "completion": "category"}, {"split": 0.0078}),
}


def make_job(task: str) -> dict[str, Any]:
    """A short job with the rank and alpha of the defaults, and a rate of 5e-4."""
    file, mapping, validation = DATA[task]
    source = {"source": str(Path(os.environ["LMRAY_BENCH_DATA"], file).resolve()), "mapping": mapping}
    return {
        "kind": "train",
        "name": task,
        "model": {"source": "HuggingFaceTB/SmolLM2-135M-Instruct", "chat_template": "chatml"},
        "data": {"train": [source], "eval": validation | {"by_content": False}, "max_length": 256},
        "method": "sft",
        "adapter": {"name": "lora", "r": 16, "lora_alpha": 32},
        "sharding": "single",
        "evaluate": {"tasks": []},
        "train": {"global_batch_size": 2, "learning_rate": 5e-4, "max_steps": STEPS, "eval_steps": RUNG},
        "resources": {"cpus_per_worker": 1},
    }


def run_sweep(store: Path, tree: dict[str, Any]) -> tuple[Trial, ...]:
    path = store / f"{tree['name']}.yaml"
    path.write_text(yaml.safe_dump({"kind": "sweep", "storage": str(store), **tree}, sort_keys=False), encoding="utf-8")
    subprocess.run([sys.executable, "-m", "lmray", "run", str(path)], check=True)
    return read_trials(store / "runs" / tree["name"])


def run_grid(store: Path, name: str, job: dict[str, Any], grid: dict[str, list[Any]]) -> tuple[Trial, ...]:
    space = {key: {"choice": values, "grid": True} for key, values in grid.items()}
    tree = {"name": name, "job": job, "space": space, "objectives": {"eval.loss": "min"}, "scheduler": "none"}
    return run_sweep(store, tree)


def record(store: Path, task: str) -> dict[str, Any]:
    trials = run_grid(store, task, make_job(task), GRID)
    best = min((trial for trial in trials if trial.state == "finished"), key=lambda trial: trial.metrics["eval.loss"])
    cell = {key: [value] for key, value in best.values.items()}
    seeds = run_grid(store, f"{task}-seeds", make_job(task), cell | {"train.seed": [1, 2]})
    cells = [
        [trial.values[RANK], trial.values[RATE], *(round(trial.losses[step], 5) for step in sorted(trial.losses))]
        for trial in trials
    ]
    return {"seeds": [round(trial.metrics["eval.loss"], 5) for trial in (best, *seeds)], "cells": sorted(cells)}


def main() -> None:
    parser = argparse.ArgumentParser(prog="lmray bench sweep-grids", description=__doc__)
    parser.add_argument("--store", type=Path)
    with tempfile.TemporaryDirectory() as scratch:
        store = parser.parse_args().store or Path(scratch)
        store.mkdir(parents=True, exist_ok=True)
        grids = {task: record(store.resolve(), task) for task in DATA}
    write_atomic(RECORD, json.dumps(grids).replace("], [", "],\n[") + "\n")


if __name__ == "__main__":
    main()
