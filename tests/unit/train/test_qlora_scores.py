"""A QLoRA adapter is scored on the unquantized base model, which endpoints serve, or else says that it was not."""

from __future__ import annotations

import weakref
from pathlib import Path

import pytest
import torch
from peft import PeftModel

from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.evaluate.loss import held_out_loss
from lmray.models.loading.load import load_model
from lmray.models.loading.source import open_saved_model
from lmray.models.saved import SavedModel
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.ending import final_evaluation
from lmray.train.planning.prepare import prepare_training
from lmray.train.validation.example_values import read_example_values
from tests.support.ranks import train_ranks

pytest.importorskip("bitsandbytes")
SLOW = pytest.mark.slow


@pytest.fixture
def make(wide_model, tiny_data):
    def make_qlora(**changes):
        fields = {"model__quantization": "nf4", "train__max_steps": 2, "output": {"artifact": "tuned"}}
        fields["evaluate"] = {"tasks": ["loss"]}
        return tiny_job(wide_model, tiny_data, Path(open_store().location), **(fields | changes))

    return make_qlora


def check_scored_on(quantization, job):
    """The registered scores, the values behind their intervals, and the version's later uses are of one base model."""
    rows = prepare_training(job).eval_sequences

    def measure(model):
        return pytest.approx(held_out_loss(model, rows, batch_size=4, pad_token_id=0, device="cpu"), abs=1e-5)

    registry = Artifacts(open_store())
    version = registry.find("tuned")
    base = load_model(Path(job.model.source), "float32", quantization=quantization)
    if job.evaluate.tasks:
        assert version.metrics["base.loss"] == measure(base)
    loss = version.metrics["eval.loss"]
    assert loss == measure(PeftModel.from_pretrained(base, run_folder(job) / "adapter"))
    assert loss == measure(open_saved_model(SavedModel.from_artifact(registry, version)).load("float32"))

    total, count = read_example_values(run_folder(job), "eval.loss").sum(axis=0)
    assert total / count == pytest.approx(loss, abs=1e-5)
    assert make_job(EvaluateCommand(["tuned"], "loss", [job.data.train[0].source])).model.quantization == quantization
    assert version.origin["quantization"] == job.model.quantization


@pytest.mark.parametrize(
    "changes",
    [
        {},
        pytest.param({"evaluate": {"tasks": []}}, marks=SLOW),
        pytest.param({"model__quantization": "int8", "adapter__use_dora": True}, marks=SLOW),
        pytest.param({"train__load_best_model_at_end": True, "train__eval_steps": 1}, marks=SLOW),
    ],
)
def test_scores_are_of_the_served_base(make, tmp_path, changes):
    job = make(**changes)
    metrics = run_here(job, tmp_path / "scratch").metrics
    check_scored_on(None, job)
    assert metrics["eval.loss"] != metrics["train.quantized_loss"] == curve(job, "eval.loss")[-1]


@pytest.mark.parametrize("obstacle", ["task", pytest.param("weights", marks=SLOW), pytest.param("loss", marks=SLOW)])
def test_scores_stay_quantized_and_say_so_if_the_base_does_not_fit(make, tmp_path, monkeypatch, obstacle):
    evaluate = final_evaluation.evaluate_model

    def run_out(*args):
        raise torch.OutOfMemoryError("CUDA out of memory")

    def evaluate_until_tuned(model, *args, **options):
        if options["adapter"] and not getattr(model, "is_loaded_in_4bit", False):
            run_out()
        return evaluate(model, *args, **options)

    patches = {
        "weights": ("read_total_memory", lambda: 1),
        "loss": ("validate_model", run_out),
        "task": ("evaluate_model", evaluate_until_tuned),
    }
    monkeypatch.setattr(final_evaluation, *patches[obstacle])
    job = make()
    result = run_here(job, tmp_path / "scratch")
    check_scored_on("nf4", job)
    assert any("nf4" in warning for warning in result.details["warnings"])
    assert "base model in nf4" in (run_folder(job) / "report.html").read_text()


@SLOW
def test_one_base_model_is_in_memory_at_a_time(make, tmp_path, monkeypatch):
    loaded = []

    def load(*args, **options):
        assert not any(reference() for reference in loaded)
        model = load_model(*args, **options)
        loaded.append(weakref.ref(model))
        return model

    monkeypatch.setattr("lmray.train.model.load_model", load)
    run_here(make(), tmp_path / "scratch")
    assert len(loaded) > 1


@SLOW
def test_an_online_method_scores_its_base_unquantized_too(make, tmp_path):
    method = {
        "name": "grpo",
        "rewards": [{"name": "regex", "pattern": "[a-h]"}],
        "num_generations": 2,
        "max_completion_length": 6,
    }
    fields = {"method": method, "evaluate": {"tasks": []}}
    job = make(**fields)
    quantized = run_here(job, tmp_path / "scratch")
    plain = run_here(make(name="plain", model__quantization=None, **fields), tmp_path / "scratch")
    assert quantized.metrics["base.reward"] == plain.metrics["base.reward"] != curve(job, "base.reward")[0]
    assert quantized.details["origin"]["score_digests"] == plain.details["origin"]["score_digests"]

    continued = make(name="continued", adapter__init_from=quantized.artifact, **fields)
    assert run_here(continued, tmp_path / "scratch").metrics["base.reward"] == quantized.metrics["eval.reward"]


@SLOW
def test_the_losses_of_quantized_shards_do_not_pass_for_the_results(make):
    job = make(sharding="fsdp2", resources__workers=2)
    train_ranks(job)
    check_scored_on(None, job)
