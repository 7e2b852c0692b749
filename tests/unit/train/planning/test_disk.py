"""Disk estimates match actual usage, and a run that cannot fit is rejected before its first step."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from lmray.context import LocalContext
from lmray.errors import CapacityError
from lmray.scheduling.resources import disk
from lmray.scheduling.resources.disk import DiskNeed, check_disk, count_bytes
from lmray.scheduling.resources.hardware import Machine, get_local_machine
from lmray.store.runs.checkpoints import list_committed
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.testing.tiny import tiny_model_folder
from lmray.train.planning.disk import check_worker_disk
from lmray.train.planning.plan import make_plan
from lmray.train.planning.preflight import preflight
from lmray.train.record import read_record
from lmray.train.saving import conversion
from tests.support.ranks import train_ranks

FULL, LORA = {"adapter": "full"}, {"adapter": {"name": "lora", "r": 64}}
TWO = {"resources": {"workers": 2}}


@pytest.fixture(scope="module")
def wide_model(tmp_path_factory):
    """Wide enough that headers and RNG states are negligible."""
    return tiny_model_folder(tmp_path_factory.mktemp("wide"), hidden_size=256, intermediate_size=512)


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)


@pytest.fixture
def set_free(monkeypatch):
    """Puts the store and all other folders on two disks with the given free bytes."""

    def set_bytes(*, store: int = 10**12, other: int = 10**12) -> None:
        spaces = {True: (1, store), False: (2, other)}
        monkeypatch.setattr(disk, "_read_space", lambda folder: spaces["store" in folder.parts])

    return set_bytes


def check(job, *machines):
    return preflight(job, make_plan(job), machines or (get_local_machine(),), flops_per_s=1e9)


@pytest.mark.parametrize(
    "changes",
    [
        LORA,
        FULL,
        pytest.param(FULL | {"model__dtype": "bfloat16"}, marks=pytest.mark.slow),
        pytest.param(FULL | {"train__optim": "sgd"}, marks=pytest.mark.slow),
        pytest.param(LORA | TWO | {"sharding": "ddp"}, marks=pytest.mark.slow),
        pytest.param(FULL | TWO | {"sharding": "fsdp2"}, marks=pytest.mark.slow),
        pytest.param(FULL | TWO | {"sharding": {"name": "deepspeed", "stage": 3}}, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_the_estimate_is_within_3_percent_of_what_is_written(wide_model, tiny_data, tmp_path, changes):
    steps = {"train__max_steps": 2, "train__save_steps": 1, "train__per_device_train_batch_size": 1}
    job = tiny_job(wide_model, tiny_data, tmp_path / "store", output={"artifact": "kept"}, **steps, **changes)
    result = train_ranks(job) if "resources" in changes else run_here(job, tmp_path / "scratch")
    sizes, written = read_record(run_folder(job)).plan.disk_bytes, list_committed(run_folder(job))[-1].rglob("*")
    assert sizes["checkpoint"] == pytest.approx(count_bytes(written), rel=0.03)
    assert sizes["result"] == pytest.approx(result.metrics["model.bytes"], rel=0.03)
    assert sizes["store"] == pytest.approx(count_bytes((tmp_path / "store").rglob("*")), rel=0.03)


def test_store_peaks_at_one_extra_checkpoint_and_async_scratch_at_two(job):
    plan = make_plan(job(train__max_steps=20))
    one, result = plan.disk_bytes["checkpoint"], plan.disk_bytes["result"]
    assert (plan.disk_bytes["store"], plan.disk_bytes["scratch"]) == (3 * one + result, one)
    assert "3 checkpoint(s)" in "\n".join(plan.lines()) and "TMPDIR" in "\n".join(plan.lines())
    for changes in ({"resources__async_checkpoints": True}, {"storage": "s3://bucket/store"}):
        other = job(train__max_steps=20).changed({key.replace("__", "."): value for key, value in changes.items()})
        assert make_plan(other).disk_bytes["scratch"] == 2 * one


def test_check_rejects_a_small_store_and_only_local_small_scratch(job, set_free):
    sizes = make_plan(job()).disk_bytes
    set_free(store=sizes["store"], other=sizes["scratch"])
    check(job())
    set_free(store=sizes["store"] - 1)
    with pytest.raises(CapacityError, match=r"for checkpoints and result(.|\n)*set `storage`"):
        check(job())
    set_free(other=sizes["scratch"] - 1)
    with pytest.raises(CapacityError, match=r"for scratch(.|\n)*TMPDIR"):
        check(job())
    check(job(), Machine("10.0.0.2", 2, 0, 2**33))


def test_worker_fails_before_its_first_step(job, set_free, tmp_path):
    set_free(other=100)
    with pytest.raises(CapacityError, match="for scratch"):
        run_here(job(), tmp_path / "scratch")
    assert curve(job()) == []


def test_workers_of_one_node_share_its_scratch(job, set_free, tmp_path, monkeypatch):
    sharded = job(**FULL, sharding="fsdp2", resources={"workers": 4})
    plan, ctx = make_plan(sharded), LocalContext(run_folder(sharded), scratch=tmp_path / "scratch")
    ctx.rank, ctx.world_size = 3, 4
    set_free(store=0, other=plan.disk_bytes["checkpoint"] // 3)  # only rank 0 checks the store
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "1")
    check_worker_disk(sharded, plan, ctx)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    with pytest.raises(CapacityError, match="for scratch"):
        check_worker_disk(sharded, plan, ctx)


def test_resume_credits_existing_checkpoints_with_plans_of_any_version(job, set_free, tmp_path):
    assert run_here(job(), tmp_path / "scratch", stop_at=4).status == "stopped"
    path, sizes = run_folder(job()) / "plan.json", make_plan(job()).disk_bytes
    written = json.loads(path.read_text())
    assert "disk_bytes" not in written  # earlier versions reject unknown top-level fields
    del written["model"]["disk_bytes"]
    path.write_text(json.dumps(written))
    assert not any(line.startswith("disk") for line in read_record(path.parent).plan.lines())
    set_free(store=sizes["store"] - 2 * sizes["checkpoint"])
    with pytest.raises(CapacityError):
        check(job(name="another"))
    check(job())
    assert run_here(job(), tmp_path / "scratch").status == "succeeded"
    set_free(store=0, other=0)
    check(job())  # done


def test_needs_add_up_per_file_system_and_unknown_space_passes(tmp_path, monkeypatch):
    needs = [DiskNeed(name, Path(tmp_path, name, "new"), 600, f"move {name}") for name in "ab"]
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(total=2000, free=1000))
    check_disk(lambda: needs[:1])
    with pytest.raises(CapacityError, match=r"needs 1.2 KiB on one file system(.|\n)*move a; or move b"):
        check_disk(lambda: needs)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(total=0, free=0))
    check_disk(lambda: needs)


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["f32", "merged"])
def test_a_result_in_float32_is_counted(wide_model, tiny_data, tmp_path, scheme):
    output = {"artifact": "kept", "quantize": scheme}
    job = tiny_job(wide_model, tiny_data, tmp_path / "store", output=output, train__max_steps=1)
    run_here(job, tmp_path / "scratch")
    sizes = read_record(run_folder(job)).plan.disk_bytes
    assert sizes["quantized"] == pytest.approx(count_bytes((run_folder(job) / "quantized").iterdir()), rel=0.03)
    assert sizes["scratch"] >= sizes["quantized"]


@pytest.mark.slow
def test_the_folders_of_a_conversion_are_counted(wide_model, tiny_data, tmp_path, monkeypatch):
    method = {"name": "prune", "recovery": "masked"}
    job = tiny_job(wide_model, tiny_data, tmp_path / "store", method=method, train__max_steps=2)
    write = conversion.write_pruned_model
    used = []

    def write_and_measure(*args, **options):
        pruned = write(*args, **options)
        used.append(count_bytes(run_folder(job).rglob("*")))
        return pruned

    monkeypatch.setattr(conversion, "write_pruned_model", write_and_measure)
    run_here(job, tmp_path / "scratch")
    assert used[0] <= read_record(run_folder(job)).plan.disk_bytes["store"] < 1.25 * used[0]
