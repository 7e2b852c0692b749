"""Federated learning on four unequal sites: per-site planning against one plan for all, and other baselines.

    LMRAY_BENCH_DATA=FOLDER lmray bench federate [--seeds 0,1] [--arms planned,uniform,...] [--split skewed|even]
                                                 [--learning-rate 3e-3] [--pilot] [--folder FOLDER] [--out FILE]

SmolLM2-135M learns one-word labels for twelve intents of BANKING77. The sites have speeds 1, 1/2, 1/4 and 1/4, equally
many rows, and three intents each, or with `--split even` a share of all. They take turns in this process
(`federate_sites.py`). Time is counted, not measured: a step takes 1 over the site's speed, transfers and set-up take
none, and every arm gets the time of 64 steps at the fastest site.

Every arm scales the learning rate by the square root of all sites' examples over the fastest site's, and accepts rounds
by the default rule, on validation rows. `--pilot` scores only those, to choose settings without the test rows. The same
command skips the federations that have finished.
"""

from __future__ import annotations

import argparse
import csv
import json
import math
import os
import random
import shlex
import shutil
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import mean
from typing import Any

from lmray.config import Document, decode
from lmray.federate.outcome import make_eval_request
from lmray.federate.plan import SiteCapacity
from lmray.federate.prepare import make_adapter_config, read_adapted_shapes
from lmray.federate.program import read_finished_result, run_federation
from lmray.federate.record import ADAPTER_FOLDER, read_rounds
from lmray.federate.setup import FederationSetup
from lmray.federate.site_worker import load_plain_tokenizer
from lmray.job import FederateJob
from lmray.models.loading.source import find_job_model
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.files import write_atomic, write_json

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))
from federate_sites import ADAPTED_LAYERS, BASE_DIGEST, Classifier, CountedSites, Row  # noqa: E402
from machine import describe  # noqa: E402

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SPEEDS = {"one": 1.0, "half": 0.5, "quarter": 0.25, "fourth": 0.25}
LABELS = {
    "activate_my_card": "activate",
    "age_limit": "age",
    "cancel_transfer": "cancel",
    "card_about_to_expire": "expire",
    "card_arrival": "delivery",
    "change_pin": "pin",
    "country_support": "country",
    "exchange_rate": "exchange",
    "lost_or_stolen_phone": "phone",
    "request_refund": "refund",
    "terminate_account": "close",
    "verify_my_identity": "identity",
}
"""Each is one token, so that one forward pass scores a row."""
TRAIN_ROWS = 60
VALIDATION_ROWS = 4
TEST_ROWS = 20
"""These three are per intent."""
OWN_SHARES = {"skewed": 1.0, "even": 1 / len(SPEEDS)}
"""By split, the fraction of an intent's training rows at the site that owns it."""
ROUNDS = 8
TOTAL_STEPS = 64
BATCH_SIZE = 4
RANK = 8
ARMS = {
    "planned": "planned",
    "ranks": "planned, `ranks: auto`",
    "uniform": "one plan for all",
    "fast": "the two fast sites, planned",
    "alone": "each site alone",
    "central": "centralized at the fastest site",
}


def read_intents(path: Path) -> dict[str, list[str]]:
    """The shuffled texts of each label, the same for all seeds."""
    texts: dict[str, list[str]] = {label: [] for label in LABELS.values()}
    with path.open(encoding="utf-8", newline="") as file:
        for row in csv.DictReader(file):
            if row["category"] in LABELS:
                texts[LABELS[row["category"]]].append(row["text"].strip())
    return {label: random.Random(0).sample(found, len(found)) for label, found in texts.items()}


def write_data(folder: Path, seed: int, own_share: float) -> dict[str, list[Row]]:
    """Writes a file for each site, `all`, `validation` and `test`, and returns their rows. An intent's owner holds
    `own_share` of its training rows, and the other sites the rest."""
    source = Path(os.environ["LMRAY_BENCH_DATA"]) / "banking77"
    train = read_intents(source / "train.csv")
    test = read_intents(source / "test.csv")

    files: dict[str, list[Row]] = {name: [] for name in (*SPEEDS, "all", "validation", "test")}
    for index, label in enumerate(random.Random(seed).sample(list(train), len(train))):
        owner = list(SPEEDS)[index % len(SPEEDS)]
        others = [name for name in SPEEDS if name != owner]
        rows = [{"prompt": text, "completion": label} for text in train[label]]
        for position, row in enumerate(rows[:TRAIN_ROWS]):
            holder = owner if position < own_share * TRAIN_ROWS else others[position % len(others)]
            files[holder].append(row)
            files["all"].append(row)
        files["validation"] += [row | {"owner": owner} for row in rows[TRAIN_ROWS:][:VALIDATION_ROWS]]
        files["test"] += [{"prompt": text, "completion": label, "owner": owner} for text in test[label][:TEST_ROWS]]

    for name, rows in files.items():
        lines = [json.dumps({"prompt": row["prompt"], "completion": row["completion"]}) + "\n" for row in rows]
        write_atomic(folder / f"{name}.jsonl", "".join(lines))
    return files


