"""Federated learning on four heterogeneous sites: per-site planning against one plan for all, and other baselines.

    lmray bench federate [--split even|skewed] [--seeds 0] [--arms planned,uniform,...] [--folder FOLDER] [--out FILE]

SmolLM2-135M on E2E restaurant descriptions (`LMRAY_BENCH_DATA` names the folder that holds `e2e_nlg/`), partitioned by
meaning representation: evenly, or skewed by the restaurants' names (Dirichlet, 0.5). The sites have 1, 1/2, 1/4 and 1/4
of a core and of 8 GB, and 100 Mbit/s links. Virtual time is measured CPU seconds over that share, plus bytes over
bandwidth; a round takes as long as its slowest site. Each arm gets rounds for about the same time, and is a separate
run in FOLDER; the same command resumes.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shlex
import sys
import time
from pathlib import Path
from typing import Any

from lmray.config import Document, decode
from lmray.context import Result
from lmray.federate.record import RoundRecord, read_rounds
from lmray.job import EvaluateJob, FederateJob
from lmray.on_ray.cluster import connect_ray
from lmray.runner.run import run
from lmray.storage.files import write_atomic

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))
from machine import describe  # noqa: E402

SHARES = {"one": 1.0, "half": 0.5, "quarter": 0.25, "fourth": 0.25}
STEPS = 16
BATCH = 4
HELD_OUT = 48
OTHERS = 256
MEMORY_GB = 8
ROUNDS = {"planned": 15, "uniform": 4, "strong": 8, "factors": 15, "central": 16, "alone": 1}
"""Whose slowest site takes a little longer, four times as long, twice, a little longer and as long as the strongest."""
ARMS = {
    "planned": "per-site planning",
    "uniform": "one plan for all",
    "strong": "only the two fast sites",
    "factors": "per-site planning with `fedavg`",
    "central": "centralized at the fastest site",
    "alone": "each site alone (mean, best)",
}


def deal(folder: Path, split: str, seed: int) -> None:
    """Writes a file for each site, `all.jsonl`, and with other meanings `held-out.jsonl`, by which rounds are judged,
    and `others.jsonl`, by which results are."""
    source = Path(os.environ["LMRAY_BENCH_DATA"]) / "e2e_nlg"
    rng = random.Random(seed)
    rows = [json.loads(line) for line in (source / "dev.jsonl").read_text(encoding="utf-8").splitlines()]
    others = [json.loads(line) for line in (source / "test.jsonl").read_text(encoding="utf-8").splitlines()]
    groups = sorted({_group(row["mr"], split) for row in rows})
    rng.shuffle(groups)
    if split == "even":
        where = {group: [*SHARES][at % len(SHARES)] for at, group in enumerate(groups)}
    else:
        odds = {group: [rng.gammavariate(0.5, 1.0) for _ in SHARES] for group in groups}
        where = {group: rng.choices([*SHARES], weights=weights)[0] for group, weights in odds.items()}
    files: dict[str, list[dict[str, str]]] = {name: [] for name in (*SHARES, "all")}
    for row in rows:
        for name in (where[_group(row["mr"], split)], "all"):
            files[name].append({"prompt": row["mr"], "completion": row["ref"]})
    held = rng.sample(others, HELD_OUT)
    rest = rng.sample([row for row in others if row not in held], OTHERS)
    for name, own in (("held-out", held), ("others", rest)):
        files[name] = [{"prompt": row["mr"], "completion": row["ref"]} for row in own]
    for name, own in files.items():
        write_atomic(folder / f"{name}.jsonl", "".join(json.dumps(row) + "\n" for row in own))


def _group(mr: str, split: str) -> str:
    return mr if split == "even" else mr.partition("]")[0]


def federation(folder: Path, arm: str, seed: int) -> list[FederateJob]:
    """The jobs of an arm."""
    job = {
        "name": "job",
        "model": {"source": "smollm2-135m"},
        "data": {"eval": {"sources": [{"source": str(folder / "held-out.jsonl")}]}, "max_length": 256},
        "method": "sft",
        "adapter": {"name": "lora", "r": 8, "lora_alpha": 16},
        "sharding": "single",
        "train": {"per_device_train_batch_size": BATCH, "learning_rate": 5e-4, "seed": seed},
    }
    tree: dict[str, Any] = {
        "kind": "federate",
        "storage": str(folder),
        "job": job,
        "rounds": ROUNDS[arm],
        "local_steps": STEPS,
    }

    def site(name: str, data: str = "") -> dict[str, Any]:
        source = str(folder / f"{data or name}.jsonl")
        means = {"cpus": SHARES[name], "memory_gb": MEMORY_GB * SHARES[name], "bandwidth_mbps": 100}
        return {"name": name, **means, "data": [{"source": source}]}

    whole = {"sites": [site(name) for name in SHARES], "protect": {"patience": None}}
    trees = {
        "planned": [whole],
        "uniform": [whole | {"plan": None}],
        "strong": [whole | {"plan": None, "sites": [site(name) for name in [*SHARES][:2]]}],
        "factors": [whole | {"aggregator": "fedavg"}],
        "central": [whole | {"sites": [site("one", "all")]}],
        "alone": [
            whole | {"sites": [site(name)], "local_steps": int(ROUNDS["central"] * STEPS * share)}
            for name, share in SHARES.items()
        ],
    }
    return [
        decode(FederateJob, Document(arm, tree | {"name": f"{arm}-{at}"} | one)) for at, one in enumerate(trees[arm])
    ]


def measured(folder: Path, results: list[Result]) -> list[float]:
    """Loss of the adapters that `results` are, on rows by which nothing was chosen."""
    adapters = [str(one.details["adapter"]) for one in results]
    tree = {
        "kind": "evaluate",
        "name": Path(results[0].run).name + "-others",
        "storage": str(folder),
        "model": {"source": "smollm2-135m"},
        "data": {
            "train": [{"source": str(folder / "all.jsonl")}],
            "eval": {"sources": [{"source": str(folder / "others.jsonl")}]},
            "max_length": 256,
        },
        "targets": [{"label": f"site{at}", "adapter": path} for at, path in enumerate(adapters)],
        "evaluate": {"tasks": ["loss"]},
    }
    found = run(decode(EvaluateJob, Document("others", tree)))
    return [one["eval.loss"] for one in found.details["targets"].values()]


def reached(rounds: tuple[RoundRecord, ...], loss: float) -> tuple[float, float] | None:
    """Virtual seconds and bytes until what is kept was as good as `loss`."""
    seconds = sent = 0.0
    for one in rounds:
        seconds = seconds + one.virtual_seconds
        sent = sent + one.num_bytes
        if one.best_loss is not None and one.best_loss <= loss:
            return seconds, sent
    return None


def table(found: dict[str, list[tuple[RoundRecord, ...]]], others: dict[str, list[float]]) -> str:
    """One row per arm; the target loss is the final one of `uniform`. `others`: test losses of the results."""
    base = found.get("uniform") or next(iter(found.values()))
    goal = base[0][-1].best_loss or 0.0
    head = [f"loss on {OTHERS} rows", f"on the {HELD_OUT} of the rounds", "virtual time", f"to {goal:.3f}", "sent"]
    lines = [f"| | {' | '.join(head)} |", "|---" * (len(head) + 1) + "|"]
    for arm, runs in found.items():
        both = [others[arm], [rounds[-1].best_loss or 0.0 for rounds in runs]]
        words = " | ".join(f"{sum(one) / len(one):.3f}" + (f", {min(one):.3f}" if len(one) > 1 else "") for one in both)
        words += f" | {max(sum(one.virtual_seconds for one in rounds) for rounds in runs):.0f} s"
        first = reached(runs[0], goal) if len(runs) == 1 else None
        time_s, sent = (f"{first[0]:.0f} s", f"{first[1] / 1e6:.0f} MB") if first else ("-", "-")
        lines.append(f"| {ARMS[arm]} | {words} | {time_s} | {sent} |")
    return "\n".join(lines) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(prog="lmray bench federate", description=__doc__)
    parser.add_argument("--split", default="even", choices=("even", "skewed"))
    parser.add_argument("--seeds", default="0")
    parser.add_argument("--arms", default=",".join(ARMS))
    parser.add_argument(
        "--folder", type=Path, default=Path("federate-bench"), help="folder of the runs, which resume from it"
    )
    parser.add_argument("--out", type=Path, help="Markdown file to append the tables to")
    arguments = parser.parse_args()
    os.environ["HF_HUB_OFFLINE"] = "1"
    tables = []
    with connect_ray(num_cpus=2):
        for seed in map(int, arguments.seeds.split(",")):
            folder = arguments.folder.absolute() / f"{arguments.split}-{seed}"
            found = {}
            others = {}
            if not (folder / "others.jsonl").is_file():
                deal(folder, arguments.split, seed)
            for arm in arguments.arms.split(","):
                results = [run(job) for job in federation(folder, arm, seed)]
                if any(one.status == "stopped" for one in results):
                    sys.exit(130)
                found[arm] = [read_rounds(Path(one.run)) for one in results]
                others[arm] = measured(folder, results)
            tables.append(f"Split {arguments.split}, seed {seed}:\n\n{table(found, others)}")
    command = shlex.join(["lmray", "bench", "federate", *sys.argv[1:]])
    text = f"\n## Federated learning, {time.strftime('%Y-%m-%d')}\n\n`{command}`\n\n"
    text += f"{describe(1)}\n\n" + "\n".join(tables)
    print(text)
    if arguments.out:
        before = arguments.out.read_text(encoding="utf-8") if arguments.out.is_file() else "# Results\n"
        write_atomic(arguments.out, before + text)


if __name__ == "__main__":
    main()
