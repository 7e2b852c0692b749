"""What synthetic data, distillation and regularization gain with few examples, and what LoRA saves.

    LMRAY_BENCH_DATA=FOLDER lmray bench little-data [--parts faq,unlabeled,distill,forgetting,cost] [--work FOLDER]

Every arm has as many optimizer steps as its baseline; a teacher's training is not counted. Differences come with 95 %
intervals of a paired bootstrap over the held-out rows, which leave out the variance between seeds. The same command
resumes after an interruption. Only `cost` measures time: run it alone on the machine, with a new `--work` folder.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel

from lmray.components.tasks.base import ScoredExample
from lmray.config import Document, decode
from lmray.config.places import cache_root
from lmray.evaluate.confidence import TaskScores, compute_deltas
from lmray.evaluate.evaluator import evaluate_model
from lmray.evaluate.prepare import prepare_evaluation
from lmray.job import EvaluateJob
from lmray.models.loading.adapters import find_adapter
from lmray.models.loading.load import load_model
from lmray.models.precision import resolve_dtype
from lmray.store.storage.files import sha256_json, write_atomic, write_json

sys.path.insert(0, str(Path(__file__).resolve().parent))
from little_data_arms import STUDENT, Arm, Jobs, Part, Tree, make_parts, split_banking, split_e2e
from machine import describe

COSTS = {
    "run.train_seconds": ("training", 1, "{:.0f} s"),
    "train.peak_memory_bytes": ("peak memory", 2**30, "{:.2f} GiB"),
}
COSTS |= {"model.bytes": ("stored", 1e6, "{:.0f} MB")}


@dataclass(frozen=True)
class Bench:
    """Runs and scores arms, and keeps each result in the folder `work`."""

    work: Path
    jobs: Jobs
    threads: int

    def run_arm(self, arm: Arm) -> list[Tree]:
        """The result of each of its jobs."""
        return [self._compute_once(tree, lambda tree=tree: self._run_job(tree)) for tree in arm.jobs]

    def score_arm(self, arm: Arm, part: Part) -> TaskScores:
        tree = self._make_evaluation(arm, part)
        job = decode(EvaluateJob, Document("bench", tree))
        stored = self._compute_once([arm.jobs, tree], lambda: self._evaluate(job))
        return [(task, [ScoredExample(**row) for row in stored[task.name]]) for task in job.evaluate.tasks]

    def _compute_once(self, key: Any, compute: Callable[[], Tree]) -> Tree:
        path = self.work / "results" / f"{sha256_json(key)[:16]}.json"
        if not path.is_file():
            write_json(path, compute())
        return json.loads(path.read_text(encoding="utf-8"))

    def _run_job(self, tree: Tree) -> Tree:
        """In a process of its own, which the peak memory belongs to."""
        path = self.work / "jobs" / f"{tree['name']}.yaml"
        write_json(path, tree | {"storage": str(self.work / "store"), "resources": {"cpus_per_worker": self.threads}})
        command = [sys.executable, "-m", "lmray", "run", str(path), "--json"]
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
        if done.returncode:
            raise SystemExit(
                f"`lmray run {path}` ended with code {done.returncode}; the same benchmark command resumes"
            )
        return json.loads(done.stdout)

    def _make_evaluation(self, arm: Arm, part: Part) -> Tree:
        model = {"source": STUDENT}
        target = {"label": "arm"}
        if last := arm.jobs and arm.jobs[-1]:
            is_full = last["adapter"]["name"] == "full"
            model = {"source": f"artifact:{last['name']}"} if is_full else last["model"]
            target |= {} if is_full else {"adapter": last["name"]}
        held_out = [self.jobs.locate(part.held_out)]
        return {
            "name": "score",
            "storage": str(self.work / "store"),
            "model": model,
            "data": {"train": [self.jobs.locate("faq")], "eval": {"sources": held_out}, "max_length": 256},
            "targets": [target],
            "evaluate": {"tasks": list(part.tasks), "max_new_tokens": part.max_new_tokens, "batch_size": 64},
        }

    def _evaluate(self, job: EvaluateJob) -> Tree:
        """Per-example scores by task, which the evaluation program does not keep."""
        prepared = prepare_evaluation(job)
        adapter = job.targets[0].adapter
        dtype, _ = resolve_dtype(job.model.dtype, "cpu")
        model: Any = load_model(prepared.model.folder, dtype, quantization=job.model.quantization)
        if adapter is not None:
            folder = find_adapter(adapter, prepared.model, storage=job.storage).folder
            model = PeftModel.from_pretrained(model, str(folder), adapter_name="arm").eval()
        inputs = model, prepared.tokenizer, prepared.held_out, job.evaluate
        result = evaluate_model(*inputs, adapter=adapter and "arm", threads=self.threads)
        return {task.name: [asdict(row) for row in scored] for task, scored in result.task_scores}


def format_table(part: Part, scores: dict[str, TaskScores], results: dict[str, list[Tree]]) -> str:
    """A Markdown table with a line for each arm and arm that it is compared with."""
    costs = COSTS if part.has_costs else {}
    head = ["", "against", *(cell for name in part.metrics for cell in (name, "difference (95 %)"))]
    lines = [[*head, *(title for title, _, _ in costs.values())]]
    lines.append(["---"] * len(lines[0]))
    for arm in part.arms:
        metrics = {name: value for task, rows in scores[arm.label] for name, value in task.aggregate(rows).items()}
        for other in arm.against or ("",):
            deltas = compute_deltas({"base": scores[other], "arm": scores[arm.label]})["arm"] if other else {}
            cells = [arm.label, other]
            for name in part.metrics:
                delta = deltas.get(f"eval.{name}")
                interval = f"{delta.delta:+.3f} ({delta.low:+.3f} to {delta.high:+.3f})" if delta else ""
                cells += [f"{metrics[name]:.3f}", interval]
            for name, (_, unit, pattern) in costs.items():
                cells.append(pattern.format(results[arm.label][-1]["metrics"][name] / unit))
            lines.append(cells)
    return "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def describe_synthesis(results: Sequence[Tree]) -> str:
    metrics = [result["metrics"] for result in results if "synthesize.rows" in result["metrics"]]
    return "".join(
        f"{row['synthesize.rows']:.0f} rows kept, {row['synthesize.dropped']:.0f} dropped.\n" for row in metrics
    )


def write_data(source: Path, target: Path) -> None:
    if not (source / "banking77").is_dir() or not (source / "e2e_nlg").is_dir():
        raise SystemExit("set LMRAY_BENCH_DATA to the folder that holds banking77/ and e2e_nlg/")
    for name, rows in (split_banking(source / "banking77") | split_e2e(source / "e2e_nlg")).items():
        write_atomic(target / f"{name}.jsonl", "".join(json.dumps(row) + "\n" for row in rows))


def main() -> None:
    kind = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(prog="lmray bench little-data", description=__doc__, formatter_class=kind)
    parser.add_argument("--parts", type=lambda text: text.split(","), help="default: all")
    parser.add_argument("--seed", type=int, default=0, help="of training and sampling; the data stays the same")
    parser.add_argument("--threads", type=int, default=os.cpu_count())
    parser.add_argument("--work", type=Path, default=cache_root() / "bench" / "little-data", help="runs and results")
    arguments = parser.parse_args()
    work = arguments.work.resolve() / f"seed-{arguments.seed}"
    bench = Bench(work, Jobs(work / "data", arguments.seed), arguments.threads)
    parts = make_parts(bench.jobs)
    if unknown := set(arguments.parts or ()) - set(parts):
        parser.error(f"unknown parts: {', '.join(sorted(unknown))}; allowed: {', '.join(parts)}")
    write_data(Path(os.environ.get("LMRAY_BENCH_DATA", "")), bench.jobs.data)
    torch.set_num_threads(arguments.threads)
    for part in (parts[name] for name in arguments.parts or parts):
        results = {}
        scores = {}
        for arm in part.arms:
            results[arm.label] = bench.run_arm(arm)
            scores[arm.label] = bench.score_arm(arm, part)
        synthesis = describe_synthesis([result for arm in results.values() for result in arm])
        print(f"## {part.title}\n\n{synthesis}\n{format_table(part, scores, results)}", flush=True)
    print(describe(arguments.threads))


if __name__ == "__main__":
    main()
