"""Federated learning on four unequal sites: per-site planning against one plan for all, and other baselines.

    LMRAY_BENCH_DATA=FOLDER lmray bench federate [--seeds 0,1,2] [--arms planned,uniform,...] [--split skewed,even]
                                                 [--learning-rate 3e-3] [--no-search] [--pilot] [--folder FOLDER]

SmolLM2-135M learns one-word labels for twelve intents of BANKING77. The sites have speeds 1, 1/2, 1/4 and 1/4 and
equally many rows. On the split `skewed` each has three intents, and on `even` a share of all. `aligned` has the rows of
`even`, in files that are all sorted in the same way. The sites take turns in this process (`federate_sites.py`). Time
is counted, not measured: a step takes 1 over the site's speed, transfers and set-up take none, and every arm gets the
time of 64 steps at the fastest site. The table also has the time from which an arm stays at or above the final accuracy
of one plan for all with the same seed, so that arm always runs.

Each arm gets its own learning rate: `--learning-rate` is doubled and halved until the rate with the best validation
accuracy, as a mean of the seeds, has a neighbor on both sides. The arms `sensitivity` and `random` take the rate of
`ranks` (`federate_importance.py`), and arms that lack half of the labels take `--learning-rate`. With `--no-search`
all arms take it, which leaves time for more seeds. Only the chosen rate is scored on the test rows, and `--pilot`
scores no test row. The same command skips the federations that have finished.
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
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import compress
from pathlib import Path
from statistics import mean, stdev

from lmray.config import Document, decode
from lmray.federate.outcome import make_eval_request
from lmray.federate.plan import SiteCapacity, get_plans
from lmray.federate.prepare import make_adapter_config, read_adapted_shapes
from lmray.federate.program import Coordinator
from lmray.federate.record import read_rounds
from lmray.federate.setup import FederationSetup
from lmray.federate.site_worker import load_plain_tokenizer
from lmray.job import FederateJob
from lmray.models.loading.source import find_job_model
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.files import write_atomic, write_json

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))
from federate_importance import SensitivityCoordinator  # noqa: E402
from federate_model import Classifier, Row  # noqa: E402
from federate_sites import BASE_DIGEST, CountedSites, compare_with_worker, find_accepted_adapter  # noqa: E402
from machine import describe  # noqa: E402

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ADAPTED_LAYERS = range(26, 30)
CHAT_TEMPLATE = (
    "{% for message in messages %}"
    "{% if message.role == 'assistant' %}{{ ' ' + message.content }}"
    "{% else %}{{ message.content + '\\nTopic:' }}{% endif %}"
    "{% endfor %}"
)
"""The model's own template would be longer than the rows. For the missing EOS, see `allow_missing_eos`."""
SPEEDS = {"one": 1.0, "half": 0.5, "quarter": 0.25, "fourth": 0.25}
SLOW_SITES = ("quarter", "fourth")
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
ROUND_ROWS = 4
VALIDATION_ROWS = 20
TEST_ROWS = 40
"""These four are per intent, and share no row. The coordinator accepts rounds by `ROUND_ROWS`, and `VALIDATION_ROWS`
choose the learning rate."""
OWN_SHARES = {"skewed": 1.0, "even": 1 / len(SPEEDS), "aligned": 1 / len(SPEEDS)}
"""By split, the fraction of an intent's training rows at the site that owns it. For `aligned`, see `write_data`."""
ROUNDS = 8
TOTAL_STEPS = 64
BATCH_SIZE = 4
RANK = 8
LORA_ALPHA = 16
COMPARED_ROUNDS = 3
"""With `ranks: auto`, a site starts from the base model, then from a global adapter, and then continues its own."""
ARMS = {
    "uniform": "one plan for all",
    "planned": "planned",
    "ranks": "planned, `ranks: auto`",
    "sensitivity": "`auto` with ranks by sensitivity",
    "random": "`auto` with random ranks",
    "scale-only": "planned, with only the scales of `auto`",
    "rank-only": "planned, with only the ranks of `auto`",
    "fast": "the two fast sites, planned",
    "fastest": "the fastest site alone",
    "alone": "each site alone",
    "central": "centralized at the fastest site",
}
DEFAULT_ARMS = [arm for arm in ARMS if arm not in ("scale-only", "rank-only")]
IMPORTANCE_ARMS = ("sensitivity", "random")
"""They differ from `ranks` only in the layers' importance, and take its learning rate."""
PARTIAL_ARMS = ("fast", "fastest", "alone")
"""On the skewed split they never see half of the labels or more, which no learning rate mends."""
COMPARISONS = (("planned", "uniform"), ("ranks", "planned"), ("sensitivity", "ranks"), ("sensitivity", "random"))


