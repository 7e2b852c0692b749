"""Training on Ray: the same loss curve as locally, and resuming after a worker or the controller is killed."""

from __future__ import annotations

import json
import os
import shutil
import signal
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import ray
import ray.train
import torch
from ray.util.placement_group import placement_group_table
from safetensors.torch import load_file

from lmray.common import heartbeat
from lmray.components.methods import sft
from lmray.context import Result
from lmray.errors import CapacityError, ConfigError, HangError, OutOfMemoryError
from lmray.models.precision import get_compute_dtype
from lmray.on_ray.train import driver as on_ray
from lmray.on_ray.train.driver import train
from lmray.scheduling.resources.hardware import Machine, get_local_machine
from lmray.store.metrics.events import read_attempts, read_events
from lmray.store.storage.files import STOP_FILE
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.testing.waiting import wait_until
from lmray.train.guards import watchdog as hang
from lmray.train.step.policy import Policy
from tests.support.matrix import ADAPTERS, sharding, split_over_workers


@pytest.fixture
def job(matrix_model, tiny_data, tmp_path):
    def make(store: str, *, adapter: str = "lora", **changes):
        changes = {"resources__cpus_per_worker": 1, **ADAPTERS[adapter], **changes}
        return tiny_job(matrix_model(adapter), tiny_data, tmp_path / store, **changes)

    return make


def weights(job) -> dict:
    (path,) = (run_folder(job) / job.adapter.artifact_kind).glob("*model.safetensors")
    return load_file(path)


def assert_same(one, expected, *, atol: float) -> None:
    """Each step ran once, with the expected losses and final weights."""
    steps = [event["step"] for event in read_events(run_folder(one) / "events.jsonl")]
    assert steps == list(range(1, one.train.max_steps + 1))
    assert curve(one) == pytest.approx(curve(expected), abs=atol)
    for name, tensor in weights(expected).items():
        assert (weights(one)[name] - tensor).abs().max() < 10 * atol


def processes(name: str) -> set[int]:
    """The local Ray's processes that run the actor `name`."""
    found = set()
    for one in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):  # it has exited meanwhile
            if name in " ".join(one.cmdline()):
                found.add(one.pid)
    return found


def waiting_at(step: int, gate: Path):
    """A worker function that blocks in the loss of `step` until the file `gate` exists."""
    worker = on_ray._worker

    def work(job, plan, *where):
        loss = sft.sft_loss

        def waits(model, batch):
            if heartbeat.HEARTBEAT.step == step:
                wait_until(gate.exists, "the test")
            return loss(model, batch)

        sft.sft_loss = waits
        return worker(job, plan, *where)

    return work


@pytest.fixture
def train_and(monkeypatch, tmp_path):
    """Trains a job and calls `act` after `at` steps; the run waits for it two steps later."""

    def run(job, act: Callable[[], object], *, at: int) -> Result:
        events, gate = run_folder(job) / "events.jsonl", tmp_path / "gate"
        monkeypatch.setattr(on_ray, "_worker", waiting_at(at + 2, gate))
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(train, job, progress=False)
            wait_until(lambda: len(read_events(events)) >= at or running.done(), f"{at} steps")
            assert not running.done(), running.result()
            try:
                act()
            finally:
                gate.touch()
            return running.result()

    return run


def killing(actor: str, count: int = 1) -> Callable[[], None]:
    """Kills one of the `count` processes of `actor` that start from now on."""
    earlier = processes(actor)  # of other tests, still exiting

    def kill() -> None:
        new = processes(actor) - earlier
        assert len(new) == count
        os.kill(max(new), signal.SIGKILL)

    return kill


@pytest.mark.slow  # test_submission trains on Ray, and tests/unit/train resumes after kills
def test_killed_worker_resumes_with_the_local_loss_curve(
    ray_cluster, job, train_and, tiny_model, tiny_data, tmp_path, monkeypatch
):
    """Its paths are relative to the current folder, in which no worker started."""
    (tmp_path / "model").symlink_to(tiny_model)
    monkeypatch.chdir(tmp_path)
    changes = {"train__max_steps": 16, "train__save_steps": 4, "output": {"artifact": "kept"}}
    changes |= {"model__source": "model", "data__train": [{"source": tiny_data.name}]}
    local, remote = job("local", **changes), job("remote", **changes)
    run_here(local, tmp_path / "scratch")
    result = train_and(remote, killing("RayTrainWorker"), at=10)
    assert result.status == "succeeded" and result.artifact.startswith("kept@")
    assert_same(remote, local, atol=1e-6)
    assert train(remote, progress=False).status == "already-done"


