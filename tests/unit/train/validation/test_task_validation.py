"""`train.metric_for_best_model` in a run and in its plan."""

from __future__ import annotations

import math
from unittest.mock import Mock

import pytest
import torch

from lmray.components.sharding.fsdp2 import Fsdp2
from lmray.components.tasks.chrf import Chrf
from lmray.config import dump
from lmray.context import LocalContext
from lmray.errors import ConfigError, DivergenceError
from lmray.evaluate.decisions import read_distributed_logprobs
from lmray.scheduling.resources.hardware import get_local_machine
from lmray.store.metrics.progress import RunProgress
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, write_jsonl
from lmray.train.planning.plan import make_plan
from lmray.train.planning.preflight import preflight
from lmray.train.planning.prepare import prepare_training
from lmray.train.planning.task_validation import sample_rows
from lmray.train.program import train
from lmray.train.validation.task_validation import TaskValidator
from tests.support.best_metric import FIELD, TEAMS, make_job
from tests.support.stops import stop_within_step

DROPOUT = {"adapter.lora_dropout": 0.2}
BEST = {"train.load_best_model_at_end": True}
PRUNE = {"name": "prune", "remaining": 0.75, "multiple_of": 8, "calibration_rows": 4}
GRPO = {"name": "grpo", "num_prompts": 2, "num_generations": 2, "max_completion_length": 4}
CASES = {
    "decisions": ("decisions", DROPOUT),
    "text": ("text", DROPOUT | {"train.neftune_noise_alpha": 5, "train.gradient_checkpointing": True}),
    "adapted head": ("decisions", {"adapter.target_modules": ["o_proj", "lm_head"]}),
    "choices": ("choices", DROPOUT),
    "embedder": ("encoder", {}),
    "reranker": ("reranker", {}),
    "images": ("images", DROPOUT),
    "dpo": ("pairs", DROPOUT),
    "grpo": ("text", {"method": GRPO | {"rewards": [{"name": "regex", "pattern": "[a-m]"}]}}),
    "full": ("text", {"adapter": "full"}),
    "bfloat16": ("text", {"model.dtype": "bfloat16"}),
    "dora": ("text", {"adapter.use_dora": True, "adapter.modules_to_save": ["lm_head"]}),
    "adalora": ("text", {"adapter": "adalora"}),
    "ia3": ("text", {"adapter": "ia3"}),
    "lisa": ("text", {"adapter": {"name": "lisa", "lisa_activated_layers": 1, "lisa_interval_steps": 3}}),
    "prompt tuning": ("choices", {"adapter": "prompt_tuning"}),
    "averaged": ("decisions", {"train.weight_averaging": {"last_fraction": 1.0}}),
    "sliced": ("decisions", {"method": PRUNE}),
    "pruned without steps": ("decisions", {"method": PRUNE, "train.max_steps": 0}),
    "masked": ("text", {"method": PRUNE | {"recovery": "masked"}}),
    "joint search": ("text", {"method": PRUNE | {"name": "atp", "search": "joint"}}),
}


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=pytest.mark.slow if index > 1 else ()) for index, case in enumerate(CASES)]
)
def test_scores_as_the_final_evaluation_does_and_changes_no_curve(tiny_model, tmp_path, monkeypatch, case):
    kind, changes = CASES[case]
    scored_texts = []
    score = Chrf.score

    def draw_and_score(self, example, completion):
        torch.rand(1)  # as a plug-in might
        scored_texts.append(completion)
        return score(self, example, completion)

    monkeypatch.setattr(Chrf, "score", draw_and_score)
    monkeypatch.setattr("lmray.train.ending.result.score_baselines", lambda *_: None)  # their answers are scored too
    job = make_job(kind, tiny_model, tmp_path).changed(changes)
    plain = job.changed({"name": "plain", FIELD: None})
    expected = run_here(plain, tmp_path / "scratch").metrics
    final_texts = list(scored_texts)
    run_here(job, tmp_path / "scratch")

    for name in ("train.loss", "train.grad_norm", plain.best_metric):
        assert curve(job, name) == curve(plain, name)
    for name in filter(job.validation_task.reports, expected):
        assert len(curve(job, name)) == len(curve(plain, plain.best_metric)) > 0
        assert curve(job, name)[-1] == pytest.approx(expected[name], abs=1e-4)
    assert scored_texts[-2 * len(final_texts) :] == 2 * final_texts