def make_jobs(folder: Path, arm: str, seed: int, learning_rate: float) -> list[FederateJob]:
    """The federations of an arm: one, or one for each site that trains alone."""

    def make_job(data_by_site: dict[str, str], *, rounds: int = ROUNDS, ranks: Any = ()) -> FederateJob:
        speeds = [SPEEDS[name] for name in data_by_site]
        rate = learning_rate
        pace = max(speeds)
        plan = {"ranks": ranks, "replan_threshold": 0.01}  # the default would let slow sites take a fifth longer
        if arm == "uniform":
            rate *= math.sqrt(len(speeds))  # as the planner does
            pace = min(speeds)
            plan = None

        targets = {"target_modules": ["q_proj", "k_proj", "v_proj", "o_proj"], "layers_to_transform": [*ADAPTED_LAYERS]}
        job = {
            "name": "job",
            "model": {"source": MODEL, "dtype": "float32"},
            "data": {"eval": {"sources": [{"source": str(folder / "validation.jsonl")}]}, "max_length": 128},
            "method": "sft",
            "sharding": "single",
            "adapter": {"name": "lora", "r": RANK, "lora_alpha": 16, **targets},
            "train": {"per_device_train_batch_size": BATCH_SIZE, "learning_rate": rate, "seed": seed},
        }
        sites = [
            {"name": name, "cpus": SPEEDS[name], "data": [{"source": str(folder / f"{data}.jsonl")}]}
            for name, data in data_by_site.items()
        ]
        tree = {
            "kind": "federate",
            "name": f"{arm}-{sites[0]['name']}-{learning_rate:g}",
            "storage": str(folder),
            "job": job,
            "sites": sites,
            "rounds": rounds,
            "local_steps": int(TOTAL_STEPS * pace / rounds),
            "plan": plan,
            "protect": {"patience": None},
        }
        return decode(FederateJob, Document(arm, tree))

    # A single site aggregates nothing, so it needs rounds only for the result at half time.
    if arm == "alone":
        return [make_job({name: name}, rounds=2) for name in SPEEDS]
    if arm == "central":
        return [make_job({"one": "all"}, rounds=2)]
    if arm == "fast":
        return [make_job({"one": "one", "half": "half"})]
    return [make_job({name: name for name in SPEEDS}, ranks="auto" if arm == "ranks" else ())]


def prepare(job: FederateJob, files: dict[str, list[Row]], cache: Path) -> tuple[FederationSetup, Classifier]:
    """What all arms share: the setup without the sites' capacities, and the model."""
    source = find_job_model(job.job)
    tokenizer = load_plain_tokenizer(job.job, source)
    layers = read_adapted_shapes(job.job, source, steps=job.steps)
    setup = FederationSetup((), {"source": MODEL}, make_adapter_config(job, source), tokenizer, layers, BASE_DIGEST)
    setup.log = lambda line: print(line, file=sys.stderr, flush=True)
    texts = {row["prompt"] for rows in files.values() for row in rows}
    return setup, Classifier(source.folder, tokenizer, LABELS.values(), texts, cache)


def train(job: FederateJob, setup: FederationSetup, classifier: Classifier, files: dict[str, list[Row]]) -> Path:
    """Runs `job` unless it has finished, and returns its run folder."""
    folder = open_run_storage(job).folder
    if read_finished_result(job, folder) is not None:
        return folder
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)

    rows = {site.name: files[Path(site.data[0].source).stem] for site in job.sites}
    parameters = RANK * sum(map(sum, setup.layers.values()))
    capacities = tuple(
        SiteCapacity(site, len(rows[site.name]), 1 / BATCH_SIZE / site.cpus, 0, 1, None, parameters)
        for site in job.sites
    )

    # Sites can validate only the intents of which they have rows.
    known = {row["completion"] for own in rows.values() for row in own}
    validation = [row for row in files["validation"] if row["completion"] in known]
    sites = CountedSites(job, classifier, rows, validation)
    if run_federation(job, sites, replace(setup, capacities=capacities)).status == "stopped":
        sys.exit(130)
    return folder


