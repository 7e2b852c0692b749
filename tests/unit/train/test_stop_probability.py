"""A run reports how surely its result ends a turn."""

from __future__ import annotations

import math
from statistics import fmean

import numpy as np
import pytest
import torch
from peft import PeftModel

from lmray.data.tokenization.tokenize import TokenizedExample
from lmray.evaluate.loss import distributed_example_losses, example_losses
from lmray.models.loading.load import load_model
from lmray.testing.jobs import run_here, tiny_job
from lmray.train.ending import final_evaluation
from lmray.train.planning.prepare import prepare_training


def make_example(*ids: int) -> TokenizedExample:
    return TokenizedExample(np.array([5, *ids]), np.array([-100, *ids]))


def test_truncated_examples_do_not_count():
    rows = [(make_example(7, 2), make_example(2, 7)), (make_example(2),)]
    assert final_evaluation.compute_stop_probability(rows, [math.log(2), 9.0, 0.0], [2]) == pytest.approx(0.75)
    assert final_evaluation.compute_stop_probability(rows, [0.0] * 3, [3]) is None


def test_ranks_share_the_last_losses(tiny_model):
    model = load_model(tiny_model, "float32")
    rows = [(make_example(7, 2), make_example(8, 9, 2)), (make_example(2),), (make_example(6, 2),)]
    options = {"batch_size": 2, "pad_token_id": 0, "device": "cpu"}
    found = []
    example_losses(model, rows, on_last_losses=found.append, **options)
    for rank in range(2):
        distributed_example_losses(
            model, rows, shard=(rank, 2), all_reduce=torch.clone, on_last_losses=found.append, **options
        )
    assert np.add(found[1], found[2]) == pytest.approx(found[0], abs=1e-5)


@pytest.mark.parametrize("reuses_last_step", [True, False])
def test_metric_is_that_of_the_saved_adapter(tiny_model, tiny_data, tmp_path, monkeypatch, reuses_last_step):
    if not reuses_last_step:
        monkeypatch.setattr("lmray.train.program.cache_final_losses", lambda trainer: None)
    job = tiny_job(tiny_model, tiny_data, tmp_path, train__max_steps=1, evaluate={"tasks": ["loss"]})
    result = run_here(job, tmp_path / "scratch")

    model = PeftModel.from_pretrained(load_model(tiny_model, "float32"), result.details["adapter"])
    examples = [example for row in prepare_training(job).eval_sequences for example in row]
    logits = [model(torch.tensor([example.input_ids[:-1].tolist()])).logits[0, -1] for example in examples]
    expected = fmean(one.softmax(-1)[2].item() for one in logits)
    assert result.metrics["eval.eos_probability"] == pytest.approx(expected, rel=1e-4)
    assert any(f"{expected:.2f}" in warning for warning in result.details["warnings"])


def test_warning_does_not_advise_the_template_in_use(tiny_model, tiny_data, tmp_path):
    changes = {"train__max_steps": 1, "model__chat_template": "chatml_eos", "evaluate": {"tasks": ["loss"]}}
    result = run_here(tiny_job(tiny_model, tiny_data, tmp_path, **changes), tmp_path / "scratch")
    (warning,) = (warning for warning in result.details["warnings"] if "probability" in warning)
    assert "chatml_eos" not in warning
