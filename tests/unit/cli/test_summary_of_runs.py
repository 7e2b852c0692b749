"""Real runs of a tiny model leave what their summaries need: the main score has an interval of its own."""

from __future__ import annotations

import re
from typing import Any

import pytest

from lmray.config import Document, decode, dump
from lmray.context import LocalContext, Result
from lmray.job import PipelineJob, SweepJob
from lmray.launcher.summary import StoreAccess, summarize
from lmray.pipeline.program import StepExecutor, pipeline
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_job, write_jsonl
from tests.support.in_process import run_in_process
from tests.support.sweeps import SerialEngine

pytestmark = pytest.mark.slow


def count_intervals(result: Result, metric: str) -> int:
    """How many values of `metric` the summary shows with an interval that holds the value and has a width."""
    text = "\n".join(summarize(result, StoreAccess()).format_text(100))
    found = re.findall(rf"\b{metric} +(?:[-\d.]+ +)?([\d.]+) \[([\d.]+), ([\d.]+)\]", text)
    return sum(float(low) <= float(value) <= float(high) and low != high for value, low, high in found)


@pytest.fixture
def training(tiny_model, tiny_data, tmp_path) -> Any:
    tasks = {"tasks": ["exact_match"], "max_new_tokens": 2}
    return dump(tiny_job(tiny_model, tiny_data, tmp_path / "store", train__max_steps=2, evaluate=tasks))


def test_a_methods_own_score(tiny_model, tmp_path):
    rows = [{"prompt": f"say {n}", "chosen": f"red {n}", "rejected": "no", "topic": f"t{n % 4}"} for n in range(16)]
    pairs = write_jsonl(tmp_path / "pairs.jsonl", rows)
    job = tiny_job(tiny_model, pairs, tmp_path / "store", method="dpo", train__max_steps=2)
    assert count_intervals(run_here(job, tmp_path / "scratch"), "preference_accuracy") == 1


def test_a_sweeps_winner(training):
    tree = {"kind": "sweep", "name": "s", "storage": training["storage"], "job": training, "search": {"num_trials": 2}}
    tree |= {"space": {"adapter.r": {"choice": [2, 4]}}, "extra_metrics": ["eval.exact_match"]}
    assert count_intervals(SerialEngine(decode(SweepJob, Document("sweep", tree))).run(), "exact_match") == 1


def test_a_pipelines_training_and_evaluation(training, tmp_path):
    evaluation = {"kind": "evaluate"} | {key: training[key] for key in ("model", "data", "evaluate")}
    evaluation["targets"] = [{"label": "base"}, {"label": "tuned", "adapter": "${steps.train.artifact}"}]
    steps = {"train": {"job": training | {"output": {"artifact": "colors"}}}, "evaluate": {"job": evaluation}}
    tree = {"kind": "pipeline", "name": "p", "storage": training["storage"], "steps": steps}
    job = decode(PipelineJob, Document("pipeline", tree))

    result = pipeline(job, LocalContext(run_folder(job), scratch=tmp_path / "scratch"), StepExecutor(run_in_process))
    assert count_intervals(result, "exact_match") == 2