@pytest.mark.slow
def test_killed_workers_and_controllers_share_one_budget(ray_cluster, job, tmp_path, monkeypatch):
    remote = job("remote", train__max_steps=8, train__save_steps=2, resources__max_failures=2)
    folder = run_folder(remote)
    gate = tmp_path / "gate"
    monkeypatch.setattr(on_ray, "_worker", waiting_at(4, gate))

    def kill_in_attempt(number: int, actor: str) -> None:
        wait_until(lambda: len(read_attempts(folder)) == number or running.done(), f"attempt {number}")
        assert not running.done(), running.result()
        max(map(psutil.Process, processes(actor)), key=psutil.Process.create_time).kill()

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(train, remote, progress=False)
        try:
            for number, actor in enumerate(("RayTrainWorker", "TrainController", "RayTrainWorker"), 1):
                kill_in_attempt(number, actor)
            wait_until(lambda: running.done() or len(read_attempts(folder)) > 3, "the run's end")
        finally:
            gate.touch()
    assert len(read_attempts(folder)) == 3
    assert isinstance(running.exception(), ray.train.WorkerGroupError)

    gate.unlink()
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(train, remote, progress=False)
        try:
            kill_in_attempt(4, "RayTrainWorker")
        finally:
            gate.touch()
    assert running.result().status == "succeeded", "the same command has a fresh budget"


# Each strategy and each adapter once: tests/distributed has all their pairs, on ranks that start in no time.
@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "adapter", "killed"),
    [("ddp", "qlora", True), ("fsdp2", "full", True), ("zero 2", "lora", False), ("zero 3", "full", False)],
)
def test_two_workers_match_one_even_if_one_is_killed(ray_cluster, job, train_and, tmp_path, strategy, adapter, killed):
    steps = 12 if killed else 4
    changes = {"train__max_steps": steps, "train__save_steps": 4, "evaluate": {"tasks": ["loss"]}}
    local = job("local", adapter=adapter, **changes, **split_over_workers(1))
    remote = job("remote", adapter=adapter, **changes, **split_over_workers(2), sharding=sharding(strategy, tmp_path))
    reference = run_here(local, tmp_path / "scratch")
    if killed:
        result = train_and(remote, killing("RayTrainWorker", 2), at=6)
    else:
        result = train(remote, progress=False)
    assert result.status == "succeeded"
    assert_same(remote, local, atol=1e-5)
    for name in ("eval.loss", "base.loss"):
        assert result.metrics[name] == pytest.approx(reference.metrics[name], abs=1e-5)
    assert not list(run_folder(remote).glob(".*.tmp"))


def hanging_at(step: int, until: int):
    """A worker function that hangs at `step` in the attempts before number `until`. The watchdog's timeout is shortened
    only then, so slow steps do not trigger it."""
    worker = on_ray._worker

    def work(job, plan, *where):
        loss, look, folder, hangs = sft.sft_loss, hang.Watchdog.poll, run_folder(job), threading.Event()

        def never_comes_back(model, batch):
            if heartbeat.HEARTBEAT.step == step and len(read_attempts(folder)) < until:
                hangs.set()
                threading.Event().wait()
            return loss(model, batch)

        def shorten_timeout(watchdog):
            if hangs.is_set():
                watchdog.timeout_s = 1.0
            return look(watchdog)

        sft.sft_loss, hang.Watchdog.poll, hang.MAX_POLL_INTERVAL_S = never_comes_back, shorten_timeout, 0.5
        return worker(job, plan, *where)

    return work