@pytest.mark.slow
def test_decisions_take_a_pass_only_for_rows_that_the_loss_dropped(tiny_model, tmp_path, monkeypatch):
    tickets = ["x" * 300, "y", "y", "zz"]
    rows = write_jsonl(tmp_path / "eval.jsonl", [{"prompt": text, "completion": "pay"} for text in tickets])
    job = make_job("decisions", tiny_model, tmp_path)
    source = dump(job.data.train[0]) | {"source": str(rows)}
    job = job.changed({"data.eval": {"split": None, "by": None, "sources": [source]}})
    read = Mock(wraps=read_distributed_logprobs)
    monkeypatch.setattr("lmray.train.validation.task_validation.read_distributed_logprobs", read)
    metrics = run_here(job, tmp_path / "scratch").metrics

    assert [len(call.args[1]) for call in read.call_args_list] == [1, 1, 1]
    assert curve(job, "eval.log_loss")[-1] == pytest.approx(metrics["eval.log_loss"], abs=1e-5)


def script_scores(monkeypatch, name: str, scores: list[float]) -> None:
    evaluate = TaskValidator.evaluate
    monkeypatch.setattr(TaskValidator, "evaluate", lambda self, step: evaluate(self, step) | {name: scores[step - 1]})


@pytest.mark.parametrize(
    ("metric", "scores", "best_step"),
    [("eval.accuracy", [0.2, 0.9, 0.1, 0.3], 2), ("eval.calibration_error", [0.5, 0.1, 0.1, 0.9], 3)],
    ids=["highest", "lowest, with a tie that the loss decides"],
)
def test_resumed_run_stops_early_and_returns_the_best_step(
    tiny_model, tmp_path, monkeypatch, metric, scores, best_step
):
    script_scores(monkeypatch, metric, scores)
    changes = {FIELD: metric, "train.eval_steps": 1, "train.early_stopping_patience": 2}
    job = make_job("decisions", tiny_model, tmp_path).changed(changes | BEST)
    assert train(job, LocalContext(run_folder(job), scratch=tmp_path / "scratch"), until=2).status == "stopped"
    metrics = run_here(job, tmp_path / "scratch").metrics

    losses = curve(job, "eval.loss")
    assert losses == sorted(losses, reverse=True), "the loss would have chosen the last step"
    assert (metrics["train.steps"], metrics["train.best_step"]) == (4, best_step)
    assert metrics["eval.loss"] == losses[best_step - 1]
    assert metrics["eval.log_loss"] == pytest.approx(curve(job, "eval.log_loss")[best_step - 1], abs=1e-6)
    assert metrics[metric] not in scores, "the result's score is that of the final evaluation"

    name = metric.removeprefix("eval.")
    assert f'alt="validation {name}"' in (run_folder(job) / "report.html").read_text()
    assert f"val {name} {scores[-1]:.4f}" in str(RunProgress(run_folder(job)).poll()[-1])


@pytest.mark.slow
def test_a_score_that_is_flat_at_a_sweeps_rungs_uses_up_no_patience(tiny_model, tmp_path, monkeypatch):
    script_scores(monkeypatch, "eval.accuracy", [0.3, 0.3, 0.3, 0.3, 0.8, 0.9])
    changes = {FIELD: "accuracy", "train.eval_steps": 5, "train.early_stopping_patience": 2}
    job = make_job("decisions", tiny_model, tmp_path).changed(changes | BEST)
    context = LocalContext(run_folder(job), scratch=tmp_path / "scratch")
    result = train(job, context, until=1, promote=lambda rung: 2 * rung)
    assert curve(job, "eval.accuracy") == [0.3, 0.3, 0.3, 0.8, 0.9]
    assert result.metrics["train.best_step"] == 6


