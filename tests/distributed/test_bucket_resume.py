"""Ranks that share only a bucket resume from their own shards, with the loss curve of an uninterrupted run."""

from __future__ import annotations

import os
import signal
from dataclasses import dataclass
from pathlib import Path

import pytest

from lmray.errors import CheckpointError
from lmray.job import TrainJob
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.bucket_store import BucketStore
from lmray.store.storage.retry import Retry
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.testing.waiting import wait_until
from lmray.train.program import train
from tests.buckets import NO_CLOUD
from tests.support.ranks import collect_outcomes, run_ranks
from tests.support.torchrun import torchrun_context

pytestmark = pytest.mark.slow

OLDER, NEWEST = "checkpoint-00000002", "checkpoint-00000004"
SHARED = {"adapter.safetensors", "progress.json"}
RNG = ["rng.safetensors", "rng-00001.safetensors", "rng-00002.safetensors", "rng-00003.safetensors"]
SHARDS = [f"shards/__{rank}_0.distcp" for rank in range(4)]
WHOLE = {"weights.safetensors", "optimizer.safetensors", "optimizer.json"}


@dataclass
class Seen:
    """The downloads and status of one rank."""

    downloads: list[str]
    messages: list[str]

    def files(self, checkpoint: str = NEWEST) -> set[str]:
        found = [key.partition(f"/{checkpoint}/")[2] for key in self.downloads if f"/{checkpoint}/" in key]
        assert len(found) == len(set(found)), "no file is fetched twice"
        return set(found)


def _train(
    rank: int,
    job: TrainJob,
    environment: dict[str, str],
    caches: list[Path],
    stop_at: int | None,
    kill_at: int | None = None,
) -> Seen:
    """`kill_at`: rank 1 is killed at that step, once NEWEST is committed."""
    os.environ |= {**environment, "LMRAY_CACHE": str(caches[rank])}
    seen, fetch = Seen([], []), BucketStore.fetch
    began = [cache.with_name(f"{cache.name}-began") for cache in caches]

    def record(store: BucketStore, key: str, path: Path) -> bool:
        if "/checkpoint-" in key and caches[rank].name.startswith("new"):  # hangs if the nodes take turns
            began[rank].touch()
            wait_until(lambda: all(one.exists() for one in began), "all nodes fetch at once", timeout_s=60)
        seen.downloads.append(key)
        return fetch(store, key, path)

    BucketStore.fetch = record
    asked, home = iter(range(1, 10**9)), open_run_storage(job)
    stop = lambda: stop_at is not None and next(asked) >= stop_at  # noqa: E731
    with torchrun_context(home.folder, run_storage=home, stop=stop, retry=Retry(log=seen.messages.append)) as ctx:
        report = ctx.report

        def report_or_die(step: int, metrics) -> None:
            if rank == 1 and step == kill_at:
                wait_until(lambda: BucketStore(job.storage).get(f"runs/tiny/{NEWEST}/manifest.json"), "the commit")
                os.kill(os.getpid(), signal.SIGKILL)
            report(step, metrics)

        ctx.report = report_or_die
        assert train(job, ctx).status == ("stopped" if stop_at else "succeeded")
    return seen


class Run:
    """A run in a bucket. Each rank is on the node of the given name, which has a cache of its own."""

    def __init__(self, model: Path, data: Path, bucket: str, folder: Path):
        self._model, self._data, self._folder, self.store = model, data, folder, BucketStore(bucket)
        self.first: TrainJob | None = None

    def job(self, sharding: object, workers: int, **changes) -> TrainJob:
        changes |= {"sharding": sharding, "resources": {"workers": workers}}
        changes["train__per_device_train_batch_size"] = 8 // workers
        return tiny_job(self._model, self._data, changes.pop("storage", self.store.location), **changes)

    def arguments(self, sharding: object, nodes: str, stop_at: int | None = None) -> tuple:
        caches = [self._folder / node for node in nodes.split()]
        self.first = self.first or self.job(sharding, len(caches))
        job = self.first.changed({"sharding": sharding, "resources.workers": len(caches)})
        return len(caches), _train, job, {name: os.environ[name] for name in NO_CLOUD}, caches, stop_at

    def train(self, sharding: object, nodes: str, *, stop_at: int | None = None) -> list[Seen]:
        return run_ranks(*self.arguments(sharding, nodes, stop_at))

    def damage(self, checkpoint: str, file: str) -> None:
        key = f"runs/tiny/{checkpoint}/{file}"
        content = self.store.get(key)
        self.store.put(key, content[:-1] + bytes([content[-1] ^ 1]))

    def check_curve(self) -> None:
        straight = self.job("single", 1, storage=self._folder / "straight")
        run_here(straight, self._folder / "scratch")
        open_run_storage(self.first).pull()
        assert len(curve(straight)) == 6 and curve(self.first) == pytest.approx(curve(straight), abs=1e-5)


