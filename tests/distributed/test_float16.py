"""float16 on two ranks: both repeat a step whose gradients overflowed on one."""

from __future__ import annotations

import math

import pytest

from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.program import train
from lmray.train.step.policy import Policy
from tests.support.matrix import split_over_workers
from tests.support.ranks import run_ranks
from tests.support.torchrun import torchrun_context


def train_with_overflow(rank: int, job) -> None:
    """The gradients of rank 1 overflow in its second backward pass."""
    loss, calls = Policy._loss, iter(range(1, 100))

    def overflowing(*args):
        value = loss(*args)
        if rank == 1 and next(calls) == 2:
            value.register_hook(lambda grad: grad * math.inf)
        return value

    with pytest.MonkeyPatch.context() as patch, torchrun_context(run_folder(job)) as ctx:
        patch.setattr(Policy, "_loss", overflowing)
        train(job, ctx)


@pytest.mark.parametrize("sharding", ["ddp", pytest.param("fsdp2", marks=pytest.mark.slow)])
def test_ranks_agree_on_an_overflow(tiny_model, tiny_data, tmp_path, sharding):
    def make(name: str, workers: int, **changes):
        settings = {"train__max_steps": 3, "model__dtype": "float16", **split_over_workers(workers), **changes}
        return tiny_job(tiny_model, tiny_data, tmp_path / "store", name=name, **settings)

    alone, shared = make("alone", 1), make("shared", 2, sharding=sharding, train__profile=True)
    run_here(alone, tmp_path / "scratch")
    run_ranks(2, train_with_overflow, shared, pool="pytorch")
    assert curve(shared, "train.loss_scale") == [2**16, 2**15, 2**15]
    assert curve(shared) == pytest.approx(curve(alone), rel=1e-3)
    assert curve(shared, "train.grad_norm") == pytest.approx(curve(alone, "train.grad_norm"), rel=2e-2)
    assert sorted(path.name for path in run_folder(shared).glob("trace-*")) == ["trace-0.json.gz", "trace-1.json.gz"]
