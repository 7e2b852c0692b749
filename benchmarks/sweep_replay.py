"""Replays searchers on recorded losses, through the interfaces of Ray Tune's Searcher and TrialScheduler.

No model is trained and no cluster started: the running trials take turns, one rung each, as Tune would run them.
"""

from __future__ import annotations

import csv
import json
import math
import os
from collections import defaultdict, deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import fmean, median, stdev

import numpy as np
from ray import tune
from sweep_grids import RANK, RATE, RECORD, RUNG, STEPS
from sweep_picks import simulate_picks

import lmray
from lmray.sweep.uncertainty import compute_interval, resample_losses

SEARCHERS = ("staged", "optuna", "random")
NUM_SEEDS = 20
WORKERS = 2
CONCURRENCIES = (2, 3, 4, 6, 8)
TOLERANCE = 0.005
Curves = dict[tuple[int, float], dict[int, float]]
"""The validation loss by step, for each rank and rate. A cell that is missing has diverged."""
JOB = lmray.load(Path(__file__).parents[1] / "configs/train/demo.yaml", f"{RANK}=16", f"{RATE}=5e-4")


@dataclass(eq=False)
class Running:
    trial_id: str
    config: dict
    step: int = 0


def replay(
    curves: Curves, name: str, *, seed: int, num_trials: int, workers: int = WORKERS
) -> Iterator[tuple[int, float]]:
    """The steps spent so far and the final loss, whenever a trial finishes. The first trial is never stopped."""
    searcher = lmray.StagedSearcher(JOB, name=name, seed=seed, num_trials=num_trials, max_concurrent_trials=workers)
    space = {key: tune.choice(sorted({cell[index] for cell in curves})) for index, key in enumerate((RANK, RATE))}
    searcher.set_search_properties("eval.loss", "min", space)
    scheduler = lmray.SizeScheduler(JOB, sizes=(), grace_steps=RUNG)
    running = deque[Running]()
    started = spent = 0
    while True:
        config = searcher.suggest(str(started)) if started < num_trials and len(running) < workers else None
        if isinstance(config, dict):
            running.append(Running(str(started), config))
            scheduler.on_trial_add(None, running[-1])
            started += 1
            continue
        if not running:
            return
        trial = running.popleft()
        losses = curves.get((trial.config[RANK], trial.config[RATE]), {})
        step = min((step for step in losses if step > trial.step), default=None)
        if step is None:
            searcher.on_trial_complete(trial.trial_id, error=True)
            continue
        spent = spent + step - trial.step
        trial.step = step
        result = {"step": step, "eval.loss": losses[step]}
        searcher.on_trial_result(trial.trial_id, result)
        if step == STEPS:
            searcher.on_trial_complete(trial.trial_id, result | {"model.parameters": 0})
            yield spent, losses[step]
        elif scheduler.on_trial_result(None, trial, result) == scheduler.STOP and trial.trial_id != "0":
            searcher.on_trial_complete(trial.trial_id, result)
        else:
            running.append(trial)


def read_published() -> list[Curves]:
    runs = defaultdict(lambda: defaultdict(list))
    with Path(os.environ["LMRAY_BENCH_DATA"], "lora_grids", "tulu3.csv").open(encoding="utf-8") as file:
        for row in csv.DictReader(file):
            runs[row["model"]][int(row["rank"]), float(row["learning_rate"])].append(float(row["test_nll"]))
    return [{cell: {STEPS: fmean(losses)} for cell, losses in cells.items()} for cells in runs.values()]


def to_curves(cells: list[list]) -> Curves:
    rungs = range(RUNG, STEPS + 1, RUNG)
    return {(rank, rate): dict(zip(rungs, losses, strict=False)) for rank, rate, *losses in cells}