@pytest.mark.slow  # two watchdog timeouts; ending all ranks is tested without Ray
def test_hung_worker_restarts_and_a_repeated_hang_raises(ray_cluster, job, tmp_path, monkeypatch, capfd):
    local, remote = (job(name, train__max_steps=12, train__save_steps=4) for name in ("local", "remote"))
    run_here(local, tmp_path / "scratch")
    remote = remote.changed({"resources.step_timeout_s": 120.0, "resources.max_failures": 1})
    folder = run_folder(remote)
    monkeypatch.setattr(on_ray, "_worker", hanging_at(7, until=3))
    with pytest.raises(HangError, match="rank 0 of 1 at step 7, micro-batch 1 of 1: no progress for") as caught:
        train(remote, progress=False)
    assert str(folder / "stacks-0.txt") in str(caught.value)
    for name in ("stacks-0.txt", "earlier-stacks-0.txt"):
        assert "in never_comes_back" in (folder / name).read_text(encoding="utf-8")
    assert [(one.attempt, one.after_step) for one in read_attempts(folder)] == [(1, 0), (2, 4)]
    assert train(remote, progress=False).status == "succeeded"
    stderr = capfd.readouterr().err
    assert stderr.count("rank 0 of 1 at step 7, micro-batch 1 of 1: no progress for") >= 2, "the driver logs each"
    assert curve(remote) == pytest.approx(curve(local), abs=1e-6)
    events = read_events(folder / "events.jsonl")
    assert [(event["step"], event["attempt"]) for event in events] == [
        *((step, 1) for step in range(1, 5)),
        *((step, 3) for step in range(5, 13)),
    ]
    assert [event["step"] for event in events if event.get("replayed")] == [5, 6]


@pytest.mark.slow  # tests/distributed resumes each strategy at both sizes
@pytest.mark.parametrize(("strategy", "adapter", "workers"), [("fsdp2", "lora", 4), ("zero 3", "full", 1)])
def test_checkpoint_of_two_workers_resumes_on_one_and_on_four(
    ray_cluster, job, train_and, tmp_path, strategy, adapter, workers
):
    changes = {"adapter": adapter, "train__max_steps": 12, "train__save_steps": 1000}
    local = job("local", **changes, **split_over_workers(1))
    remote = job("remote", **changes, **split_over_workers(2), sharding=sharding(strategy, tmp_path))
    run_here(local, tmp_path / "scratch")
    result = train_and(remote, (run_folder(remote) / STOP_FILE).touch, at=1)
    assert result.status == "stopped"
    assert train(remote.changed({"resources.workers": workers}), progress=False).status == "succeeded"
    assert_same(remote, local, atol=1e-5)


@pytest.mark.slow  # has a fast twin without Ray
def test_stop_request_saves_and_the_job_resumes(ray_cluster, job, train_and, tmp_path):
    remote = job("remote", name="実験", train__max_steps=12, train__save_steps=1000)
    local = job("local", train__max_steps=12, train__save_steps=1000)
    run_here(local, tmp_path / "scratch")
    folder = run_folder(remote)
    result = train_and(remote, (folder / STOP_FILE).touch, at=1)
    done = len(read_events(folder / "events.jsonl"))
    assert result.status == "stopped" and 0 < done < 12
    assert [path.name for path in folder.rglob("checkpoint-*")] == [f"checkpoint-{done:08d}"]
    assert train(remote, progress=False).status == "succeeded"
    assert_same(remote, local, atol=1e-6)


def test_missing_resources_are_refused_before_anything_is_written(ray_cluster, job):
    with pytest.raises(CapacityError, match=r"gpus_per_worker.*no GPU"):
        train(job("s").model_copy(update={"resources": job("s").resources.model_copy(update={"gpus_per_worker": 1})}))
    with pytest.raises(ConfigError, match="nope"):
        train(job("s", adapter__target_modules=["nope"]))
    assert not run_folder(job("s")).exists()


@pytest.mark.slow  # planning for other machines is tested without Ray
def test_workers_follow_the_plan_not_the_drivers_hardware(ray_cluster, job, monkeypatch, capfd):
    """The faked nodes are fast in another dtype than this machine."""
    wanted = "float32" if get_local_machine().cpu_bfloat16 else "bfloat16"
    nodes = [Machine(f"node-{one}", 2, 0, 2**36, cpu_bfloat16="AMX" if wanted == "bfloat16" else None) for one in "ab"]
    monkeypatch.setattr(on_ray, "probe_machines", lambda **_: nodes)
    worker = on_ray._worker

    def noting(job, plan, *where):
        real, rank = Policy._loss, ray.train.get_context().get_world_rank()

        def loss(self, batch):
            (run_folder(job) / f"computed-{rank}").write_text(str(get_compute_dtype(self.model)), encoding="utf-8")
            return real(self, batch)

        Policy._loss = loss
        return worker(job, plan, *where)

    monkeypatch.setattr(on_ray, "_worker", noting)
    one = job("remote", model__dtype="auto", sharding="ddp", resources__workers=2, train__max_steps=1)
    assert train(one).status == "succeeded"
    stderr, plan = capfd.readouterr().err, json.loads((run_folder(one) / "plan.json").read_text())
    assert f"{wanted} on cpu" in stderr and "machines   2 with 2 cores" in stderr
    assert (plan["dtype"], plan["machines"]) == (wanted, ["2 with 2 cores, 64.0 GiB"])
    assert [(run_folder(one) / f"computed-{rank}").read_text() for rank in (0, 1)] == [f"torch.{wanted}"] * 2


