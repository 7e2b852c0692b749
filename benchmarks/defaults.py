"""How good generated jobs are on test rows, beside half and twice their learning rate, TRL's recipe and baselines.

    LMRAY_BENCH_DATA=FOLDER lmray bench defaults [--tasks labels,text,json,pairs] [--work FOLDER]

`labels` (BANKING77), `text` (E2E) and `json` (BFCL) train the job of `lmray new train`, and `pairs` (BFCL) the job that
the fine-tuning API drafts for DPO. Only its name, its store and its threads are changed. `lmray evaluate` then scores
all arms on the test rows. Its 95 % intervals are paired over those rows, and leave out the variance between seeds.
TRL's recipe is that of its page "PEFT Integration", trained by lmray.

The last lines of a table are the baselines of a run's report, fitted on the generated job's own training rows. They
give answers and no probabilities, so they have no loss. `pairs` has none: its score is which of two given calls is the
likelier, and a baseline that writes a call of its own chooses neither.

The same command resumes. A run is named by its settings, so one `--work` folder serves several checkouts, and trains
only the jobs that differ; after a change to the trainer, take a new folder. Nothing is timed, so two commands with
`--threads 1` may share the tasks.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import lmray
from lmray.api.runner.scaffold import DEFAULT_MODEL
from lmray.config import dump
from lmray.config.places import cache_root
from lmray.data.examples import read_examples
from lmray.data.reasoning import split_reasoning
from lmray.evaluate.baselines import compare_with_baselines, score_baseline_answer, scores_answers
from lmray.evaluate.completions import CompletionRecord, read_completions, sample_evenly
from lmray.job import EvaluateJob, TrainJob, load
from lmray.serve.fine_tuning_plan import DEFAULTS
from lmray.store.metrics.names import get_metric
from lmray.store.storage.files import sha256_json, write_atomic, write_json
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.fine_tuning.request import parse_fine_tuning_request
from lmray.teams.programs.draft import draft_job
from lmray.train.planning.prepare import read_job_examples

sys.path.insert(0, str(Path(__file__).resolve().parent))
from defaults_data import Splits, read_calls, split_json, split_labels, split_pairs, split_text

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
            generated.append((scorer, list(map(partial(score_baseline_answer, scorer), scored, answers))))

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

    def _run_once(self, name: str, arguments: list[str]) -> str:
        """The JSON result of a command of lmray."""
        path = self.work / "results" / f"{name}.json"
        if not path.is_file():
            # With -P, the command imports the same lmray as this process, whatever the working directory.
            command = [sys.executable, "-P", "-m", "lmray", *arguments, "--json"]
            done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
            if done.returncode:
                found = f"`lmray {' '.join(arguments)}` ended with code {done.returncode}"
                raise SystemExit(f"{found}; the same benchmark command resumes")
            write_atomic(path, done.stdout)
        return path.read_text(encoding="utf-8")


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
    return "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def main() -> None:
    kind = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(prog="lmray bench defaults", description=__doc__, formatter_class=kind)
    parser.add_argument("--tasks", type=lambda text: text.split(","), default=list(TASKS), help="default: all")
    parser.add_argument("--model", default=DEFAULT_MODEL)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the number of training rows")
    parser.add_argument("--seed", type=int, default=0, help="of training; the rows stay the same")
    parser.add_argument("--threads", type=int, default=os.cpu_count())
    parser.add_argument("--work", type=Path, default=cache_root() / "bench" / "defaults", help="runs and results")
    arguments = parser.parse_args()
    if unknown := set(arguments.tasks) - set(TASKS):
        parser.error(f"unknown tasks: {', '.join(sorted(unknown))}; allowed: {', '.join(TASKS)}")
    data = Path(os.environ.get("LMRAY_BENCH_DATA", ""))
    if not (data / "banking77").is_dir() or not (data / "e2e_nlg").is_dir():
        raise SystemExit("set LMRAY_BENCH_DATA to the folder that holds banking77/ and e2e_nlg/")

    bench = Bench(arguments.work.resolve(), arguments.model, arguments.threads, arguments.seed)
    os.environ["LMRAY_STORE"] = str(bench.work / "store")  # this also keeps the commands off a saved cluster
    os.environ["OMP_NUM_THREADS"] = str(arguments.threads)
    for name in arguments.tasks:
        task = TASKS[name]
        splits = task.split(data, round(task.num_train * arguments.scale), task.num_test)
        print(measure_task(bench, name, splits), flush=True)


if __name__ == "__main__":
    main()