@dataclass(frozen=True)
class SeedData:
    """The rows of one seed, which decides the intents of each site."""

    seed: int
    folder: Path
    files: Mapping[str, Sequence[Row]]
    """The rows of each site, and `all`, `rounds`, `validation` and `test`."""
    owners: Mapping[str, str]
    """The site of each label."""


def read_intents(path: Path) -> dict[str, list[str]]:
    """The shuffled texts of each label, the same for all seeds."""
    texts: dict[str, list[str]] = {label: [] for label in LABELS.values()}
    with path.open(encoding="utf-8", newline="") as file:
        for row in csv.DictReader(file):
            if row["category"] in LABELS:
                texts[LABELS[row["category"]]].append(row["text"].strip())
    return {label: random.Random(0).sample(found, len(found)) for label, found in texts.items()}


def write_data(folder: Path, seed: int, own_share: float, *, is_aligned: bool = False) -> SeedData:
    """Writes the files of a seed. An intent's owner holds `own_share` of its training rows, and the others the rest.

    Each file gets its own order. With `is_aligned`, all have the same labels in the same order, so that only the sites'
    own seeds keep them from seeing the same labels in each step.
    """
    source = Path(os.environ["LMRAY_BENCH_DATA"]) / "banking77"
    train = read_intents(source / "train.csv")
    test = read_intents(source / "test.csv")

    files: dict[str, list[Row]] = {name: [] for name in (*SPEEDS, "all", "rounds", "validation", "test")}
    owners = {}
    for index, label in enumerate(random.Random(seed).sample(list(train), len(train))):
        owner = list(SPEEDS)[index % len(SPEEDS)]
        owners[label] = owner
        others = [name for name in SPEEDS if name != owner]
        rows = [Row(text, label) for text in train[label]]
        for position, row in enumerate(rows[:TRAIN_ROWS]):
            holder = owner if position < own_share * TRAIN_ROWS else others[position % len(others)]
            files[holder].append(row)
            files["all"].append(row)
        files["rounds"] += rows[TRAIN_ROWS:][:ROUND_ROWS]
        files["validation"] += rows[TRAIN_ROWS + ROUND_ROWS :][:VALIDATION_ROWS]
        files["test"] += [Row(text, label) for text in test[label][:TEST_ROWS]]

    for name in (*SPEEDS, "all"):
        random.Random(seed if is_aligned else f"{seed} {name}").shuffle(files[name])
    for name, rows in files.items():
        write_atomic(folder / f"{name}.jsonl", "".join(json.dumps(asdict(row)) + "\n" for row in rows))
    return SeedData(seed, folder, files, owners)


