"""A run that is paused after a given step, and resumed."""

from __future__ import annotations

import pytest

from lmray.context import LocalContext
from lmray.store.runs.storage import open_run_storage
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.program import train
from lmray.train.trainer import Trainer

ATP = {"name": "atp", "remaining": 0.6, "multiple_of": 8, "search_fraction": 0.2}


@pytest.mark.parametrize("method", ["sft", ATP], ids=["sft", "atp"])
def test_training_in_segments_matches_one_run(tiny_model, tiny_data, tmp_path, method):
    settings = {"method": method, "adapter__lora_dropout": 0.1}
    whole, parts = (tiny_job(tiny_model, tiny_data, tmp_path, name=name, **settings) for name in ("whole", "parts"))
    run_here(whole, tmp_path / "scratch")
    statuses = []
    for until in (2, 2, 4, 99):
        context = LocalContext(open_run_storage(parts).folder, scratch=tmp_path / "other")
        statuses.append(train(parts, context, until=until).status)
        assert len(curve(parts)) == min(until, 6)
    assert statuses == ["stopped", "stopped", "stopped", "succeeded"]
    assert curve(parts) == curve(whole)
    assert len(curve(parts, "eval.loss")) == 3, "also where it is left"
    assert curve(parts, "eval.loss")[-1:] == curve(whole, "eval.loss")


def test_rungs_neither_select_a_step_nor_use_up_patience(tiny_model, tiny_data, tmp_path, monkeypatch):
    losses = {1: 0.1, 2: 0.9, 3: 0.8, 4: 0.9, 6: 0.7}
    monkeypatch.setattr(Trainer, "_evaluate_loss", lambda self: losses[self.state.step])
    settings = {"train__eval_steps": 3, "train__load_best_model_at_end": True, "train__early_stopping_patience": 1}
    job = tiny_job(tiny_model, tiny_data, tmp_path, **settings)
    context = LocalContext(open_run_storage(job).folder, scratch=tmp_path / "scratch")

    metrics = train(job, context, until=1, promote=lambda rung: 2 * rung).metrics

    assert curve(job, "eval.loss") == list(losses.values())
    assert (metrics["train.best_step"], metrics["eval.loss"]) == (6, 0.7)
