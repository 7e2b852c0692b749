"""Ranks with different numbers of images, or none, give the loss curve of one worker."""

from __future__ import annotations

import pytest

from lmray.testing.families import tiny_family_folder, write_image_rows
from lmray.testing.jobs import curve, run_here, tiny_job
from tests.support.matrix import sharding
from tests.support.ranks import train_ranks

TRAINED = {"model__vision": {"freeze_tower": False, "freeze_projector": False}}
CASES = {
    "fsdp2, frozen tower": ("idefics3", "fsdp2", {}),
    "fsdp2, trained tower": ("qwen3_vl", "fsdp2", TRAINED),
    "fsdp2, full, trained projector": ("llava", "fsdp2", {"adapter": "full", "model__vision__freeze_projector": False}),
    "fsdp2, dpo": ("gemma3", "fsdp2", {"method": "dpo"}),
    "ddp, trained tower": ("idefics3", "ddp", TRAINED),
    "zero 2, trained tower": ("idefics3", "zero 2", TRAINED),
    "zero 3, frozen tower": ("idefics3", "zero 3", {}),
    "zero 3, trained tower": ("idefics3", "zero 3", TRAINED),
}


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=pytest.mark.slow if index else ()) for index, case in enumerate(CASES)]
)
def test_a_rank_without_images_matches_one_worker(case, tmp_path):
    """A step has one row with two images and one with text only. The ranks run first, so their cache is empty."""
    family, strategy, changes = CASES[case]
    model, seed = tiny_family_folder(tmp_path / "model", family), 100 * list(CASES).index(case)
    data = write_image_rows(tmp_path / "rows.jsonl", [[seed, seed + 1], []], as_pairs="method" in changes)
    changes = {
        "data__eval": {"split": None, "by": None, "sources": [{"source": str(data)}]},
        "data__score_seen_rows": True,
        "train__eval_steps": 2,
        **changes,
    }
    changes |= {"train__max_steps": 4, "train__learning_rate": 1e-3}
    two = {"sharding": sharding(strategy, tmp_path), "resources__workers": 2, "train__per_device_train_batch_size": 1}
    both = tiny_job(model, data, tmp_path / "both", **changes, **two)
    one = tiny_job(model, data, tmp_path / "one", **changes, train__per_device_train_batch_size=2)
    train_ranks(both)
    run_here(one, tmp_path / "scratch")
    assert curve(one)[-1] < curve(one)[0] - 0.01, "the curve must move, else equality says nothing"
    for name in ("train.loss", "eval.loss"):
        assert curve(both, name) == pytest.approx(curve(one, name), abs=1e-5)
