"""`GroupContext`: an error on one rank ends all, and the ranks' checkpoint parts form one folder."""

from __future__ import annotations

import json
import os
import threading
from importlib import import_module
from pathlib import Path
from unittest import mock

import psutil
import pytest

from lmray.errors import CapacityError, CheckpointError, ConfigError, DataError
from lmray.store.metrics.events import read_events
from lmray.store.runs import checkpoints
from lmray.store.runs.checkpoints import list_committed
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.files import verify_manifest
from lmray.store.storage.retry import Retry
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from lmray.train.group import GroupContext
from lmray.train.program import train
from lmray.train.saving import checkpoint
from tests.buckets import NO_CLOUD
from tests.support.ranks import RankDiedError, collect_outcomes, run_ranks, train_ranks, train_until_killed
from tests.support.torchrun import torchrun_context


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    def make(**changes):
        changes = {"sharding": "ddp", "resources": {"workers": 2}, "train__save_steps": 2, **changes}
        return tiny_job(tiny_model, tiny_data, changes.pop("storage", tmp_path / "store"), **changes)

    return make


def part(folder: Path, rank: int) -> Path:
    """A rank's part of a checkpoint; rank 0's is larger."""
    path = folder / f"part-{rank}"
    (path / "shards").mkdir(parents=True)
    (path / "shards" / f"__{rank}_0").write_bytes(bytes([rank]))
    if rank == 0:
        (path / "progress.json").write_text("{}", encoding="utf-8")
    return path


def _list_listeners(rank: int, folder: Path) -> set[str]:
    rendezvous = import_module("lmray.on_ray.train.rendezvous")  # the ranks of the other tests need no Ray

    place = mock.Mock()
    place.get_world_rank.return_value = place.get_local_rank.return_value = rank
    place.get_world_size.return_value = place.get_local_world_size.return_value = 2
    os.environ["GLOO_SOCKET_IFNAME"] = "between-nodes"
    with mock.patch("ray.train.get_context", return_value=place):
        rendezvous._set_environment("127.0.0.2", int(os.environ["MASTER_PORT"]))

    with torchrun_context(folder):
        return {one.laddr.ip for one in psutil.Process().net_connections() if one.status == psutil.CONN_LISTEN}


def test_workers_of_one_machine_listen_only_on_loopback(tmp_path):
    assert run_ranks(2, _list_listeners, tmp_path / "run") == [{"127.0.0.1"}] * 2


def _report(rank: int, folder: Path, parts: Path) -> tuple[str | None, list[str]]:
    asked = iter([False, False, False, rank == 0])  # only rank 0's stop signal counts
    warned = iter([False, rank == 0, rank == 1])
    with torchrun_context(folder, stop=lambda: next(asked), preemption_notice=lambda: next(warned)) as ctx:
        assert ctx.resume_from() is None
        wishes = [ctx.sync_stop_signal() for _ in range(4)]
        ctx.report(1, {"train.loss": 1.0})
        ctx.report(3, {"train.loss": 0.5})
        ctx.commit(3, part(parts, rank), run_key="key")
        found = ctx.resume_from()
        return (found and found.name), wishes


def test_parts_form_one_checkpoint_and_all_ranks_get_the_same_signal(tmp_path):
    found = run_ranks(3, _report, tmp_path / "run", tmp_path)
    assert found == [("checkpoint-00000003", ["continue", "save", "continue", "stop"])] * 3
    (checkpoint,) = list_committed(tmp_path / "run")
    manifest = verify_manifest(checkpoint)
    assert (manifest["step"], manifest["run_key"]) == (3, "key")
    assert list(manifest["files"]) == ["progress.json", "shards/__0_0", "shards/__1_0", "shards/__2_0"]
    assert {path.name for path in checkpoint.iterdir()} == {"manifest.json", "progress.json", "shards"}
    assert [event["step"] for event in read_events(tmp_path / "run" / "events.jsonl")] == [1, 3]
    assert sorted(path.name for path in (tmp_path / "run").glob(".*.tmp")) == []


def test_failed_part_ends_all_ranks_and_preserves_the_previous_checkpoint(tmp_path):
    found = collect_outcomes(2, _full_disk, tmp_path / "run", tmp_path)
    assert [type(one) for one in found] == [CheckpointError, CheckpointError]
    assert all("No space left" in str(one) and "checkpoint-00000003 is intact" in str(one) for one in found)
    assert [path.name for path in list_committed(tmp_path / "run")] == ["checkpoint-00000003"]


def _full_disk(rank: int, folder: Path, parts: Path) -> None:
    with torchrun_context(folder, retry=Retry(total_s=0)) as ctx:
        ctx.commit(3, part(parts, rank))
        if rank == 1:
            checkpoints.add_part = _no_space
        ctx.commit(4, part(parts, rank + 10))