def make_jobs(folder: Path, arm: str, seed: int, learning_rate: float) -> list[FederateJob]:
    """Returns the federations of an arm: one, or one for each site that trains alone."""
    ranks = "auto" if arm in ("ranks", "rank-only", *IMPORTANCE_ARMS) else ()

    def make_job(data_by_site: dict[str, str]) -> FederateJob:
        speeds = [SPEEDS[name] for name in data_by_site]
        rate = learning_rate
        pace = max(speeds)
        plan = {"ranks": ranks, "replan_threshold": 0.01}  # the default would let slow sites take a fifth longer
        if arm == "uniform":
            rate *= math.sqrt(len(speeds))  # as the planner does
            pace = min(speeds)
            plan = None

        protect = {"patience": None}
        if len(speeds) == 1:  # this is plain training, which has rounds only to be scored over time
            protect["tolerance"] = None

        targets = {"target_modules": ["q_proj", "k_proj", "v_proj", "o_proj"], "layers_to_transform": [*ADAPTED_LAYERS]}
        job = {
            "name": "job",
            "model": {"source": MODEL, "dtype": "float32", "chat_template": CHAT_TEMPLATE},
            "data": {"eval": {"sources": [{"source": str(folder / "rounds.jsonl")}]}, "max_length": 128},
            "method": "sft",
            "sharding": "single",
            "adapter": {"name": "lora", "r": RANK, "lora_alpha": LORA_ALPHA, **targets},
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
            "rounds": ROUNDS,
            "local_steps": int(TOTAL_STEPS * pace / ROUNDS),
            "plan": plan,
            "protect": protect,
        }
        return decode(FederateJob, Document(arm, tree))

    if arm == "fastest":
        return make_jobs(folder, "alone", seed, learning_rate)[:1]
    if arm == "alone":
        return [make_job({name: name}) for name in SPEEDS]
    if arm == "central":
        return [make_job({"one": "all"})]
    if arm == "fast":
        return [make_job({"one": "one", "half": "half"})]
    return [make_job({name: name for name in SPEEDS})]


def make_site_overrides(arm: str, speed: float) -> dict[str, float]:
    """Returns what separates rank from scale. `ranks: auto` lowers a site's rank with its speed, and thereby raises its
    scale `lora_alpha / r`. Each of two arms has only one of these changes."""
    if arm == "scale-only":
        return {"adapter.lora_alpha": LORA_ALPHA / speed}
    if arm == "rank-only":
        return {"adapter.lora_alpha": LORA_ALPHA * speed}
    return {}


def search_rates(score: Callable[[float], float], start: float) -> dict[float, float]:
    """Doubles and halves `start` until the best rate has both neighbors. Returns the scores, with the best first."""
    # Both directions are tried, since one noisy score could lead away from the best rate.
    scores = {rate: score(rate) for rate in (start, start * 2, start / 2)}
    while True:
        ranked = sorted(scores, key=lambda rate: -scores[rate])  # of equal scores, the earlier rate stays the best
        missing = [rate for rate in (ranked[0] * 2, ranked[0] / 2) if rate not in scores]
        if not missing:
            return {rate: scores[rate] for rate in ranked}
        scores[missing[0]] = score(missing[0])


def find_lasting_round(score: Callable[[int], float], target: float) -> int | None:
    """Returns the round from which every `score` is at least `target`, or None if the last score is lower."""
    lasting = None
    for number in range(ROUNDS, 0, -1):
        if score(number) < target:
            break
        lasting = number
    return lasting


