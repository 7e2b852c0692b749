"""How good generated jobs are on test rows, beside half and twice their learning rate, TRL's recipe and baselines.

    LMRAY_BENCH_DATA=FOLDER lmray bench defaults [--tasks labels,text,json,pairs,router] [--work FOLDER]

`labels` (BANKING77), `text` (E2E) and `json` (BFCL) train the job of `lmray new train`, and `pairs` (BFCL) the job that
the fine-tuning API drafts for DPO. Only its name, its store and its threads are changed. `lmray evaluate` then scores
all arms on the test rows. Its 95 % intervals are paired over those rows, and leave out the variance between seeds.
TRL's recipe is that of its page "PEFT Integration", trained by lmray.

The last lines of a table are the baselines of a run's report, fitted on the generated job's own training rows. They
give answers and no probabilities, so they have no loss. `pairs` has none: its score is which of two given calls is the
likelier, and a baseline that writes a call of its own chooses neither.

`router` (BANKING77) trains the generated jobs of the language model and of an embedder, and asks both at an endpoint.
Beside them stands the frozen embedder with a linear head. Its CPU seconds are those of the whole `lmray run`.

The same command resumes. A run is named by its settings, so one `--work` folder serves several checkouts, and trains
only the jobs that differ; after a change to the trainer, take a new folder. Only CPU time is measured, so two
commands with `--threads 1` may share the tasks.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import resource
import statistics
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import torch

import lmray
from lmray.config import dump
from lmray.config.places import cache_root
from lmray.data.examples import read_examples
from lmray.data.reasoning import split_reasoning
from lmray.data.tokenization.decisions import get_input
from lmray.evaluate.baselines import compare_with_baselines, score_baseline_answer, scores_answers
from lmray.evaluate.completions import CompletionRecord, read_completions, sample_evenly
from lmray.job import EvaluateJob, ServeJob, TrainJob, load
from lmray.new.command import DEFAULT_EMBEDDER, DEFAULT_MODEL
from lmray.serve.fine_tuning_plan import DEFAULTS
from lmray.store.metrics.names import get_metric
from lmray.store.storage.files import sha256_json, write_atomic, write_json
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.fine_tuning.request import parse_fine_tuning_request
from lmray.teams.programs.draft import draft_job
from lmray.train.planning.prepare import read_job_examples

sys.path.insert(0, str(Path(__file__).resolve().parent))
from defaults_data import Splits, read_calls, split_json, split_labels, split_pairs, split_text
from defaults_router import NUM_CLIENTS, ask_endpoints, format_accuracy, predict_frozen

ROUTER = "router"
ROUTER_ROWS = (616, 1001)
"""Eight rows of each of the 77 intents in the file, and 13 to test."""
GENERATED = "generated"
TRL = "TRL's recipe"
TRL_ADAPTER = {"name": "lora", "r": 32, "lora_alpha": 16, "lora_dropout": 0.05, "target_modules": ["q_proj", "v_proj"]}
TRL_RATES = {"sft": 2e-4, "dpo": 5e-6}
"""With `TRL_ADAPTER`, the Python examples of the page "PEFT Integration" in TRL's documentation."""
TRL_TRAIN = {"num_train_epochs": 3, "global_batch_size": 8, "lr_scheduler_type": "linear", "warmup_ratio": 0.0}
"""transformers' defaults, which those examples leave as they are."""


@dataclass(frozen=True)
class Task:
    split: Callable[[Path, int, int], Splits]
    num_train: int
    num_test: int
    scorers: str
    """The option `--tasks` of `lmray evaluate`."""
    metrics: tuple[str, ...]
    is_from_api: bool = False


TASKS = {
    "labels": Task(split_labels, 462, 770, "decision", ("accuracy", "log_loss")),
    "text": Task(split_text, 300, 200, "loss,rouge", ("loss", "rougeL")),
    "json": Task(
        lambda _, *sizes: split_json(read_calls(), *sizes), 200, 150, "loss,json_match", ("json_match", "loss")
    ),
    # A model can learn to prefer the right call while its text degrades, so the loss of that call stands beside.
    "pairs": Task(
        lambda _, *sizes: split_pairs(read_calls(), *sizes),
        200,
        150,
        "loss,multiple_choice",
        ("multiple_choice", "loss"),
        is_from_api=True,
    ),
}


