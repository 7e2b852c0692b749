"""Episodes on several ranks."""

from __future__ import annotations

import pytest

from lmray.store.runs.storage import open_run_storage
from lmray.testing.jobs import curve, run_here
from lmray.train.program import train
from tests.support.ranks import run_ranks
from tests.support.torchrun import torchrun_context
from tests.unit.inference.episodes.drawers import make_job, save_warm_model


def train_on_rank(rank: int, job) -> None:
    storage = open_run_storage(job)
    with torchrun_context(storage.folder, run_storage=storage) as ctx:
        train(job, ctx)


@pytest.mark.slow
def test_two_ranks_give_the_curve_of_one(tmp_path):
    model = save_warm_model(tmp_path / "model", steps=150)
    alone = make_job(model, tmp_path, "alone", method__num_prompts=3, method__loss="grpo")
    shared = alone.changed(
        {"name": "shared", "sharding": "ddp", "resources.workers": 2, "train.per_device_train_batch_size": 4}
    )
    run_here(alone, tmp_path / "scratch")
    run_ranks(2, train_on_rank, shared, pool="pytorch")
    for name in ("train.grad_norm", "train.reward", "train.turns", "eval.reward"):
        assert curve(shared, name) == pytest.approx(curve(alone, name), abs=1e-4) and any(curve(alone, name))
