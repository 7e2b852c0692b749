"""MFU against PyTorch's FLOP counter, the peaks of GPUs, and the profiler's trace."""

from __future__ import annotations

import gzip
import json

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

from lmray.context import LocalContext
from lmray.scheduling.resources.peak_flops import find_gpu_flops, get_peak_flops
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train import trainer
from lmray.train.callbacks.base import TrainerCallback
from lmray.train.program import train


@pytest.fixture
def make(tiny_model, tiny_data, tmp_path):
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)


class FlopCounter(TrainerCallback):
    def __init__(self):
        self.flops = []

    def on_step_begin(self, step):
        self.counter = FlopCounterMode(display=False).__enter__()

    def on_optimizer_step(self, step, learning_rate):
        self.counter.__exit__(None, None, None)
        self.flops.append(self.counter.get_total_flops())


def test_mfu_is_the_counted_flops_over_time_and_peak(make, tmp_path, monkeypatch):
    monkeypatch.setattr(trainer, "get_peak_flops", lambda device, dtype: 1e9)
    monkeypatch.setattr("lmray.train.step.policy.Policy.padded_length", lambda _, longest: longest)
    sizes = {"max_steps": 3, "per_device_train_batch_size": 1, "gradient_accumulation_steps": 6}
    job, counter = make(train=sizes, adapter="full", model__attn_implementation="eager"), FlopCounter()
    metrics = train(job, LocalContext(run_folder(job), scratch=tmp_path), callbacks=[counter]).metrics
    steps = zip(*(curve(job, f"train.{name}") for name in ("mfu", "tokens", "tokens_per_s")), strict=True)
    assert [mfu * 1e9 * tokens / speed for mfu, tokens, speed in steps] == pytest.approx(counter.flops, rel=0.05)
    assert metrics["train.mfu"] == sorted(curve(job, "train.mfu"))[1]
    assert f"{metrics['train.mfu']:.1%}" in (run_folder(job) / "report.html").read_text(encoding="utf-8")


def test_gpus_are_found_by_the_names_that_cuda_gives_them():
    names = (
        "Tesla T4",
        "NVIDIA L4",
        "NVIDIA L40S",
        "NVIDIA H100 PCIe",
        "NVIDIA H100 80GB HBM3",
        "Tesla V100-SXM2-16GB",
    )
    assert [find_gpu_flops(name, "float16") for name in names] == [65e12, 121e12, 362e12, 756e12, 989e12, 125e12]
    a100 = "NVIDIA A100-SXM4-80GB"
    assert [find_gpu_flops(a100, "float32", tf32=tf32) for tf32 in (False, True)] == [19.5e12, 156e12]
    others = ("NVIDIA L40", "NVIDIA RTX A1000", "NVIDIA T400", f"{a100} MIG 1g.10gb", "NVIDIA H200 NVL")
    assert [find_gpu_flops(name, "bfloat16") for name in others] == [None] * len(others)


def test_measuring_the_peak_draws_no_random_numbers():
    before = torch.get_rng_state()
    assert get_peak_flops("cpu", "float64") > 0 and torch.equal(torch.get_rng_state(), before)


def read_traced_steps(job) -> list[int]:
    """The attempt's steps in the trace, counted from 0; each has an optimizer step."""
    events = json.loads(gzip.decompress((run_folder(job) / "trace-0.json.gz").read_bytes()))["traceEvents"]
    names = [event["name"] for event in events]
    steps = sorted(int(name.partition("#")[2]) for name in names if name.startswith("ProfilerStep#"))
    assert names.count("Optimizer.step#AdamW.step") == len(steps)
    return steps


@pytest.mark.parametrize(("steps", "traced"), [(7, [2, 3, 4]), (2, [0])])
def test_a_stopped_run_resumes_with_the_profiler(make, tmp_path, steps, traced):
    assert run_here(make(train__max_steps=steps), tmp_path, stop_at=1).status == "stopped"
    assert not list(run_folder(make()).glob("trace-*"))
    assert run_here(job := make(train__max_steps=steps, train__profile=True), tmp_path).status == "succeeded"
    assert read_traced_steps(job) == traced


def test_an_error_stops_the_profiler(make, tmp_path):
    class Failing(TrainerCallback):
        def on_step_begin(self, step):
            raise KeyError(step)

    job = make(train__profile=True, train__max_steps=2)
    with pytest.raises(KeyError):
        train(job, LocalContext(run_folder(job), scratch=tmp_path), callbacks=[Failing()])
    assert not torch.autograd._profiler_enabled() and not list(run_folder(job).glob("trace-*"))
