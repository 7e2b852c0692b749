"""What a sweep finds and saves: by searcher, against a command per trial, and with ASHA against the full grid.

    lmray bench sweep [--parts published,recorded,coverage,front,sample,warm,halving] [--trials 16] [--out FILE]

`published`, `recorded` and `concurrency` replay the searchers on grids, and `coverage` simulates the intervals;
see `sweep_replay`.
`front`: the hypervolume over loss and size by worker-seconds, of a joint sweep and of `prune_after_tuning`.
`sample`: a learning rate that is searched on a part of the rows, against the rule's rate; see `sweep_sample`.

The others, too, train SmolLM2-135M, one example per step, two workers of one core each; on E2E rows if
`LMRAY_BENCH_DATA` names a folder with them, else on the demo's data. `warm`: worker-seconds of one sweep without early
stopping, against one `lmray run` per trial, two at a time. `halving`: worker-seconds and best validation loss of a grid
of ranks and learning rates, searched in full and by ASHA.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import yaml

from lmray.config import dump
from lmray.job import load
from lmray.store.storage.files import write_atomic
from lmray.sweep.jobs import make_best_job
from lmray.sweep.record import Trial, read_trials
from lmray.train.sweep_planning.rule import NUM_DENSE_TRIALS, NUM_PRUNING_TRIALS

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))
import sweep_grids  # noqa: E402
import sweep_replay  # noqa: E402
import sweep_sample  # noqa: E402
from machine import describe  # noqa: E402

WORKERS = 2
GRID = {"adapter.r": [4, 8, 16, 32], "train.learning_rate": [2.0e-4, 6.0e-4, 2.0e-3, 6.0e-3]}


def sweep_of(steps: int, space: dict[str, Any], **more: Any) -> dict[str, Any]:
    """A sweep over the demo's job, as a tree."""
    job = load(HERE.parent / "configs" / "train" / "demo.yaml").changed(
        {
            **_data(),
            "model.source": "smollm2-135m",  # as in the other benchmarks
            "data.packing": False,
            "train.per_device_train_batch_size": 1,
            "train.max_steps": steps,
            "evaluate.tasks": [],
            "output": None,
            "resources.cpus_per_worker": 1,
        }
    )
    tree = {"kind": "sweep", "name": "bench", "job": dump(job), "space": space, "objectives": {"eval.loss": "min"}}
    return tree | {"max_concurrent_trials": WORKERS, "pick": "knee"} | more


def _data() -> dict[str, Any]:
    """What is learned, and about a dozen rows to measure on."""
    rows = Path(os.environ.get("LMRAY_BENCH_DATA", "/dev/null")) / "e2e_nlg" / "test.jsonl"
    if not rows.is_file():
        return {"data.eval": {"split": 0.03}}
    mapping = {"name": "columns", "prompt": "mr", "completion": "ref"}
    return {"data.train": [{"source": str(rows), "mapping": mapping}], "data.eval": {"split": 0.0026, "by": "mr"}}


def run(folder: Path, tree: dict[str, Any]) -> float:
    """Seconds of the command that runs the job `tree` with its store in `folder`."""
    path = folder / f"{tree['name']}.yaml"
    path.write_text(yaml.safe_dump(tree), encoding="utf-8")
    environment = os.environ | {"LMRAY_STORE": str(folder), "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    start = time.monotonic()
    command = [sys.executable, "-m", "lmray", "run", str(path)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"{tree['name']} failed:\n{done.stderr[-3000:]}")
    return time.monotonic() - start


def outcome(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "runs" / "bench" / "sweep.json").read_text(encoding="utf-8"))


