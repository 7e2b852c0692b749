"""What a sweep saves: against a separate command per trial, and with ASHA against the full grid.

    lmray bench sweep [--trials 16] [--steps 10] [--parts warm,halving] [--out FILE]

SmolLM2-135M, one example per step, two workers of one core each; on E2E rows if `LMRAY_BENCH_DATA` names a folder with
them, else on the demo's data. `warm`: worker-seconds of one sweep without early stopping, against one `lmray run` per
trial, two at a time. `halving`: worker-seconds and best validation loss of a grid of ranks and learning rates, searched
in full and by ASHA.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import yaml

from lmray.config import dump
from lmray.job import load
from lmray.storage.files import write_atomic
from lmray.sweep.jobs import make_best_job
from lmray.sweep.record import read_trials

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))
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
    return tree | {"max_concurrent_trials": WORKERS} | more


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
        root, search = Path(folder), {"name": "random", "num_trials": trials}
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
    space, lines, found = {key: {"choice": values, "grid": True} for key, values in GRID.items()}, [], {}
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


def main() -> None:
    parser = argparse.ArgumentParser(prog="lmray bench sweep", description=__doc__)
    parser.add_argument("--trials", type=int, default=16)
    parser.add_argument("--steps", type=int, default=10, help="of a trial in `warm`; in `halving` five times as many")
    parser.add_argument("--parts", default="warm,halving")
    parser.add_argument("--out", type=Path, help="Markdown file to append the tables to")
    arguments = parser.parse_args()
    parts = arguments.parts.split(",")
    tables = [warm(arguments.trials, arguments.steps)] if "warm" in parts else []
    tables += [halving(5 * arguments.steps)] if "halving" in parts else []
    command = shlex.join(["lmray", "bench", "sweep", *sys.argv[1:]])
    text = f"\n## Sweeps, {time.strftime('%Y-%m-%d')}\n\n`{command}`\n\n{describe(1)}\n\n" + "\n".join(tables)
    print(text)
    if arguments.out:
        before = arguments.out.read_text(encoding="utf-8") if arguments.out.is_file() else "# Results\n"
        write_atomic(arguments.out, before + text)


if __name__ == "__main__":
    main()
