"""The same job gives the same loss curve at any world size and with any sharding: float32, tiny model."""

from __future__ import annotations

import json
import shutil
from functools import cache
from pathlib import Path

import pytest
from safetensors.torch import load_file

from lmray.store.metrics.events import read_events
from lmray.store.storage.files import MANIFEST, verify_manifest
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from tests.support.matrix import ADAPTERS, sharding, split_over_workers
from tests.support.ranks import train_ranks

CHANGES = {"train__max_steps": 4, "train__save_steps": 2, "train__eval_steps": 2, "evaluate": {"tasks": ["loss"]}}


@pytest.fixture
def job(matrix_model, tiny_data, tmp_path):
    """A job of 8 rows a step, whatever the number of workers."""

    def make(name: str, workers: int = 1, strategy: str = "auto", *, adapter: str = "lora", **changes):
        changes = {"sharding": sharding(strategy, tmp_path), **CHANGES, **ADAPTERS[adapter], **changes}
        return tiny_job(matrix_model(adapter), tiny_data, tmp_path / name, **{**split_over_workers(workers), **changes})

    return make


@pytest.fixture(scope="module")
def alone(matrix_model, tmp_path_factory):
    """The job and result of training an adapter on one rank."""
    folder = tmp_path_factory.mktemp("alone")
    rows = write_jsonl(folder / "rows.jsonl", tiny_rows())

    @cache
    def of(adapter: str):
        changes = {"sharding": "auto", **CHANGES, **ADAPTERS[adapter], **split_over_workers(1)}
        one = tiny_job(matrix_model(adapter), rows, folder / adapter, **changes)
        return one, run_here(one, folder / "scratch")

    return of


def weights(job) -> dict:
    (path,) = (run_folder(job) / job.adapter.artifact_kind).glob("*model.safetensors")
    return load_file(path)


def assert_same(one, expected, *, atol: float = 1e-5) -> None:
    for name in ("train.loss", "eval.loss"):
        assert curve(one, name) == pytest.approx(curve(expected, name), abs=atol)
    for name, tensor in weights(expected).items():
        assert (weights(one)[name] - tensor).abs().max() < 10 * atol


ZERO = ["zero 1", "zero 2", "zero 3"]
CELLS = {"lora": ["ddp", "fsdp2"], "full": ["ddp", "fsdp2"], "partial": ["ddp", "fsdp2"], "qlora": ["ddp", "fsdp2"]}


@pytest.mark.parametrize(
    ("adapter", "strategies"),
    [
        *CELLS.items(),
        # Six process groups whose ranks each import deepspeed.
        pytest.param("lora", ZERO, marks=pytest.mark.slow),
        pytest.param("full", ZERO, marks=pytest.mark.slow),
        pytest.param("qlora", ZERO[:2], marks=pytest.mark.slow),
    ],
)
def test_two_ranks_match_one(job, alone, adapter, strategies):
    one, result = alone(adapter)
    assert curve(one)[-1] < curve(one)[0] - 0.05, "the curve must move, else equality says nothing"
    for strategy in strategies:
        both = job(strategy, 2, strategy, adapter=adapter)
        found = train_ranks(both)
        assert_same(both, one)
        for name in ("eval.loss", "base.loss"):
            assert found.metrics[name] == pytest.approx(result.metrics[name], abs=1e-5)
        assert len(found.details["peak_memory_bytes_by_worker"]) == 2
        assert not list(run_folder(both).glob(".*.tmp"))


def test_the_global_batch_size_keeps_the_curve_at_any_micro_batch_size(job, alone):
    for strategy, size in (("ddp", 3), ("fsdp2", 8)):
        batch = {"train__per_device_train_batch_size": size, "train__gradient_accumulation_steps": 1}
        both = job(strategy, 2, strategy, train__global_batch_size=8, **batch)
        train_ranks(both)
        assert_same(both, alone("lora")[0])