def warm(trials: int, steps: int) -> str:
    """Trials in one sweep, and as commands of their own."""
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        search = {"name": "random", "num_trials": trials}
        space = {"adapter.r": {"choice": [4, 8, 16]}, "train.learning_rate": {"loguniform": [2e-4, 6e-3]}}
        tree = sweep_of(steps, space, search=search, scheduler={"name": "none"})
        whole = run(root, tree)
        together = outcome(root)["worker_seconds"]
        sweep = load(root / "bench.yaml")
        done = read_trials(root / "runs" / "bench")
        jobs = [dump(make_best_job(sweep, one)) | {"name": f"alone-{one.id}"} for one in done]
        start = time.monotonic()
        with ThreadPoolExecutor(WORKERS) as pool:
            apart = sum(pool.map(lambda job: run(root, job), jobs))
        commands = time.monotonic() - start
        same = sum(
            json.loads((root / "runs" / f"alone-{one.id}" / "result.json").read_text())["metrics"]["eval.loss"]
            == one.metrics["eval.loss"]
            for one in done
        )
    return (
        f"| {trials} trials of {steps} steps | worker-seconds | start to end |\n|---|---|---|\n"
        f"| one sweep | {together:.0f} | {whole:.0f} s |\n| `lmray run` for each | {apart:.0f} | {commands:.0f} s |\n\n"
        f"Ratio {together / apart:.2f}; {same} of {trials} validation losses are bitwise equal.\n"
    )


