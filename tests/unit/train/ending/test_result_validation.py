"""A merged or quantized result has its method's validation metrics, measured on the model as it is saved."""

from __future__ import annotations

import pytest
import torch

from lmray.components.methods.base import list_validation_metrics
from lmray.job.sweep import get_default_objectives
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train.validation.example_values import read_example_values
from tests.contracts.test_methods import make_row

pytestmark = pytest.mark.slow
SAMPLING = {"num_prompts": 4, "max_completion_length": 6}


@pytest.fixture
def make_job(tiny_model, tmp_path):
    def make(name):
        rows = [make_row(name, row, index) for index, row in enumerate(tiny_rows())]
        settings = {}
        if name in ("grpo", "raft"):
            settings = {"rewards": [{"name": "regex", "pattern": "(?s).*[a-z].*"}], "num_generations": 4, **SAMPLING}
        if name == "distill":
            teacher = tiny_model_folder(tmp_path / "teacher", seed=1)
            settings = {"teacher": {"source": str(teacher)}, "on_policy": SAMPLING}
        if settings:
            rows = [{"prompt": row["prompt"]} for row in tiny_rows()]
        data = write_jsonl(tmp_path / "rows.jsonl", rows)
        changes = {"train__max_steps": 3, "data__eval": {"split": 0.25, "by": None}, "output": {"artifact": "tuned"}}
        return tiny_job(tiny_model, data, tmp_path / "store", method={"name": name, **settings}, **changes)

    return make


@pytest.mark.parametrize("name", ["dpo", "kto", "orpo", "simpo", "grpo", "raft", "distill"])
def test_a_merge_in_a_later_attempt_repeats_the_metrics_of_training(make_job, name, tmp_path):
    job = make_job(name)
    first = run_here(job, tmp_path / "scratch")
    trained = first.metrics
    job = job.changed({"output.quantize": "merged"})
    second = run_here(job, tmp_path / "scratch")
    merged = second.metrics

    assert trained[list_validation_metrics(job.method)[0]] > 0
    for metric in list_validation_metrics(job.method):
        assert merged[metric] == pytest.approx(trained[metric], abs=1e-4), metric
        assert merged[metric.replace("eval.", "train.unquantized_")] == trained[metric]
        assert second.details["origin"]["score_digests"][metric] == first.details["origin"]["score_digests"][metric]
    assert ("eval.loss" in merged) == (job.method.rollout_config is None)  # the prompts have no answers
    assert set(get_default_objectives(job)) <= set(merged)


def test_metrics_and_their_values_by_row_follow_the_scheme(make_job, tmp_path):
    margins = []
    for scheme in ("q8_0", None):
        job = make_job("dpo").changed({"output.quantize": scheme})
        margins.append(run_here(job, tmp_path / "scratch").metrics["eval.preference_margin"])
        total, count = read_example_values(run_folder(job), "eval.preference_margin").sum(axis=0)
        assert total / count == pytest.approx(margins[-1])
    assert 1e-4 < abs(margins[0] - margins[1]) < 0.2 * abs(margins[1])


def test_a_validation_that_does_not_fit_costs_only_its_metrics(make_job, tmp_path, monkeypatch):
    def run_out_of_memory(*_):
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr("lmray.train.ending.result_validation.load_base_model", run_out_of_memory)
    job = make_job("dpo").changed({"output.quantize": "merged"})
    result = run_here(job, tmp_path / "scratch")
    assert result.artifact and any("memory" in warning for warning in result.details["warnings"])
    assert "eval.preference_loss" not in result.metrics
    assert read_example_values(run_folder(job), "eval.preference_loss") is None