def log(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


class Benchmark:
    """Trains and scores the arms, which share the model and the data."""

    def __init__(self, folder: Path, seeds: Sequence[int], split: str, *, searches_rates: bool = True):
        self.split = split
        self.searches_rates = searches_rates
        self.seeds = [
            write_data(folder / split / f"seed-{seed}", seed, OWN_SHARES[split], is_aligned=split == "aligned")
            for seed in seeds
        ]
        first = self.seeds[0]
        (job,) = make_jobs(first.folder, "planned", first.seed, learning_rate=1.0)  # this job is not trained
        source = find_job_model(job.job)
        tokenizer = load_plain_tokenizer(job.job, source)
        tokenizer.chat_template = CHAT_TEMPLATE
        layers = read_adapted_shapes(job.job, source, steps=job.steps)
        config = make_adapter_config(job, source)
        self.setup = FederationSetup((), {"source": MODEL}, config, tokenizer, layers, BASE_DIGEST, log=log)
        rows = [row for rows in first.files.values() for row in rows]
        self.classifier = Classifier(source.folder, tokenizer, rows, first_layer=ADAPTED_LAYERS.start, cache=folder)

    def run_rounds(self, job: FederateJob, arm: str, data: SeedData) -> CountedSites:
        """Runs `job` from its first round."""
        folder = open_run_storage(job).folder
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)

        rows = {site.name: data.files[Path(site.data[0].source).stem] for site in job.sites}
        capacities = tuple(
            SiteCapacity(
                site,
                rows=len(rows[site.name]),
                row_s=1 / BATCH_SIZE / site.cpus,
                fixed_bytes=0,
                row_bytes=1,
                memory_bytes=None,
                parameters=RANK * sum(map(sum, self.setup.layers.values())),
                weights=make_site_overrides(arm, site.cpus),
            )
            for site in job.sites
        )

        # Sites can validate only the intents of which they have rows.
        known = {row.completion for own in rows.values() for row in own}
        validation = [row for row in data.files["rounds"] if row.completion in known]
        sites = CountedSites(job, self.classifier, rows, validation)
        log(f"training {job.name} with seed {data.seed}")
        setup = replace(self.setup, capacities=capacities)
        if arm in IMPORTANCE_ARMS:
            coordinator = SensitivityCoordinator(
                job, sites, setup, folder, sensitivities=sites.sensitivities, is_shuffled=arm == "random"
            )
        else:
            coordinator = Coordinator(job, sites, setup, folder)
        if not coordinator.run():
            sys.exit(130)
        return sites

    def train(self, arm: str, rate: float, data: SeedData) -> list[Path]:
        """Runs the arm's federations unless they have finished, and returns their run folders."""
        runs = []
        for job in make_jobs(data.folder, arm, data.seed, rate):
            run = open_run_storage(job).folder
            if len(read_rounds(run)) < job.rounds:
                self.run_rounds(job, arm, data)
            runs.append(run)
        return runs

    def score_run(self, run: Path, data: SeedData, split: str, *, after_round: int) -> list[bool]:
        """Returns for each row of `split` whether the run's best round so far labels it correctly."""
        best = read_rounds(run)[after_round - 1].good
        path = run / f"{split}-{best}.json"
        if not path.is_file():
            model = self.classifier.merge_adapter(make_eval_request(find_accepted_adapter(run, best), {}))
            write_json(path, self.classifier.find_correct(model, data.files[split]))
        return json.loads(path.read_text(encoding="utf-8"))

    def measure_seed(
        self, arm: str, rate: float, split: str, data: SeedData, after_round: int, sites: Sequence[str] = tuple(SPEEDS)
    ) -> float:
        """Returns the accuracy in % on the intents of `sites`. Sites that train alone are averaged."""
        is_selected = [data.owners[row.completion] in sites for row in data.files[split]]
        hits = []
        for run in self.train(arm, rate, data):
            hits += compress(self.score_run(run, data, split, after_round=after_round), is_selected)
        return 100 * mean(hits)

    def measure_accuracy(
        self, arm: str, rate: float, split: str, *, sites: Sequence[str] = tuple(SPEEDS), at_half_time: bool = False
    ) -> list[float]:
        """Returns each seed's accuracy in % on the intents of `sites`."""
        after_round = ROUNDS // 2 if at_half_time else ROUNDS
        return [self.measure_seed(arm, rate, split, data, after_round, sites) for data in self.seeds]

    def measure_times(self, arm: str, rate: float, split: str, targets: Sequence[float]) -> list[float | None]:
        """Returns for each seed the time from which the arm stays at or above its target accuracy, if it ends there."""
        times = []
        for data, target in zip(self.seeds, targets, strict=True):
            number = find_lasting_round(partial(self.measure_seed, arm, rate, split, data), target)
            rounds = read_rounds(self.train(arm, rate, data)[0])
            times.append(sum(record.virtual_seconds for record in rounds[:number]) if number else None)
        return times

    def choose_rate(self, arm: str, start: float) -> tuple[float, dict[float, float]]:
        """Returns the arm's learning rate, and the validation accuracy by rate, which is empty without a search."""
        if arm in IMPORTANCE_ARMS:
            return self.choose_rate("ranks", start)[0], {}
        if not self.searches_rates or (arm in PARTIAL_ARMS and self.split == "skewed"):
            return start, {}
        scores = search_rates(lambda rate: mean(self.measure_accuracy(arm, rate, "validation")), start)
        return next(iter(scores)), scores

    def measure_final(self, arm: str, start: float, split: str) -> list[float]:
        """Returns each seed's final accuracy in %, at the arm's chosen learning rate."""
        return self.measure_accuracy(arm, self.choose_rate(arm, start)[0], split)

    def run_arm(self, arm: str, start: float, split: str) -> str:
        """Chooses the arm's learning rate, and returns its row of the table."""
        best, scores = self.choose_rate(arm, start)
        rounds = read_rounds(self.train(arm, best, self.seeds[0])[0])
        times = self.measure_times(arm, best, split, self.measure_final("uniform", start, split))
        has_slow_intents = self.split == "skewed"
        cells = [
            ARMS[arm],
            f"{best:g}",
            format_seeds(self.measure_accuracy(arm, best, split)),
            format_seeds(self.measure_accuracy(arm, best, split, sites=SLOW_SITES)) if has_slow_intents else "",
            format_seeds(self.measure_accuracy(arm, best, split, at_half_time=True)),
            ", ".join("never" if reached is None else f"{reached:.0f}" for reached in times),
            f"{sum(record.virtual_seconds for record in rounds):.0f}",
            f"{sum(record.num_bytes for record in rounds) / 1e6:.0f}" if len(rounds[0].sites) > 1 else "",
            ", ".join(f"{rate:g}: {scores[rate]:.1f}" for rate in sorted(scores)) or "not searched",
        ]
        return f"| {' | '.join(cells)} |"

    def describe_ranks(self, arm: str, start: float) -> str:
        """Returns for each seed how many layers importance changed at the fastest site, and its share of the budget."""
        rate, _ = self.choose_rate(arm, start)
        sizes = {name: sum(shape) for name, shape in self.setup.layers.items()}
        parts = []
        for data in self.seeds:
            (run,) = self.train(arm, rate, data)
            ranks = get_plans(read_rounds(run)[-1].standing)["one"].ranks or dict.fromkeys(sizes, RANK)
            num_changed = sum(rank != RANK for rank in ranks.values())
            share = sum(rank * sizes[name] for name, rank in ranks.items()) / (RANK * sum(sizes.values()))
            parts.append(f"{num_changed} of {len(sizes)} ({share:.0%})")
        return f"- {ARMS[arm]}: layers with another rank (and the parameters' budget used): {', '.join(parts)}"

    def compare_stand_in(self, rate: float) -> list[float]:
        """Returns the relative error of a slow site's update in each round of a short federation."""
        data = self.seeds[0]
        path = data.folder / f"stand-in-{rate:g}.json"
        if not path.is_file():
            (job,) = make_jobs(data.folder, "ranks", data.seed, rate)
            # Rounding to bfloat16 would be larger than the difference that is measured.
            job = job.model_copy(update={"name": "stand-in", "rounds": COMPARED_ROUNDS, "send_dtype": "float32"})
            write_json(path, compare_with_worker(self.run_rounds(job, "ranks", data), job.sites[-1]))
        return json.loads(path.read_text(encoding="utf-8"))