def halving(steps: int) -> str:
    """A grid, whole and by successive halving."""
    space = {key: {"choice": values, "grid": True} for key, values in GRID.items()}
    lines = []
    found = {}
    for name, scheduler in (
        ("full grid", {"name": "none"}),
        ("ASHA", {"name": "asha", "grace_steps": max(1, steps // 8), "reduction_factor": 4}),
    ):
        with tempfile.TemporaryDirectory() as folder:
            run(Path(folder), sweep_of(steps, space, scheduler=scheduler))
            found[name] = one = outcome(Path(folder))
        best = next(trial for trial in one["trials"] if trial["id"] == one["best"])
        values = ", ".join(f"{key}={value}" for key, value in best["values"].items())
        lines.append(f"| {name} | {one['worker_seconds']:.0f} | {best['objective']:.4f} | {values} |")
    ratio = found["ASHA"]["worker_seconds"] / found["full grid"]["worker_seconds"]
    head = (
        f"| {len(found['ASHA']['trials'])} trials of up to {steps} steps | worker-seconds | best eval.loss | values |\n"
    )
    return head + "|---|---|---|---|\n" + "\n".join(lines) + f"\n\nRatio {ratio:.2f}.\n"


def _list_pruned(trials: Sequence[Trial]) -> list[Trial]:
    return [trial for trial in trials if trial.state == "finished" and "method.remaining" in trial.values]


def measure_hypervolume(trials: Sequence[Trial], worst: tuple[float, float]) -> float:
    """The area that the pruned models of `trials` dominate, up to the parameters and the loss `worst`."""
    done = (trial.metrics for trial in _list_pruned(trials))
    area = 0.0
    ceiling = worst[1]
    for size, loss in sorted((metrics["model.parameters"], metrics["eval.loss"]) for metrics in done):
        area += (worst[0] - size) * max(0.0, ceiling - loss)
        ceiling = min(ceiling, loss)
    return area


def front(store: Path | None, steps: int = 24) -> str:
    """Rank, alpha, rate and four pruning ratios on E2E, with the trials and rungs that `lmray new sweep` writes."""
    job = sweep_grids.make_job("e2e") | {"method": {"name": "prune", "remaining": 0.8, "calibration_rows": 16}}
    job["train"] |= {"max_steps": steps, "eval_steps": None}
    space = {
        "train.learning_rate": {"loguniform": [1e-4, 4e-3]},
        "adapter.r": {"choice": [4, 16, 64]},
        "adapter.lora_alpha": {"choice": [16, 32, 64]},
        "method.remaining": {"choice": [0.6, 0.7, 0.8, 0.9]},
    }
    tree = {"job": job, "space": space, "objectives": {"eval.loss": "min", "model.parameters": "min"}}
    tree["scheduler"] = {"grace_steps": steps // 4}
    arms = {
        "joint": {"search": {"name": "staged", "num_trials": NUM_PRUNING_TRIALS}, "prune_after_tuning": False},
        "after-tuning": {"search": {"name": "staged", "num_trials": NUM_DENSE_TRIALS}, "prune_after_tuning": True},
    }
    with tempfile.TemporaryDirectory() as scratch:
        (root := store or Path(scratch)).mkdir(exist_ok=True)
        sweeps = {name: sweep_grids.run_sweep(root, tree | fields | {"name": name}) for name, fields in arms.items()}

    done = [trial.metrics for trials in sweeps.values() for trial in _list_pruned(trials)]
    size, loss = (1.05 * max(metrics[name] for metrics in done) for name in ("model.parameters", "eval.loss"))
    goal = measure_hypervolume(sweeps["joint"], (size, loss))
    lines = ["| sweep | trials | worker-seconds | hypervolume | last trial: remaining, steps, loss |", "|---" * 5 + "|"]
    for name, trials in sweeps.items():
        for count, last in enumerate(trials, 1):
            seconds = sum(trial.seconds for trial in trials[:count])
            area = measure_hypervolume(trials[:count], (size, loss))
            remaining = last.values.get("method.remaining", 1)
            facts = f"{remaining}, {last.step}, {last.metrics.get('eval.loss', math.nan):.3f}"
            lines.append(f"| {name} | {count} | {seconds:.0f} | {area / goal:.2f} | {facts} |")
    return "\n".join(lines) + "\n"


def sample(store: Path | None, num_rows: int, fraction: float) -> str:
    with tempfile.TemporaryDirectory() as scratch:
        return sweep_sample.measure_sample(store or Path(scratch), num_rows, fraction)


def main() -> None:
    parser = argparse.ArgumentParser(prog="lmray bench sweep", description=__doc__)
    parser.add_argument("--trials", type=int, default=16)
    parser.add_argument("--steps", type=int, default=10, help="of a trial in `warm`; in `halving` five times as many")
    parser.add_argument("--parts", default="published,recorded,coverage")
    parser.add_argument("--store", type=Path, help="of `front` and `sample`, which then resume")
    parser.add_argument("--rows", type=int, default=1600, help="training rows of `sample`")
    parser.add_argument("--fraction", type=float, default=0.1, help="of these rows, on which `sample` searches")
    parser.add_argument("--out", type=Path, help="Markdown file to append the tables to")
    arguments = parser.parse_args()
    if arguments.rows < 1:
        parser.error(f"--rows is {arguments.rows}; it must be at least 1")
    if not 0 < arguments.fraction < 1:
        parser.error(f"--fraction is {arguments.fraction:g}; it must lie between 0 and 1, such as 0.1")
    parts = arguments.parts.split(",")
    known = {
        "published": sweep_replay.compare_on_published,
        "recorded": sweep_replay.compare_on_recorded,
        "concurrency": sweep_replay.compare_concurrency,
        "coverage": sweep_replay.measure_coverage,
        "front": lambda: front(arguments.store),
        "sample": lambda: sample(arguments.store, arguments.rows, arguments.fraction),
        "warm": lambda: warm(arguments.trials, arguments.steps),
        "halving": lambda: halving(5 * arguments.steps),
    }
    if unknown := [part for part in parts if part not in known]:
        parser.error(f"unknown part {unknown[0]}; choose from {', '.join(known)}")
    tables = [known[part]() for part in parts]
    command = shlex.join(["lmray", "bench", "sweep", *sys.argv[1:]])
    text = f"\n## Sweeps, {time.strftime('%Y-%m-%d')}\n\n`{command}`\n\n{describe(1)}\n\n" + "\n".join(tables)
    print(text)
    if arguments.out:
        before = arguments.out.read_text(encoding="utf-8") if arguments.out.is_file() else "# Results\n"
        write_atomic(arguments.out, before + text)


if __name__ == "__main__":
    main()