@dataclass(frozen=True)
class Score:
    value: float
    difference: tuple[float, float] | None = None
    """The 95 % interval of `value` less that of the generated job."""


@dataclass(frozen=True)
class Bench:
    """Trains and scores arms, and keeps each result in the folder `work`."""

    work: Path
    model: str
    threads: int
    seed: int

    def write_rows(self, name: str, rows: Sequence[Mapping[str, object]]) -> Path:
        path = self.work / "data" / f"{name}-{sha256_json(rows)[:8]}.jsonl"
        write_atomic(path, "".join(json.dumps(row) + "\n" for row in rows))
        return path

    def generate_job(self, task: Task, rows: Path) -> TrainJob:
        if not task.is_from_api:
            return lmray.new_job(rows, model=self.model, name="generated", local=True)

        request = {"model": "base", "training_file": "file-1", "method": {"type": "dpo"}}
        template = {"kind": "train", "method": {"name": "dpo"}, "model": {"source": self.model}, "data": {}}
        record = FineTuningRecord(
            id=FineTuningRecord.make_id(),
            team="bench",
            fingerprint="",
            request=parse_fine_tuning_request(request),
            template=DEFAULTS | template,
            max_adapter_bytes=2**30,
        )
        return draft_job(record, {"training_file": str(rows)}, storage=str(self.work / "store"), cluster=None).job

    def train(self, task_name: str, job: TrainJob) -> tuple[str, int]:
        """The name of the job's artifact, and the number of steps that it has trained."""
        job = job.changed({"storage": str(self.work / "store"), "train.seed": self.seed})
        settings = {section: dump(job)[section] for section in ("model", "data", "method", "adapter", "train")}
        name = f"{task_name}-{sha256_json(settings)[:10]}"
        job = job.changed({"name": name, "output.artifact": name, "resources.cpus_per_worker": self.threads})

        path = self.work / "jobs" / f"{name}.yaml"
        write_json(path, dump(job))
        result = json.loads(self._run_once(name, ["run", str(path)]))
        return name, int(result["metrics"]["train.steps"])

    def score(self, task: Task, artifacts: Sequence[str], rows: Path) -> dict[str, dict[str, Score]]:
        """Each artifact's scores by metric. The others are compared with the first."""
        name, arguments = _describe_evaluation(task, artifacts, rows)
        result = json.loads(self._run_once(name, ["evaluate", *arguments, "--name", name]))

        scores = dict[str, dict[str, Score]]()
        for artifact in artifacts:
            scores[artifact] = {}
            for metric in task.metrics:
                delta = result["details"]["deltas"].get(artifact, {}).get(f"eval.{metric}")
                value = result["details"]["targets"][artifact][f"eval.{metric}"]
                scores[artifact][metric] = Score(value, delta and (delta["low"], delta["high"]))
        return scores

    def score_baselines(
        self, task: Task, job: TrainJob, artifacts: Sequence[str], rows: Path
    ) -> dict[str, dict[str, Score]]:
        """Each baseline's scores by metric. They are fitted on the training rows of `job`, and compared with the first
        of `artifacts`, whose answers `score` has left in the store."""
        name, _ = _describe_evaluation(task, artifacts, rows)
        run = self.work / "store" / "runs" / name
        evaluation = load(run / "job.yaml")
        assert isinstance(evaluation, EvaluateJob) and evaluation.data is not None
        scorers = [scorer for scorer in evaluation.evaluate.tasks if scores_answers(scorer)]
        if not scorers:
            return {}

        test = read_examples(evaluation.data).eval
        scored = sample_evenly(test, evaluation.evaluate.max_examples)
        records = read_completions(run)[artifacts[0]]
        if [record.example_key for record in records] != [
            CompletionRecord.from_example(one).example_key for one in scored
        ]:
            raise SystemExit(f"the answers in {run} are not those of the test rows; take a new `--work` folder")

        answers = [split_reasoning(record.answer)[1] for record in records]
        generated = []
        for scorer in scorers:
            scorer = scorer.for_examples(test)
            generated.append((scorer, list(map(partial(score_baseline_answer, scorer), scored, answers, strict=True))))

        outcome = compare_with_baselines(read_job_examples(job).train, scored, {GENERATED: generated})
        assert outcome is not None
        if outcome.details["failed"]:
            raise SystemExit(f"a baseline failed: {outcome.details['failed']}")

        scores = dict[str, dict[str, Score]]()
        for baseline, own in outcome.details["scores"].items():
            scores[baseline] = {}
            for metric, lead in own["deltas"][GENERATED].items():  # the table has the baseline's lead instead
                scores[baseline][metric.removeprefix("eval.")] = Score(
                    own["metrics"][metric], (-lead["high"], -lead["low"])
                )
        return scores

    def read_cpu_seconds(self, name: str) -> float | None:
        """The CPU time of the run `name`; None if it has been interrupted."""
        path = self.work / "results" / f"{name}.seconds"
        return float(path.read_text(encoding="utf-8")) if path.is_file() else None

    def _run_once(self, name: str, arguments: list[str]) -> str:
        """The JSON result of a command of lmray."""
        path = self.work / "results" / f"{name}.json"
        if not path.is_file():
            # With -P, the command imports the same lmray as this process, whatever the working directory.
            command = [sys.executable, "-P", "-m", "lmray", *arguments, "--json"]
            is_resumed = (self.work / "store" / "runs" / name).exists()
            started = _count_child_seconds()
            done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
            if done.returncode:
                found = f"`lmray {' '.join(arguments)}` ended with code {done.returncode}"
                raise SystemExit(f"{found}; the same benchmark command resumes")
            if not is_resumed:
                write_atomic(path.with_suffix(".seconds"), f"{_count_child_seconds() - started:.1f}")
            write_atomic(path, done.stdout)
        return path.read_text(encoding="utf-8")


