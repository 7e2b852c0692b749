"""Weight averaging on several ranks: the result of one worker, also if the world size and the strategy change."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file

from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from tests.support.matrix import ADAPTERS
from tests.support.ranks import train_ranks

SETTINGS = {"train__weight_averaging": {"last_fraction": 0.8}, "train__eval_steps": 1}
GATHERED = {"name": "fsdp2", "reshard_after_forward": False}
"""Leaves all-gathered weights behind after an evaluation."""


@pytest.mark.parametrize(
    ("adapter", "strategies"),
    [("lora", ("ddp", "fsdp2", GATHERED)), pytest.param("full", (GATHERED, "fsdp2", "ddp"), marks=pytest.mark.slow)],
)
def test_average_survives_resharding(tiny_model, tiny_data, tmp_path, adapter, strategies):
    def make(name: str, **changes):
        return tiny_job(tiny_model, tiny_data, tmp_path / "store", name=name, **SETTINGS | ADAPTERS[adapter] | changes)

    alone = make("alone", train__per_device_train_batch_size=8)
    run_here(alone, tmp_path / "scratch")
    jobs = [make("ranks", sharding=sharding, resources={"workers": {"min": 1, "max": 2}}) for sharding in strategies]
    attempts = zip(jobs, (2, 1, 2), (3, 1, None), strict=True)
    statuses = [train_ranks(job, workers=workers, stop_at=stop_at).status for job, workers, stop_at in attempts]
    assert statuses == ["stopped", "stopped", "succeeded"]
    for name in ("train.loss", "eval.loss"):
        assert curve(jobs[0], name) == pytest.approx(curve(alone, name), abs=1e-5)
    found, expected = (
        load_file(next((run_folder(job) / job.artifact_kind).glob("*.safetensors"))) for job in (jobs[0], alone)
    )
    torch.testing.assert_close(found, expected, atol=1e-5, rtol=0)
