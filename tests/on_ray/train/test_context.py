"""The Ray Train worker's context and the driver's failure handling. No cluster needed."""

from __future__ import annotations

import os
import re
import signal
import threading
import time
from types import SimpleNamespace

import pytest
import ray.train
from ray.exceptions import ActorDiedError
from ray.train import PreemptionInfo
from ray.train.v2._internal.execution.preemption import PreemptionContext

from lmray.errors import CapacityError, CheckpointError, HangError
from lmray.on_ray.capacity import reservation
from lmray.on_ray.cluster import ClusterResources, RayNode
from lmray.on_ray.train import context, driver
from lmray.on_ray.train.context import RayContext
from lmray.store.metrics.events import EventLog
from lmray.store.runs.storage import FolderRunStorage
from lmray.store.storage.files import STOP_FILE, write_lock
from lmray.testing.jobs import tiny_job
from lmray.testing.waiting import wait_until


@pytest.fixture
def train_context():
    """Ray Train's state of a worker, where its watcher puts a preemption notice."""
    return SimpleNamespace(preemption_context=PreemptionContext())


@pytest.fixture
def ctx(tmp_path, monkeypatch, train_context):
    place = SimpleNamespace(get_world_rank=lambda: 0, get_world_size=lambda: 1)
    monkeypatch.setattr(ray.train, "get_context", lambda: place)
    monkeypatch.setattr("ray.train.v2._internal.execution.context.get_train_context", lambda: train_context)
    made = RayContext(tmp_path / "run", device="cpu", threads=1)
    yield made
    made.close()


def test_open_fails_while_another_worker_holds_the_lock(ctx, monkeypatch):
    monkeypatch.setattr(context, "WRITER_WAIT_S", 0)
    with (
        write_lock(ctx.folder, lock_name=context.WRITER_LOCK),
        pytest.raises(CapacityError, match="another process"),
    ):
        ctx.open()
    ctx.open()


def test_closing_keeps_the_traceback_of_the_error(ctx):
    ctx.open()
    with pytest.raises(ValueError, match="a loose cable") as caught:
        raise ValueError("a loose cable")
    ctx.close(caught.value)
    assert caught.value.__traceback__ is caught.tb


def test_stop_file_requests_a_stop(ctx):
    assert ctx.sync_stop_signal() == "continue"
    (ctx.folder / STOP_FILE).touch()
    assert ctx.sync_stop_signal() == "stop"


def test_each_preemption_notice_logs_and_saves_once(ctx, train_context, monkeypatch):
    messages = []
    monkeypatch.setattr(ctx.retry, "log", messages.append)
    signals = []
    in_a_minute = int((time.time() + 61) * 1000)
    for info in (None, PreemptionInfo(in_a_minute, {"n1": [1]}), PreemptionInfo(None, {"n1": [1], "n2": [0, 3]})):
        train_context.preemption_context.preemption_info = info
        signals += [ctx.sync_stop_signal(), ctx.sync_stop_signal()]
    assert signals == ["continue", "continue", "save", "continue", "save", "continue"]
    assert len(messages) == 2
    assert re.search("worker 1 .*preempted in 1 min", messages[0])
    assert re.search("worker 0, 1, 3 .*preempted soon", messages[1])


@pytest.mark.parametrize(("workers", "asked"), [(2, 2), ({"min": 1, "max": 4, "resize_interval_s": 5}, (1, 4))])
def test_worker_range_becomes_elastic_scaling(tmp_path, workers, asked):
    scaling = driver._scaling(tiny_job(tmp_path, tmp_path, tmp_path, resources={"workers": workers}).resources)
    assert scaling.num_workers == asked
    assert scaling.elastic_resize_monitor_interval_s == (60 if asked == 2 else 5)


def test_elastic_run_below_its_maximum_is_logged(tmp_path, monkeypatch, capfd):
    nodes = ClusterResources((RayNode("head", 0, 0, 1e9), RayNode("a", 2, 0, 1e9)))
    monkeypatch.setattr(reservation, "read_cluster_resources", lambda: nodes)
    monkeypatch.setattr(driver, "count_workers", lambda own: 2)
    for workers in (2, {"min": 1, "max": 2}, {"min": 1, "max": 3}):
        job = reservation.resolve_on_cluster(tiny_job(tmp_path, tmp_path, tmp_path, resources={"workers": workers}))
        assert job.resources.cpus_per_worker == 1, "a head without cores counts for nothing"
        driver._log_elastic_capacity(job.resources)
    (line,) = capfd.readouterr().err.splitlines()
    assert "1 to 3 workers, capacity for 2" in line
    with pytest.raises(CapacityError, match="at least 3 worker"):
        reservation.resolve_on_cluster(
            tiny_job(tmp_path, tmp_path, tmp_path, resources={"workers": {"min": 3, "max": 4}})
        )


@pytest.mark.parametrize(
    ("left", "failure", "expected", "said"),
    [
        (True, ActorDiedError(), HangError, "rank 1 of 2 at step 7, its batches: no progress for 20.0 s"),
        (False, ActorDiedError(), ray.train.WorkerGroupError, "the workers died"),
        (True, CapacityError("resources", "are gone"), ray.train.WorkerGroupError, "the workers died"),
    ],
)
def test_hang_after_the_last_retry_raises_hang_error(tmp_path, monkeypatch, left, failure, expected, said):
    def fails(*arguments):
        raise ray.train.WorkerGroupError("the workers died", {1: failure})

    if left:
        head = "rank 1 of 2 at step 7, its batches: no progress for 20.0 s"
        (tmp_path / "stacks-1.txt").write_text(f"{head}\n\nThread\n", encoding="utf-8")
    monkeypatch.setattr(driver, "_fit_with_restarts", fails)
    with pytest.raises(expected, match=said) as caught:
        driver._fit(tiny_job(tmp_path, tmp_path, tmp_path), None, FolderRunStorage(tmp_path))
    assert expected is not HangError or str(tmp_path / "stacks-1.txt") in str(caught.value)


@pytest.fixture
def fitting(tmp_path, monkeypatch):
    """A fit that never ends, whose thread calls `act` first."""
    over = threading.Event()

    def fit(act):
        monkeypatch.setattr(driver, "POLL_S", 0.01)
        monkeypatch.setattr(driver, "_fit_with_restarts", lambda *arguments: (act(), over.wait(60)))
        return driver._fit(tiny_job(tmp_path, tmp_path, tmp_path), None, FolderRunStorage(tmp_path))

    yield fit
    over.set()


def test_interrupt_before_the_first_step_returns_at_once(tmp_path, fitting):
    assert fitting(lambda: os.kill(os.getpid(), signal.SIGINT)).status == "stopped"
    assert (tmp_path / STOP_FILE).is_file(), "in case the workers are just starting"


def test_second_interrupt_exits_while_workers_save(tmp_path, fitting):
    def act() -> None:
        EventLog(tmp_path / "events.jsonl").begin_attempt(0, world_size=1)
        os.kill(os.getpid(), signal.SIGINT)
        wait_until((tmp_path / STOP_FILE).exists, "the stop file")
        os.kill(os.getpid(), signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        fitting(act)


def test_stop_request_fails_if_the_store_is_unreachable(tmp_path):
    with pytest.raises(CheckpointError, match="without saving"):
        driver._request_stop(FolderRunStorage(tmp_path / "away"))