def _count_child_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _describe_evaluation(task: Task, artifacts: Sequence[str], rows: Path) -> tuple[str, list[str]]:
    """The name of the evaluation's run, and the other arguments of `lmray evaluate`."""
    arguments = [*artifacts, "--data", str(rows), "--tasks", task.scorers, "--max-examples", str(task.num_test)]
    return f"scores-{sha256_json(arguments)[:10]}", arguments


def list_arms(job: TrainJob) -> dict[str, TrainJob]:
    """The generated `job` first, and then its competitors, which train on the same rows."""
    rate = job.train.learning_rate
    recipe = TRL_TRAIN | {"learning_rate": TRL_RATES[job.method.name], "per_device_train_batch_size": 2}
    recipe_job = TrainJob.model_validate(dump(job) | {"adapter": TRL_ADAPTER, "train": recipe})  # `changed` would merge
    return {
        GENERATED: job,
        "half the rate": job.changed({"train.learning_rate": rate / 2}),
        "twice the rate": job.changed({"train.learning_rate": rate * 2}),
        TRL: recipe_job.changed({"data.packing": False}),
    }


def format_score(metric: str, score: Score) -> str:
    """The score, and whether it differs from that of the generated job by more than noise."""
    if score.difference is None:
        return f"{score.value:.3f}"
    low, high = score.difference
    text = f"{score.value:.3f} ({low:+.3f} to {high:+.3f})"
    if low <= 0 <= high:
        return text
    is_better = (low > 0) == (get_metric(f"eval.{metric}").better == "max")
    return f"{text}, {'better' if is_better else 'worse'}"


def measure_task(bench: Bench, name: str, splits: Splits) -> str:
    """The task's table, in Markdown."""
    task = TASKS[name]
    arms = list_arms(bench.generate_job(task, bench.write_rows(name, splits.train)))
    runs = {label: bench.train(name, job) for label, job in arms.items()}
    test_rows = bench.write_rows(f"{name}-test", splits.test)
    artifacts = [artifact for artifact, _ in runs.values()]
    scores = bench.score(task, artifacts, test_rows)

    title = f"{name}: {len(splits.train)} rows, {len(splits.test)} test rows"
    lines = [[title, "rate", "steps", *task.metrics]]
    lines.append(["---"] * len(lines[0]))
    for label, (artifact, steps) in runs.items():
        cells = [format_score(metric, score) for metric, score in scores[artifact].items()]
        lines.append([label, f"{arms[label].train.learning_rate:g}", str(steps), *cells])
    for label, own in bench.score_baselines(task, arms[GENERATED], artifacts, test_rows).items():
        cells = [format_score(metric, own[metric]) if metric in own else "-" for metric in task.metrics]
        lines.append([label, "-", "-", *cells])
    return _format_table(lines)