def measure_accuracy(classifier: Classifier, adapter: Path, rows: Sequence[Row], split: str) -> dict[str, float]:
    """The accuracy of `adapter` on each site's intents. Without that folder, no round had been accepted yet."""
    path = adapter.with_name(f"{adapter.name}-{split}.json")
    if not path.is_file():
        scores = classifier.score(make_eval_request(adapter if adapter.is_dir() else None, {}), rows)
        write_json(path, {site: mean(hit for row, _, hit in scores if row["owner"] == site) for site in SPEEDS})
    return json.loads(path.read_text(encoding="utf-8"))


def format_arm(arm: str, runs: Sequence[Path], classifier: Classifier, rows: Sequence[Row], split: str) -> str:
    """The arm's row of the table. Of sites that train alone: the mean model, and each one's own on its intents."""
    finals = [measure_accuracy(classifier, run / ADAPTER_FOLDER, rows, split) for run in runs]
    cells = [ARMS[arm], f"{mean(mean(final.values()) for final in finals):.1%}"]
    if arm == "alone":
        cells.append("")
        cells += [f"{final[site]:.0%}" for site, final in zip(SPEEDS, finals, strict=True)]
    else:
        cells.append(f"{mean(measure_accuracy(classifier, runs[0] / 'half', rows, split).values()):.1%}")
        cells += [f"{finals[0][site]:.0%}" for site in SPEEDS]

    records = [read_rounds(run) for run in runs]
    cells.append(f"{mean(rounds[-1].best_loss or 0.0 for rounds in records):.2f}")
    cells.append(f"{max(sum(one.virtual_seconds for one in rounds) for rounds in records):.0f}")
    cells.append(f"{sum(one.num_bytes for one in records[0]) / 1e6:.0f}" if len(records[0][0].sites) > 1 else "")
    return f"| {' | '.join(cells)} |"


def run_seed(arguments: argparse.Namespace, seed: int) -> str:
    """Runs all arms, and returns their table."""
    own_share = OWN_SHARES[arguments.split]
    folder = arguments.folder.absolute() / f"own-{own_share:g}-seed-{seed}"
    files = write_data(folder, seed, own_share)
    jobs = {arm: make_jobs(folder, arm, seed, arguments.learning_rate) for arm in arguments.arms.split(",")}
    setup, classifier = prepare(next(iter(jobs.values()))[0], files, arguments.folder)
    split = "validation" if arguments.pilot else "test"

    head = ["", "accuracy", "at half time", *SPEEDS, "validation loss", "time", "MB sent"]
    lines = [f"Seed {seed}, {len(files[split])} {split} rows:", "", f"| {' | '.join(head)} |", "|---" * len(head) + "|"]
    for arm, arm_jobs in jobs.items():
        runs = [train(job, setup, classifier, files) for job in arm_jobs]
        lines.append(format_arm(arm, runs, classifier, files[split], split))
        print(lines[-1], file=sys.stderr, flush=True)
    return "\n".join(lines) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(prog="lmray bench federate", description=__doc__)
    parser.add_argument("--seeds", default="0,1")
    parser.add_argument("--arms", default=",".join(ARMS))
    parser.add_argument("--split", default="skewed", choices=OWN_SHARES, help="whether sites have their own intents")
    parser.add_argument("--learning-rate", type=float, default=3e-3, help="that of a single site")
    parser.add_argument("--pilot", action="store_true", help="score the validation rows instead of the test rows")
    parser.add_argument(
        "--folder", type=Path, default=Path("federate-bench"), help="folder of the runs, which resume from it"
    )
    parser.add_argument("--out", type=Path, help="Markdown file to append the tables to")
    arguments = parser.parse_args()
    if unknown := set(arguments.arms.split(",")) - ARMS.keys():
        parser.error(f"unknown arm `{min(unknown)}`; allowed: {', '.join(ARMS)}")
    if not Path(os.environ.get("LMRAY_BENCH_DATA", ""), "banking77").is_dir():
        parser.error("set LMRAY_BENCH_DATA to the folder that holds banking77/")

    tables = [run_seed(arguments, int(seed)) for seed in arguments.seeds.split(",")]
    command = shlex.join(["lmray", "bench", "federate", *sys.argv[1:]])
    text = f"\n## Federated learning, {time.strftime('%Y-%m-%d')}\n\n`{command}`\n\n"
    text += f"{describe(1)}\n\n" + "\n".join(tables)
    print(text)
    if arguments.out:
        before = arguments.out.read_text(encoding="utf-8") if arguments.out.is_file() else "# Results\n"
        write_atomic(arguments.out, before + text)


if __name__ == "__main__":
    main()