def register(folder, *, known: str) -> None:
    """Writes Ray Train's checkpoint index as a kill leaves it: with an older checkpoint only."""
    known_one = {"version": 0, "checkpoint_dir_name": known, "metrics": {}}
    state = {"ray_version": ray.__version__, "checkpoint_results": [known_one], "checkpoint_report_indices": [0]}
    state |= {"latest_checkpoint_result": known_one, "current_report_index": 1}
    (folder / "checkpoint_manager_snapshot.json").write_text(json.dumps(state), encoding="utf-8")


@pytest.mark.slow  # test_context covers the controller's death, tests/unit the choice of checkpoint
def test_unindexed_checkpoints_are_resumed_and_corrupt_ones_are_not(ray_cluster, job, train_and, tmp_path, capfd):
    """The controller is also killed once, and its replacement resumes."""
    changes = {"train__max_steps": 24, "train__save_steps": 4}
    local, remote = job("local", **changes), job("remote", **changes)
    run_here(local, tmp_path / "scratch")
    run_here(remote, tmp_path / "scratch", stop_at=10)  # leaves checkpoints 8 and 10
    folder = run_folder(remote)
    register(folder, known="checkpoint-00000004")  # already removed
    shutil.copytree(folder / "checkpoint-00000010", folder / "checkpoint-00000012")
    (folder / "checkpoint-00000012" / "weights.safetensors").write_bytes(b"half")
    (folder / "checkpoint-00000016").mkdir(parents=True)
    kill, earlier = killing("TrainController"), processes("RayTrainWorker")

    def kill_with_its_worker() -> None:
        workers = processes("RayTrainWorker") - earlier
        kill()
        wait_until(lambda: not workers & processes("RayTrainWorker"), "the worker's end")

    result = train_and(remote, kill_with_its_worker, at=13)
    stderr = capfd.readouterr().err
    assert result.status == "succeeded"
    assert "checkpoint-00000012, resuming from checkpoint-00000010" in stderr
    assert "the run's controller died" in stderr
    assert_same(remote, local, atol=1e-6)
    assert [path.name for path in sorted(folder.glob("*checkpoint-*"))] == [
        "checkpoint-00000020",
        "checkpoint-00000024",
    ]
    reserved = lambda: [one for one in placement_group_table().values() if one["state"] == "CREATED"]  # noqa: E731
    wait_until(lambda: not reserved(), "the bundles, also the dead controller's, to be given back")


@pytest.fixture
def oom_job(job, monkeypatch):
    """A job with two workers, of which the second has memory for two sequences."""
    worker = on_ray._worker

    def oom_worker(job, plan, *where):
        real = Policy._loss

        def loss(self, batch):
            if sum(map(len, batch.lengths)) > 2:
                torch.empty(2**60, dtype=torch.uint8)
            return real(self, batch)

        if ray.train.get_context().get_world_rank() == 1:
            Policy._loss = loss
        return worker(job, plan, *where)

    monkeypatch.setattr(on_ray, "_worker", oom_worker)
    return job("remote").changed({"sharding": "ddp", "resources.workers": 2, "resources.max_failures": 0})


@pytest.mark.slow  # the error and the end of all ranks are tested without a cluster
def test_oom_on_one_worker_ends_all(ray_cluster, oom_job):
    with pytest.raises(OutOfMemoryError, match=r"at step 1 with micro-batch size 4, on worker 1") as caught:
        train(oom_job, progress=False)
    assert "on_oom=halve" in caught.value.hint


@pytest.mark.slow  # starts workers three times; tests/distributed covers it without Ray
def test_oom_on_one_worker_resumes_with_half_the_micro_batch(ray_cluster, job, oom_job, tmp_path, capfd):
    """It does not count toward `max_failures`."""
    local, remote = job("local", train__per_device_train_batch_size=8), oom_job
    run_here(local, tmp_path / "scratch")
    result = train(remote.changed({"resources.on_oom": "halve"}), progress=False)
    assert result.status == "succeeded" and result.details["micro_batch"] == 2
    assert "micro-batch size 2 instead of 4" in capfd.readouterr().err
    assert curve(remote) == pytest.approx(curve(local), abs=1e-5)