@pytest.fixture
def run(tiny_model, tiny_data, bucket, tmp_path) -> Run:
    return Run(tiny_model, tiny_data, bucket, tmp_path)


@pytest.mark.parametrize(
    ("sharding", "files"),
    [
        ("fsdp2", [{"shards/.metadata", SHARDS[rank]} for rank in (0, 1)]),
        ("ddp", [WHOLE, WHOLE]),
        ({"name": "deepspeed", "stage": 2}, [{f"deepspeed-0000{rank}.safetensors"} for rank in (0, 1)]),
        ({"name": "deepspeed", "stage": 3}, [{f"deepspeed-0000{rank}.safetensors"} for rank in (0, 1)]),
    ],
)
def test_each_rank_fetches_its_own_shard_and_the_shared_files(run, sharding, files):
    run.train(sharding, "a b", stop_at=4)
    for rank, seen in enumerate(run.train(sharding, "new-0 new-1")):
        assert seen.files() == SHARED | {RNG[rank]} | files[rank] and seen.files(OLDER) == set()
    run.check_curve()


def test_ranks_of_one_node_fetch_a_shared_file_once(run):
    run.train("ddp", "a b", stop_at=4)
    first, second = (seen.files() for seen in run.train("ddp", "c c"))
    assert first | second == SHARED | WHOLE | {*RNG[:2]} and not first & second
    run.check_curve()


@pytest.mark.parametrize(
    ("before", "sharding", "shards"),
    [
        ("a b c d", "fsdp2", [SHARDS[:2], SHARDS[2:]]),
        ("a b", "fsdp2", [SHARDS[:1], SHARDS[:1], SHARDS[1:2], SHARDS[1:2]]),
        ("a b", "ddp", [SHARDS[:2], SHARDS[:2]]),
        ("a b", "single", [SHARDS[:2]]),
    ],
)
def test_another_world_size_or_strategy_fetches_the_shards_that_it_reads(run, before, sharding, shards):
    run.train("fsdp2", before, stop_at=4)
    for rank, seen in enumerate(run.train(sharding, " ".join(f"new-{rank}" for rank in range(len(shards))))):
        assert sorted(seen.files() & {*SHARDS}) == shards[rank]
        assert rank >= len(before.split()) or RNG[rank] in seen.files()
    run.check_curve()


def test_deepspeed_at_another_world_size_fetches_each_file_once(run):
    run.train("deepspeed", "a b", stop_at=4)
    found = [file for seen in run.train("deepspeed", "new-0 new-1 new-2 new-3") for file in seen.files()]
    assert sorted(one for one in found if "deepspeed" in one) == [f"deepspeed-0000{one}.safetensors" for one in (0, 1)]
    run.check_curve()


@pytest.mark.parametrize(
    ("sharding", "nodes"),
    [("fsdp2", "new-0 new-1"), ("ddp", "a b")],
    ids=["found by the rank that verifies it", "found by another rank, for the first has a good copy"],
)
def test_all_ranks_fall_back_when_one_finds_a_damaged_shard(run, sharding, nodes):
    run.train("fsdp2", "a b", stop_at=4)
    run.damage(NEWEST, SHARDS[1])
    first, second = run.train(sharding, nodes, stop_at=1)
    (warning,) = first.messages
    assert SHARDS[1] in warning and f"rejected {NEWEST}, resuming from {OLDER}" in warning
    assert first.files(OLDER) and second.files(OLDER) and not second.messages
    assert run.store.folders("runs/tiny") == [OLDER, "checkpoint-00000003", f"rejected-{NEWEST}"]
    assert run.store.get(f"runs/tiny/rejected-{NEWEST}/shards/.metadata") is not None
    run.train(sharding, "a b")
    run.check_curve()


def test_all_ranks_fail_alike_when_no_checkpoint_is_intact(run):
    run.train("fsdp2", "a b", stop_at=4)
    run.damage(NEWEST, SHARDS[1])
    run.damage(OLDER, SHARDS[0])
    first, second = collect_outcomes(*run.arguments("fsdp2", "new-0 new-1"))
    assert isinstance(first, CheckpointError) and str(first) == str(second)
    assert "no valid checkpoint" in str(first) and run.store.folders("runs/tiny") == [OLDER, NEWEST]
