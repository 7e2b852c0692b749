"""Runs in one process share the base model and the calibration, and have the losses of runs that do not."""

from __future__ import annotations

import json

import pytest

from lmray.components.pruning import one_shot
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train import model
from lmray.train.shared import sharing

pytestmark = pytest.mark.integration
PRUNE = {"name": "prune", "multiple_of": 8}


@pytest.mark.parametrize(
    ("first", "second", "calls"),
    [
        ({}, {"adapter__r": 2}, ["load"]),
        # The rungs share the quantized model. A finished trial frees it, and is scored on the unquantized model.
        ({"model__quantization": "nf4"}, {"model__quantization": "nf4", "adapter__r": 2}, ["load"] * 4),
        ({"adapter": "full"}, {}, ["load", "load", "load"]),
        (
            {"method": PRUNE},
            {"method": PRUNE | {"remaining": 0.7}, "adapter__r": 2},
            ["load", "calibrate", *["load"] * 3],
        ),
    ],
)
def test_sharing_changes_no_loss(wide_model, tiny_data, tmp_path, monkeypatch, first, second, calls):
    def make(name, changes):
        return tiny_job(wide_model, tiny_data, tmp_path / "store", name=name, train__max_steps=3, **changes)

    def count(name, function):
        return lambda *args, **options: seen.append(name) or function(*args, **options)

    alone, seen = run_here(make("alone", second), tmp_path / "scratch"), []
    monkeypatch.setattr(model, "load_model", count("load", model.load_model))
    monkeypatch.setattr(one_shot, "calibrate", count("calibrate", one_shot.calibrate))
    with sharing({}):
        for stop_at in (1, None):
            run_here(make("first", first), tmp_path / "scratch", stop_at=stop_at)
        result = run_here(job := make("second", second), tmp_path / "scratch")
    assert seen == calls and curve(job) == curve(make("alone", second))
    losses, tokens = zip(*json.loads((run_folder(job) / "losses.json").read_text())["losses"], strict=True)
    assert sum(losses) / sum(tokens) == result.metrics["eval.loss"] == alone.metrics["eval.loss"]