@pytest.mark.slow
def test_folded_lora_matches_when_weights_stay_gathered_after_an_evaluation(job, alone):
    changes = {"sharding": {"name": "fsdp2", "reshard_after_forward": False}, "train__gradient_checkpointing": True}
    both = job("gathered", 2, "fsdp2", **changes, train__save_steps=100)
    train_ranks(both)
    assert_same(both, alone("lora")[0])


@pytest.mark.parametrize("strategy", ["ddp", "fsdp2"])
def test_micro_batch_size_and_uneven_rows_do_not_change_losses(job, tmp_path, strategy):
    """One row is left for the last step of the epoch: two of the three ranks have none."""
    changes = {"train__max_steps": None, "train__num_train_epochs": 1.0, "train__save_steps": 100}
    alone = job("alone", train__per_device_train_batch_size=15, **changes)
    run_here(alone, tmp_path / "scratch")
    cut = {"train__per_device_train_batch_size": 1, "train__gradient_accumulation_steps": 5}
    one = job("cut", 3, strategy, **changes, **cut)
    train_ranks(one)
    assert json.loads((run_folder(one) / "plan.json").read_text())["samples"] % 15 == 1
    assert_same(one, alone)


def test_unsharded_checkpoint_resumes_sharded(job, alone, tmp_path):
    (straight, _), broken = alone("full"), job("broken", adapter="full")
    assert run_here(broken, tmp_path / "scratch", stop_at=2).status == "stopped"
    again = broken.changed({"resources.workers": 2})
    assert train_ranks(again).status == "succeeded"
    plan = json.loads((run_folder(again) / "plan.json").read_text(encoding="utf-8"))
    assert plan["sharding"]["name"] == "fsdp2" and plan["rows_per_step"] == 8
    assert_same(again, straight)


PARTS = {
    "fsdp2": {"shards/.metadata", "shards/__0_0.distcp", "shards/__1_0.distcp"},
    "zero 2": {"deepspeed-00000.safetensors", "deepspeed-00001.safetensors"},
    "zero 3": {"deepspeed-00000.safetensors", "deepspeed-00001.safetensors"},
}
"""The checkpoint files that two ranks write with each strategy."""


@pytest.mark.parametrize(
    ("strategy", "adapter", "others"),
    [
        ("fsdp2", "lora", (1, 4)),
        ("fsdp2", "full", (1, 4)),
        ("zero 2", "lora", (1,)),
        pytest.param("zero 3", "lora", (1, 4), marks=pytest.mark.slow),
        pytest.param("zero 3", "full", (1, 4), marks=pytest.mark.slow),
    ],
)
def test_checkpoint_of_two_ranks_resumes_at_any_world_size(job, alone, tmp_path, strategy, adapter, others):
    (straight, result), broken = alone(adapter), job("broken", 2, strategy, adapter=adapter)
    assert train_ranks(broken, stop_at=2).status == "stopped"
    (checkpoint,) = run_folder(broken).glob("checkpoint-*")
    files = set(verify_manifest(checkpoint)["files"])
    assert PARTS[strategy] | {"rng-00001.safetensors"} <= files
    assert {path.name for path in checkpoint.iterdir()} == {name.partition("/")[0] for name in files} | {MANIFEST}
    assert strategy == "fsdp2" or {Path(name).suffix for name in files} == {".safetensors", ".json"}
    for ranks in others:
        storage = shutil.copytree(broken.storage, tmp_path / f"at {ranks}")
        again = broken.changed({"resources.workers": ranks, "storage": str(storage)})
        if strategy == "fsdp2" and ranks == 1:
            again = again.changed({"sharding": "auto"})  # one rank loads the shards of two
        assert train_ranks(again).metrics["eval.loss"] == pytest.approx(result.metrics["eval.loss"], abs=1e-5)
        assert_same(again, straight)
        assert [event["step"] for event in read_events(run_folder(again) / "events.jsonl")] == [1, 2, 3, 4]
