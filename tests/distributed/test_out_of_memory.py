"""Out of memory: a real OOM in one process, and an OOM on one of two ranks, which must not hang the other."""

from __future__ import annotations

import ctypes
import json
import resource
from pathlib import Path

import psutil
import pytest
import torch

from lmray.errors import OutOfMemoryError
from lmray.store.metrics.events import read_events
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train.program import train
from lmray.train.step.policy import Policy
from tests.support.ranks import collect_outcomes, run_ranks
from tests.support.torchrun import torchrun_context

ROOM_BYTES = 200 * 2**20
"""Several times the memory of one row of the wide model, and less than that of eight."""
M_MMAP_THRESHOLD = -3


def memory(job) -> dict:
    return json.loads((run_folder(job) / "memory.json").read_text(encoding="utf-8"))


def _limited(rank: int, job, scratch: Path) -> dict:
    """Trains `job` with the address space limited to little more than its size before the attempt's first step. Every
    tensor is mapped separately, so that memory freed by one attempt is available to the next."""
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 65536)
    real, hard = Policy.step, resource.getrlimit(resource.RLIMIT_AS)[1]

    def step(self, batches, **given):
        if not hasattr(self, "limit"):  # each attempt has a new policy
            # The first backward pass starts a thread for each device, and each reserves 72 MiB of address space.
            # Without a GPU, PyTorch's CUDA build counts eight devices once a model was traced with fake tensors.
            torch.ones((), requires_grad=True).backward()
            self.limit = psutil.Process().memory_info().vms + ROOM_BYTES
        resource.setrlimit(resource.RLIMIT_AS, (self.limit, hard))
        try:
            return real(self, batches, **given)
        finally:
            resource.setrlimit(resource.RLIMIT_AS, (hard, hard))

    Policy.step = step
    return dict(run_here(job, scratch).details)


@pytest.fixture
def wide_job(tmp_path):
    """A job whose MLP saves about 200 KiB of activations for each of some 200 tokens per row."""
    model = tiny_model_folder(tmp_path / "wide", intermediate_size=8192)
    rows = [{"prompt": f"say {index} " * 20, "completion": "red", "topic": f"t{index % 6}"} for index in range(24)]
    data = write_jsonl(tmp_path / "long.jsonl", rows)

    def make(name: str, **changes):
        changes = {"train__per_device_train_batch_size": 8, "train__max_steps": 2, "model__kernels": "plain", **changes}
        return tiny_job(model, data, tmp_path / "store", name=name, **changes)

    return make


def test_oom_error_reports_the_planned_memory(wide_job, tmp_path):
    one = wide_job("failing")
    (error,) = collect_outcomes(1, _limited, one, tmp_path / "scratch")
    assert isinstance(error, OutOfMemoryError)
    assert "at step 1 with micro-batch size 8, on worker 0: " in str(error)
    assert "could not be allocated" in str(error) and "activations" in str(error)
    assert "train.per_device_train_batch_size=" in error.hint and "on_oom=halve" in error.hint


@pytest.mark.slow  # tests/unit/train checks halving and its loss curve
def test_micro_batch_is_halved_until_steps_fit(wide_job, tmp_path):
    straight, one = wide_job("straight"), wide_job("halving", resources={"on_oom": "halve"})
    run_here(straight, tmp_path / "scratch")
    (details,) = run_ranks(1, _limited, one, tmp_path / "scratch")
    assert details["micro_batch"] < 8 and memory(one)["history"][0]["micro_batch"] == 8
    assert curve(one) == pytest.approx(curve(straight), abs=1e-5)


def _short_of_memory(rank: int, job, poor: int):
    """From step 3 on, rank `poor` has memory for only two rows."""
    real_loss, real_step, steps = Policy._loss, Policy.step, []

    def loss(self, batch):
        if rank == poor and steps[-1] >= 3 and sum(map(len, batch.lengths)) > 2:
            torch.empty(2**60, dtype=torch.uint8)
        return real_loss(self, batch)

    def step(self, batches, **given):
        steps.append(given["step"])
        return real_step(self, batches, **given)

    Policy._loss, Policy.step = loss, step
    with torchrun_context(run_folder(job)) as ctx:
        return train(job, ctx)


@pytest.mark.parametrize(("sharding", "poor"), [("ddp", 1), pytest.param("fsdp2", 0, marks=pytest.mark.slow)])
def test_oom_on_one_rank_restarts_all_with_half_the_micro_batch(tiny_model, tiny_data, tmp_path, sharding, poor):
    straight = tiny_job(tiny_model, tiny_data, tmp_path / "store", name="one", train__per_device_train_batch_size=8)
    run_here(straight, tmp_path / "scratch")
    job = tiny_job(
        tiny_model, tiny_data, tmp_path / "store", sharding=sharding, resources={"workers": 2, "on_oom": "halve"}
    )
    found = collect_outcomes(2, _short_of_memory, job, poor)
    error, other = found[poor], found[1 - poor]
    assert isinstance(error, OutOfMemoryError) and error.micro_batch == 2
    assert f"at step 3 with micro-batch size 4, on worker {poor}: " in str(error)
    assert isinstance(other, Exception) and not isinstance(other, OutOfMemoryError), "it did not wait for ever"
    assert memory(job)["micro_batch"] == 2 and [one["rank"] for one in memory(job)["history"]] == [poor]
    result = run_ranks(2, _short_of_memory, job, poor)[0]
    assert result.status == "succeeded" and result.details["micro_batch"] == 2
    assert curve(job) == pytest.approx(curve(straight), abs=1e-5)
    assert [event["step"] for event in read_events(run_folder(job) / "events.jsonl")] == [1, 2, 3, 4, 5, 6]


def test_oom_on_one_rank_without_halving_suggests_settings(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", sharding="ddp", resources={"workers": 2})
    other, error = collect_outcomes(2, _short_of_memory, job, 1)
    assert isinstance(error, OutOfMemoryError) and error.micro_batch is None and "on_oom=halve" in error.hint
    assert isinstance(other, Exception)
