"""Ranks that share a validation's task get the scores and the best step of one worker."""

from __future__ import annotations

import pytest

from lmray.testing.jobs import curve, run_here
from lmray.testing.tiny import tiny_model_folder
from tests.support.best_metric import FIELD, make_job
from tests.support.matrix import sharding
from tests.support.ranks import train_ranks

CHECKSUM = {"evaluate.tasks": ["tests.support.best_metric:Checksum"], FIELD: "checksum", "train.learning_rate": 1e-3}
CASES = {
    "decisions, ddp": ("decisions", "ddp", {}),
    "decisions, fsdp2": ("decisions", "fsdp2", {}),
    "decisions, fsdp2, full": ("decisions", "fsdp2", {"adapter": "full", "train.learning_rate": 1e-3}),
    "decisions, zero 3": ("decisions", "zero 3", {}),
    "choices, fsdp2": ("choices", "fsdp2", {}),
    "embedder, fsdp2": ("encoder", "fsdp2", {}),
    "text, ddp": ("text", "ddp", {}),
    "text, zero 2": ("text", "zero 2", {}),
    "a rank without a prompt": ("text", "ddp", {"evaluate.max_examples": 1}),
    "images, ddp": ("images", "ddp", {}),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_two_ranks_match_one(tiny_model, tmp_path, case):
    kind, strategy, changes = CASES[case]
    if kind in ("text", "images"):
        tiny_model = tiny_model_folder(tmp_path / "varied", initializer_range=0.3)  # its text depends on the prompt
        changes = changes | CHECKSUM
    one = make_job(kind, tiny_model, tmp_path).changed(changes | {"train.load_best_model_at_end": True})
    split = {"resources.workers": 2, "train.per_device_train_batch_size": 2}
    two = one.changed({"name": "two", "sharding": sharding(strategy, tmp_path), **split})
    expected = run_here(one, tmp_path / "scratch").metrics
    found = train_ranks(two).metrics

    assert any(curve(one, one.best_metric)), "scores of zero would be equal for any outputs"
    for name in ("train.loss", "eval.loss", one.best_metric):
        assert curve(two, name) == pytest.approx(curve(one, name), abs=1e-4)
    for name in ("train.best_step", one.best_metric):
        assert found[name] == pytest.approx(expected[name], abs=1e-4)