def _no_space(*_: object) -> None:
    raise OSError(28, "No space left on device")


def _full_scratch(rank: int, job) -> None:
    if rank == 1:
        checkpoint.save_tensors = _no_space
    with torchrun_context(run_folder(job), retry=Retry(total_s=0)) as ctx:
        train(job, ctx)


def test_full_scratch_disk_on_one_rank_ends_all(job):
    found = collect_outcomes(2, _full_scratch, job(resources={"workers": 2}))
    assert [type(error) for error in found] == [CheckpointError, CheckpointError]
    assert all("No space left" in str(error) and "needs space" in str(error) for error in found)


def _full_disk_beside(rank: int, job) -> None:
    """Rank 1 cannot write its part of the second checkpoint."""
    add = checkpoints.add_part

    def add_part(part: Path, staging: Path, at: int) -> None:
        if rank == 1 and "checkpoint-00000004" in staging.name:
            raise OSError(28, "No space left on device")
        add(part, staging, at)

    checkpoints.add_part = add_part
    with torchrun_context(run_folder(job), retry=Retry(total_s=0)) as ctx:
        try:
            train(job, ctx)
        finally:
            assert not [one.name for one in threading.enumerate() if one.name.startswith("lmray-")]


def test_failed_async_commit_ends_all_ranks_with_its_error(job):
    one = job(resources={"workers": 2, "async_checkpoints": True})
    found = collect_outcomes(2, _full_disk_beside, one)
    assert [type(error) for error in found] == [CheckpointError, CheckpointError]
    assert str(found[0]) == str(found[1]) and "No space left" in str(found[0])
    assert "checkpoint-00000002 is intact" in str(found[0])
    assert [path.name[-1] for path in list_committed(run_folder(one))] == ["2"]
    assert train_ranks(one).status == "succeeded"
    assert [event["step"] for event in read_events(run_folder(one) / "events.jsonl")] == [1, 2, 3, 4, 5, 6]
    assert not list(run_folder(one).glob(".*.tmp"))


def _slow_store(rank: int, job) -> list[str]:
    """Delays the first commit until both ranks have taken the next step. Returns rank 0's events in order."""
    log, make, begun, let = list[str](), GroupContext._make_checkpoint, threading.Event(), threading.Event()

    def commit(ctx: GroupContext, staging: Path, step: int) -> None:
        begun.set()
        assert step != 2 or let.wait(60)
        make(ctx, staging, step)
        log.append(f"committed {step}")

    GroupContext._make_checkpoint = commit
    with torchrun_context(run_folder(job)) as ctx:
        report = ctx.report

        def reported(step: int, metrics) -> None:
            report(step, metrics)
            log.append(f"step {step}")
            if step == 3:
                assert rank or begun.wait(60)
                let.set()

        ctx.report = reported
        train(job, ctx)
    return log


@pytest.mark.parametrize("sharding", ["ddp", pytest.param("fsdp2", marks=pytest.mark.slow)])
def test_ranks_keep_training_during_a_commit(job, sharding):
    one = job(sharding=sharding, resources={"workers": 2, "async_checkpoints": True})
    log, other = run_ranks(2, _slow_store, one)
    assert log.index("step 3") < log.index("committed 2") < log.index("committed 4") < log.index("committed 6")
    assert other == [f"step {step}" for step in range(1, 7)]
    again, straight = (one.model_copy(update={"name": name}) for name in ("again", "straight"))
    straight = straight.changed({"resources.async_checkpoints": False})
    assert train_ranks(again, stop_at=3).status == "stopped"
    assert [path.name[-1] for path in list_committed(run_folder(again))] == ["2", "3"]
    assert train_ranks(again).status == train_ranks(straight).status == "succeeded"
    assert curve(one) == curve(again) == curve(straight)


def _apart(rank: int, job) -> None:
    """Rank 1 reads other data, as from a folder of its own machine."""
    if rank == 1:
        rows = write_jsonl(Path(job.storage).parent / "other.jsonl", tiny_rows(20))
        job = job.changed({"data.train": [{"source": str(rows)}]})
    with torchrun_context(run_folder(job)) as ctx:
        train(job, ctx)


def test_different_data_on_one_rank_ends_all(job):
    found = collect_outcomes(2, _apart, job())
    assert [type(one) for one in found] == [DataError, DataError]
    assert "worker 1 reads a dataset that differs" in str(found[0])


def _missing(rank: int, job) -> None:
    if rank == 1:
        job = job.changed({"model.source": str(Path(job.storage).parent / "nowhere")})
    with torchrun_context(run_folder(job)) as ctx:
        train(job, ctx)


def test_missing_file_on_one_rank_ends_all(job):
    found = collect_outcomes(2, _missing, job())
    assert type(found[0]) is type(found[1]) and "nowhere" in str(found[0]) == str(found[1])
    assert not (run_folder(job()) / "plan.json").exists()