def format_seeds(accuracies: Sequence[float]) -> str:
    return f"{mean(accuracies):.1f} ({', '.join(f'{accuracy:.1f}' for accuracy in accuracies)})"


def format_difference(accuracies: Sequence[float], controls: Sequence[float]) -> str:
    """Returns the mean of the paired differences with its standard error, and the differences."""
    differences = [accuracy - control for accuracy, control in zip(accuracies, controls, strict=True)]
    error = stdev(differences) / math.sqrt(len(differences)) if len(differences) > 1 else math.nan
    listed = ", ".join(f"{difference:+.1f}" for difference in differences)
    return f"{mean(differences):+.1f} points, standard error {error:.1f} ({listed})"


def run_benchmark(arguments: argparse.Namespace) -> str:
    """Checks the stand-in, runs all arms on all splits, and returns the report."""
    seeds = [int(seed) for seed in arguments.seeds.split(",")]
    arms = arguments.arms.split(",")
    start = arguments.learning_rate
    scored = "validation" if arguments.pilot else "test"
    head = ["", "rate", "all intents", "slow sites' intents", "at half time", "time to one plan's final score"]
    head += ["time", "MB sent", "validation by rate"]

    lines: list[str] = []
    for split in arguments.split.split(","):
        benchmark = Benchmark(arguments.folder.absolute(), seeds, split, searches_rates=not arguments.no_search)
        if not lines:
            errors = ", ".join(f"{error:.1e}" for error in benchmark.compare_stand_in(start))
            lines.append(f"Relative difference between the stand-in's and a real site's updates, by round: {errors}.")
            log(lines[-1])

        rows = f"{len(benchmark.seeds[0].files[scored])} {scored} rows"
        lines += ["", f"The {split} split. Accuracy in % on {rows}: mean (seeds {arguments.seeds}).", ""]
        lines += [f"| {' | '.join(head)} |", "|---" * len(head) + "|"]
        for arm in arms:
            lines.append(benchmark.run_arm(arm, start, scored))
            log(lines[-1])
        lines += ["", *(benchmark.describe_ranks(arm, start) for arm in arms if arm in ("ranks", *IMPORTANCE_ARMS))]

        finals = {arm: benchmark.measure_final(arm, start, scored) for arm in arms}
        lines += ["", "Differences in final accuracy, paired by seed:", ""]
        for arm, control in COMPARISONS:
            if arm in finals and control in finals:
                difference = format_difference(finals[arm], finals[control])
                lines.append(f"- {ARMS[arm]}, against {ARMS[control]}: {difference}")
    return "\n".join(lines) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(prog="lmray bench federate", description=__doc__)
    parser.add_argument("--seeds", default="0,1,2")
    parser.add_argument("--arms", default=",".join(DEFAULT_ARMS), help=f"any of {', '.join(ARMS)}")
    parser.add_argument("--split", default="skewed,even", help=f"any of {', '.join(OWN_SHARES)}")
    parser.add_argument("--learning-rate", type=float, default=3e-3, help="the rate at which each search starts")
    parser.add_argument("--no-search", action="store_true", help="give every arm that rate")
    parser.add_argument("--pilot", action="store_true", help="score the validation rows instead of the test rows")
    parser.add_argument(
        "--folder", type=Path, default=Path("federate-bench"), help="folder of the runs, which resume from it"
    )
    parser.add_argument("--out", type=Path, help="Markdown file to append the tables to")
    arguments = parser.parse_args()
    if unknown := set(arguments.arms.split(",")) - ARMS.keys():
        parser.error(f"unknown arm `{min(unknown)}`; allowed: {', '.join(ARMS)}")
    if unknown := set(arguments.split.split(",")) - OWN_SHARES.keys():
        parser.error(f"unknown split `{min(unknown)}`; allowed: {', '.join(OWN_SHARES)}")
    if not Path(os.environ.get("LMRAY_BENCH_DATA", ""), "banking77").is_dir():
        parser.error("set LMRAY_BENCH_DATA to the folder that holds banking77/")

    report = run_benchmark(arguments)
    command = shlex.join(["lmray", "bench", "federate", *sys.argv[1:]])
    text = f"\n## Federated learning, {time.strftime('%Y-%m-%d')}\n\n`{command}`\n\n"
    text += f"{describe(1)}\n\n{report}"
    print(text)
    if arguments.out:
        before = arguments.out.read_text(encoding="utf-8") if arguments.out.is_file() else "# Results\n"
        write_atomic(arguments.out, before + text)


if __name__ == "__main__":
    main()