def compare_concurrency() -> str:
    """What it costs to run more trials at once: the winner's mean loss above the best cell's, and the steps spent."""
    recorded = [to_curves(grid["cells"]) for grid in json.loads(RECORD.read_bytes()).values()]
    cases = (("published", read_published()), ("recorded", recorded))
    lines = [f"| trials at once | {' | '.join(map(str, CONCURRENCIES))} |", "|---" * (len(CONCURRENCIES) + 1) + "|"]
    for (label, grids), name in product(cases, ("staged", "optuna")):  # `random` learns nothing from earlier trials
        cells = [describe_replays(grids, name, workers) for workers in CONCURRENCIES]
        lines.append(f"| {label}, `{name}` | {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def describe_replays(grids: list[Curves], name: str, workers: int, *, num_seeds: int = 4, num_trials: int = 8) -> str:
    excess = []
    steps = []
    for curves, seed in product(grids, range(num_seeds)):
        run = list(replay(curves, name, seed=seed, num_trials=num_trials, workers=workers))
        best = min(losses.get(STEPS, math.inf) for losses in curves.values())
        excess.append(min(loss for _, loss in run) / best - 1)
        steps.append(run[-1][0])
    return f"{fmean(excess):.2%} ± {stdev(excess) / math.sqrt(len(excess)):.2%}, {fmean(steps):.0f} steps"


def compare_on_published(num_trials: int = 8) -> str:
    grids = read_published()
    lines = [
        f"| {len(grids)} models, {num_trials} trials | within {TOLERANCE:.1%} | mean excess loss |",
        "|---|---|---|",
    ]
    for name in SEARCHERS:
        excess = [
            min(loss for _, loss in replay(curves, name, seed=seed, num_trials=num_trials))
            / min(losses[STEPS] for losses in curves.values())
            - 1
            for curves in grids
            for seed in range(NUM_SEEDS)
        ]
        lines.append(f"| `{name}` | {fmean(value <= TOLERANCE for value in excess):.1%} | {fmean(excess):.3%} |")
    return "\n".join(lines) + "\n"


def compare_on_recorded() -> str:
    """Steps until a trial finishes near the best cell: within the range of that cell's three seeds, or within 1 %."""
    lines = [f"| median steps | within | {' | '.join(f'`{name}`' for name in SEARCHERS)} |", "|---" * 5 + "|"]
    for task, grid in json.loads(RECORD.read_bytes()).items():
        seeds = grid["seeds"]
        curves = to_curves(grid["cells"])
        runs = [
            [list(replay(curves, name, seed=seed, num_trials=len(curves))) for seed in range(NUM_SEEDS)]
            for name in SEARCHERS
        ]
        for label, margin in (("noise", max(seeds) - min(seeds)), ("1 %", 0.01 * seeds[0])):
            steps = (median(count_steps(run, seeds[0] + margin) for run in searcher) for searcher in runs)
            lines.append(f"| {task} | {label}, {margin:.3f} | {' | '.join(f'{count:.0f}' for count in steps)} |")
    return "\n".join(lines) + "\n"


def count_steps(run: list[tuple[int, float]], target: float) -> float:
    return next((spent for spent, loss in run if loss <= target), math.inf)


def measure_coverage() -> str:
    return f"{simulate_equal_trials()}\n{simulate_picks()}"


def simulate_equal_trials(num_sweeps: int = 400, num_trials: int = 12, num_examples: int = 50) -> str:
    """How often the best of equal trials is called significantly better than the first."""
    generator = np.random.default_rng(0)
    wins = np.zeros(2)
    for _ in range(num_sweeps):
        tokens = generator.integers(5, 60, num_examples)
        difficulty = generator.lognormal(0, 0.5, num_examples)
        losses = tokens * difficulty * generator.lognormal(0, 0.1, (num_trials, num_examples))
        best, first = (resample_losses(np.stack([row, tokens], 1)) for row in (min(losses, key=sum), losses[0]))
        wins += [(compute_interval(best, first, num_trials=count) or (0, 0))[1] < 0 for count in (num_trials, 2)]
    rates = f"{wins[0] / num_sweeps:.1%}; by a plain 95 % interval, {wins[1] / num_sweeps:.1%}"
    sweeps = f"{num_sweeps} sweeps of {num_trials} equal trials on {num_examples} rows"
    return f"Of {sweeps}, the winner is called better in {rates}.\n"