@pytest.mark.slow
def test_a_metric_of_the_method_selects(tiny_model, tmp_path):
    changes = {"method": "reward", "evaluate.tasks": [], FIELD: "preference_margin"}
    job = make_job("pairs", tiny_model, tmp_path).changed(changes | BEST)
    metrics = run_here(job, tmp_path / "scratch").metrics
    margins = curve(job, "eval.preference_margin")
    assert metrics["eval.preference_margin"] == max(margins) > min(margins)


@pytest.mark.slow
def test_a_stop_during_generation_resumes_with_that_validation(tiny_model, tmp_path, monkeypatch):
    whole = make_job("text", tiny_model, tmp_path).changed(DROPOUT)
    run_here(whole, tmp_path / "scratch")
    job = whole.changed({"name": "stopped"})
    with monkeypatch.context() as patch:
        patch.setattr("lmray.train.guards.interrupts.FIRST_POLL_S", 0.0)
        stop = stop_within_step(4, 1, "validation completions")
        assert train(job, LocalContext(run_folder(job), scratch=tmp_path / "scratch", stop=stop)).status == "stopped"
    assert len(curve(job)) == 3

    run_here(job, tmp_path / "scratch")
    for name in ("train.loss", "eval.loss", "eval.chrf"):
        assert curve(job, name) == curve(whole, name)


@pytest.mark.parametrize(("reported", "error"), [({}, ConfigError), ({"eval.log_loss": math.nan}, DivergenceError)])
@pytest.mark.slow
def test_a_missing_score_is_an_error(tiny_model, tmp_path, monkeypatch, reported, error):
    monkeypatch.setattr(TaskValidator, "evaluate", lambda self, step: reported)
    with pytest.raises(error, match=r"eval\.log_loss"):
        run_here(make_job("decisions", tiny_model, tmp_path), tmp_path / "scratch")


@pytest.mark.slow
def test_the_sample_is_bounded_and_has_labels_that_take_turns(tiny_model, tmp_path):
    job = make_job("text", tiny_model, tmp_path, num_rows=3 * 256)
    job = job.changed({"data.eval": {"split": None, "by": None, "sources": [{"source": job.data.train[0].source}]}})
    job = job.changed({"data.score_seen_rows": True})
    prepared = prepare_training(job)
    sample = sample_rows(job, prepared)
    assert len(sample) == 256
    assert {row.completion for row in sample} == set(TEAMS)
    assert sample == sample_rows(job.changed({"train.seed": 1}), prepared)
    assert len(sample_rows(job.changed({"evaluate.max_examples": 300}), prepared)) == 300
    assert "256 of 768 rows" in "\n".join(make_plan(job, prepared).lines())


@pytest.mark.parametrize("kind", ["choices", "text", pytest.param("encoder", marks=pytest.mark.slow)])
def test_each_validation_counts_in_the_planned_time(tiny_model, tmp_path, kind):
    job = make_job(kind, tiny_model, tmp_path)
    prepared = prepare_training(job)

    def estimate(changes) -> float:
        changed = job.changed(changes)
        plan = make_plan(changed, prepared)
        return preflight(changed, plan, [get_local_machine()], flops_per_s=1e9, disk=False).total_seconds[1]

    of_three = estimate({}) - estimate({FIELD: None})
    of_six = estimate({"train.eval_steps": 1}) - estimate({"train.eval_steps": 1, FIELD: None})
    assert of_three > 0
    assert of_six == pytest.approx(2 * of_three)


def test_the_plan_refuses_what_data_or_hardware_rule_out(tiny_model, tmp_path, monkeypatch):
    job = make_job("text", tiny_model, tmp_path)
    with pytest.raises(ConfigError, match=r"json_name_match.*these validation rows"):
        make_plan(job.changed({"evaluate.tasks": ["json_match"], FIELD: "json_name_match"}))

    monkeypatch.setattr("lmray.train.planning.placement.choose_sharding", lambda *_: (Fsdp2(), "it does not fit"))
    with pytest.raises(ConfigError, match=r"chrf.*fsdp2") as caught:
        make_plan(job.changed({"sharding": "auto", "resources.workers": 2}))
    assert f"{FIELD}=null" in caught.value.hint
