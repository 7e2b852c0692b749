"""Elastic training: one job whose world size changes while it trains."""

from __future__ import annotations

import json

import pytest

from lmray.errors import CapacityError
from lmray.store.runs.checkpoints import list_committed
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from tests.support.ranks import train_ranks

ROWS = ("train.tokens", "train.supervised_tokens", "train.epoch")


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    def make(name: str, **changes):
        elastic = {"sharding": "ddp", "resources": {"workers": {"min": 1, "max": 2}}, "train__save_steps": 2}
        return tiny_job(tiny_model, tiny_data, tmp_path / "store", name=name, **elastic | changes)

    return make


def two_one_two(job) -> None:
    assert train_ranks(job, workers=2, stop_at=2).status == "stopped"
    assert train_ranks(job, workers=1, stop_at=2).status == "stopped"
    assert [path.name[-1] for path in list_committed(run_folder(job))] == ["2", "4"]
    assert train_ranks(job, workers=2).status == "succeeded"


@pytest.mark.parametrize("sharding", ["ddp", "fsdp2"])
def test_loss_curve_matches_the_maximum_world_size(job, tmp_path, sharding):
    straight = job("straight", sharding="single", resources={"workers": 1}, train__per_device_train_batch_size=8)
    run_here(straight, tmp_path / "scratch")
    elastic = job("elastic", sharding=sharding)
    two_one_two(elastic)
    assert curve(elastic, "step") == [1, 2, 3, 4, 5, 6]
    assert curve(elastic) == pytest.approx(curve(straight), abs=1e-5)
    for name in ROWS:
        assert curve(elastic, name) == curve(straight, name)
    plan = json.loads((run_folder(elastic) / "plan.json").read_text(encoding="utf-8"))
    assert plan["rows_per_step"] == 8


def test_same_resizes_give_the_same_losses_with_dropout(job):
    dropout = {"name": "lora", "r": 4, "lora_alpha": 8, "lora_dropout": 0.3}
    both = [job(name, adapter=dropout) for name in ("once", "again")]
    for one in both:
        two_one_two(one)
    assert curve(both[0]) == curve(both[1])


def test_world_size_outside_the_range_is_rejected(job):
    with pytest.raises(CapacityError, match="asks for 1 to 2, 3 were started"):
        train_ranks(job("three"), workers=3)