def _too_few(rank: int, job) -> None:
    with torchrun_context(run_folder(job)) as ctx:
        train(job, ctx)


def test_wrong_world_size_is_rejected(job):
    for one in collect_outcomes(2, _too_few, job(resources={"workers": 3})):
        assert isinstance(one, CapacityError) and "3, 2 were started" in str(one)


@pytest.mark.parametrize("sharding", [pytest.param("ddp", marks=pytest.mark.slow), "fsdp2"])
def test_killed_rank_ends_the_others_and_the_run_resumes(job, tmp_path, sharding):
    one = job(sharding=sharding, name="killed")
    straight = job(sharding="single", resources={"workers": 1}, name="straight", train__per_device_train_batch_size=8)
    run_here(straight, tmp_path / "scratch")
    survivor, dead = train_until_killed(one, step=4)  # before it adds its part of the checkpoint of step 4
    assert isinstance(dead, RankDiedError) and isinstance(survivor, Exception)
    assert [path.name for path in list_committed(run_folder(one))] == ["checkpoint-00000002"]
    assert train_ranks(one).status == "succeeded"
    assert curve(one) == pytest.approx(curve(straight), abs=1e-5)
    assert [event["step"] for event in read_events(run_folder(one) / "events.jsonl")] == [1, 2, 3, 4, 5, 6]
    assert not list(run_folder(one).glob(".*.tmp"))


def test_truncated_manifest_makes_all_ranks_fall_back(job):
    one = job(sharding="fsdp2")
    assert train_ranks(one, stop_at=4).status == "stopped"
    assert [path.name[-1] for path in list_committed(run_folder(one))] == ["2", "4"]
    manifest = list_committed(run_folder(one))[1] / "manifest.json"
    manifest.write_text(manifest.read_text(encoding="utf-8")[:50], encoding="utf-8")
    assert train_ranks(one, stop_at=1).status == "stopped"
    assert (run_folder(one) / "rejected-checkpoint-00000004").is_dir(), "until the run is past it"
    assert [path.name[-1] for path in list_committed(run_folder(one))] == ["2", "3"]
    assert train_ranks(one).status == "succeeded"
    assert [event["step"] for event in read_events(run_folder(one) / "events.jsonl")] == [1, 2, 3, 4, 5, 6]


def test_plan_at_another_world_size_has_the_same_steps(job):
    one = job(train__max_steps=4)
    assert train_ranks(one, stop_at=2).status == "stopped"
    again = one.changed({"resources.workers": 1, "sharding": "single"})
    assert train_ranks(again).status == "succeeded"
    plan = json.loads((run_folder(again) / "plan.json").read_text(encoding="utf-8"))
    assert (plan["rows_per_step"], plan["steps"], len(curve(again))) == (8, 4, 4)


def _apart_on_disk(rank: int, root: Path) -> None:
    with torchrun_context(root / f"machine-{rank}" / "run"):
        raise AssertionError("opened")


def test_ranks_without_a_shared_folder_fail_at_the_start(tmp_path):
    found = collect_outcomes(2, _apart_on_disk, tmp_path)
    assert [type(one) for one in found] == [ConfigError, ConfigError]
    assert "storage: worker 1 on " in str(found[0]) == str(found[1]) and "all machines share" in str(found[0])
    assert not list(tmp_path.rglob(".*.tmp"))


def _on_own_machine(rank: int, job, place: dict[str, str], caches: list[str], stop_at: int | None) -> str:
    """Each rank has a cache of its own; a bucket is all that they share."""
    os.environ |= {**place, "LMRAY_CACHE": caches[rank]}
    asked, home = iter(range(1, 10**9)), open_run_storage(job)
    with torchrun_context(
        home.folder, run_storage=home, stop=lambda: stop_at is not None and next(asked) >= stop_at
    ) as ctx:
        return train(job, ctx).status


@pytest.mark.slow  # tests/unit/train covers it on one rank
def test_resume_from_a_bucket_on_other_machines(job, bucket, tmp_path, monkeypatch):
    one = job(storage=bucket, train__eval_steps=2, train__load_best_model_at_end=True)
    place = {name: os.environ[name] for name in NO_CLOUD}
    caches = [str(tmp_path / name) for name in ("a", "b", "c")]
    assert run_ranks(2, _on_own_machine, one, place, caches[:2], 4) == ["stopped"] * 2
    assert run_ranks(2, _on_own_machine, one, place, caches[1:], None) == ["succeeded"] * 2
    whole = job(name="whole", train__eval_steps=2, train__load_best_model_at_end=True)
    train_ranks(whole)
    monkeypatch.setenv("LMRAY_CACHE", caches[1])
    assert curve(one) == curve(whole) and len(curve(one)) == 6