def measure_router(bench: Bench, splits: Splits, embedder: str) -> str:
    """The table of the task `router`, in Markdown. Its intervals are of the difference from the tuned embedder."""
    rows = bench.write_rows(ROUTER, splits.train)
    language_model, _ = bench.train(ROUTER, bench.generate_job(TASKS["labels"], rows))
    job = lmray.new_job(rows, model=embedder, name="generated", local=True)
    tuned, _ = bench.train(ROUTER, job)

    engine = {"name": "native", "max_batch_size": NUM_CLIENTS}
    sections = {
        tuned: {"model": {"source": f"artifact:{tuned}"}},
        language_model: {"model": {"source": bench.model}, "adapters": [{"artifact": language_model}]},
    }
    endpoints = {}
    for name, fields in sections.items():
        shared = {"name": "bench", "storage": str(bench.work / "store"), "engine": engine}
        endpoints[name] = ServeJob.model_validate(shared | fields)
    texts = [str(row["text"]) for row in splits.test]
    expected = np.array([row["category"] for row in splits.test])
    torch.set_num_threads(bench.threads)
    served = asyncio.run(ask_endpoints(endpoints, texts, bench.threads))
    is_right = {name: expected == [one.choices[text] for text in texts] for name, one in served.items()}

    title = f"{ROUTER}: {len(splits.train)} rows, {len(splits.test)} test rows"
    lines = [[title, "accuracy", "CPU seconds to train", "requests per CPU second"], ["---"] * 4]
    for label, name in (("generated, embedder", tuned), ("generated, language model", language_model)):
        seconds = bench.read_cpu_seconds(name)
        rates = served[name].rates
        rate = f"{statistics.median(rates):.1f} ({min(rates):.1f}-{max(rates):.1f})"
        accuracy = format_accuracy(is_right[name], is_right[tuned])
        lines.append([label, accuracy, "resumed" if seconds is None else f"{seconds:.0f}", rate])

    # Who fits a head by hand needs no validation rows, so the peer is also given those.
    trained = {get_input(row): row.completion for row in read_job_examples(job).train}
    whole_file = {str(row["text"]): str(row["category"]) for row in splits.train}
    train_sets = [trained, whole_file]
    for labels, predicted in zip(train_sets, predict_frozen(embedder, train_sets, texts), strict=True):
        accuracy = format_accuracy(expected == predicted, is_right[tuned])
        lines.append([f"frozen embedder, head on {len(labels)} rows", accuracy, "-", "-"])
    return _format_table(lines)


def _format_table(lines: Sequence[Sequence[str]]) -> str:
    return "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def main() -> None:
    kind = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(prog="lmray bench defaults", description=__doc__, formatter_class=kind)
    names = [*TASKS, ROUTER]
    parser.add_argument("--tasks", type=lambda text: text.split(","), default=names, help="default: all")
    parser.add_argument("--model", default=DEFAULT_MODEL)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the number of training rows")
    parser.add_argument("--seed", type=int, default=0, help="of training; the rows stay the same")
    parser.add_argument("--threads", type=int, default=os.cpu_count())
    parser.add_argument("--work", type=Path, default=cache_root() / "bench" / "defaults", help="runs and results")
    arguments = parser.parse_args()
    if unknown := set(arguments.tasks) - set(names):
        parser.error(f"unknown tasks: {', '.join(sorted(unknown))}; allowed: {', '.join(names)}")
    data = Path(os.environ.get("LMRAY_BENCH_DATA", ""))
    if not (data / "banking77").is_dir() or not (data / "e2e_nlg").is_dir():
        raise SystemExit("set LMRAY_BENCH_DATA to the folder that holds banking77/ and e2e_nlg/")

    bench = Bench(arguments.work.resolve(), arguments.model, arguments.threads, arguments.seed)
    os.environ["LMRAY_STORE"] = str(bench.work / "store")  # this also keeps the commands off a saved cluster
    os.environ["OMP_NUM_THREADS"] = str(arguments.threads)
    for name in arguments.tasks:
        if name == ROUTER:
            num_train, num_test = ROUTER_ROWS
            splits = split_labels(data, round(num_train * arguments.scale), num_test)
            print(measure_router(bench, splits, DEFAULT_EMBEDDER), flush=True)
            continue

        task = TASKS[name]
        splits = task.split(data, round(task.num_train * arguments.scale), task.num_test)
        print(measure_task(bench, name, splits), flush=True)


if __name__ == "__main__":
    main()
