"""Mixtures of experts on two ranks."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file

from lmray.store.storage.store import run_folder
from lmray.testing.families import tiny_family_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from tests.support.ranks import train_ranks


@pytest.mark.slow
@pytest.mark.parametrize("adapter", ["lora", "full"])
def test_fsdp2_gives_the_curve_of_one_worker_with_the_same_micro_batches(adapter, tiny_data, tmp_path):
    model = tiny_family_folder(tmp_path / "model", "gpt_oss")
    common = {"adapter": adapter, "train__max_steps": 3, "train__per_device_train_batch_size": 1, "train__optim": "sgd"}
    common |= {"train__learning_rate": 0.5, "train__router_aux_loss_coef": 0.1 if adapter == "full" else None}
    one = tiny_job(model, tiny_data, tmp_path / "one", **common, train__gradient_accumulation_steps=2)
    two = tiny_job(model, tiny_data, tmp_path / "two", **common, sharding="fsdp2", resources__workers=2)
    run_here(one, tmp_path / "scratch")
    train_ranks(two)
    for name in ("train.loss", "train.router_aux_loss", "eval.loss"):
        assert curve(two, name) == pytest.approx(curve(one, name), abs=1e-4)
    # The norm reaches 44, where one worker alone moves it by 1.5e-4 if the learning rate's last bit changes.
    assert curve(two, "train.grad_norm") == pytest.approx(curve(one, "train.grad_norm"), rel=1e-5)
    saved = [load_file(next((run_folder(job) / job.artifact_kind).glob("*model.safetensors"))) for job in (one, two)]
    assert any(".experts." in name for name in saved[0])
    torch.testing.assert_close(*saved, atol=1e-4, rtol=0)
