"""The driver's loop of restarts, around a trainer whose endings are scripted. No cluster needed."""

from __future__ import annotations

import threading
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from ray import cloudpickle
from ray.exceptions import ActorDiedError
from ray.train import ControllerError, WorkerGroupError

from lmray.context import Result
from lmray.errors import CapacityError, OutOfMemoryError, RemoteError
from lmray.launcher.failures import split_traceback
from lmray.launcher.preemption import Notice
from lmray.on_ray.capacity import reservation
from lmray.on_ray.train import driver, shrinking
from lmray.scheduling.queue import Cluster, NodeSpec
from lmray.store.metrics.events import EventLog
from lmray.store.runs.storage import FolderRunStorage, open_run_storage
from lmray.testing.jobs import tiny_job
from lmray.train.record import TRIAL_FILE
from tests.on_ray.train.test_out_of_memory import make_oom
from tests.unit.launcher.drivers import FakeDriver


class ScriptedRun:
    """A run with `max_failures: 2`. Each trainer ends as the next word of the script says."""

    def __init__(self, folder):
        self.job = tiny_job(folder, folder, folder, resources={"max_failures": 2})
        self.storage = FolderRunStorage(folder)
        self.shrinker = shrinking.Shrinker(self.storage)
        self.remove_leaked_groups = Mock()
        self.script = []

    def start(self, script: str) -> Result:
        self.script = script.split()
        self.storage.clear_stop()
        return driver._fit(self.job, None, self.storage, self.shrinker)

    def fit(self):
        assert not self.storage.is_stop_requested(), "new workers would stop at once"
        word = self.script.pop(0)
        if word in ("saves", "killed", "canceled", "fails_saving"):
            self.shrinker.handle({f"lease {len(self.script)}": Notice("chat", 0 if word == "killed" else 1e18)})
        if word == "canceled":
            self.shrinker.cancel()

        if word in ("worker", "killed", "fails_saving"):
            raise WorkerGroupError("the workers died", {0: ActorDiedError()})
        if word == "controller":
            raise ActorDiedError
        if word in ("oom", "last_oom"):
            raise ControllerError(make_oom(1 if word == "oom" else None))
        if word == "bug":
            raise ControllerError(ValueError("a bug"))
        return SimpleNamespace(return_value=Result("succeeded" if word == "succeeds" else "stopped", "run"))


@pytest.fixture
def run(tmp_path, monkeypatch):
    run = ScriptedRun(tmp_path)
    monkeypatch.setattr(driver, "_trainer", lambda *arguments: run)
    monkeypatch.setattr(driver, "placement_group_table", dict)
    monkeypatch.setattr(driver, "remove_leaked_groups", run.remove_leaked_groups)
    monkeypatch.setattr(shrinking, "remove_leaked_groups", Mock())
    return run


def test_resizes_and_oom_cost_no_retry(run, capfd):
    assert run.start("controller saves oom killed controller oom saves killed succeeds").status == "succeeded"
    assert capfd.readouterr().err.count("the run's controller died") == run.remove_leaked_groups.call_count == 2


def test_resizes_and_oom_add_no_retry(run):
    with pytest.raises(RemoteError, match="lost its controller") as caught:
        run.start("controller saves controller oom controller succeeds")
    assert "same command resumes" in str(caught.value)
    assert run.script == ["succeeds"]
    assert run.remove_leaked_groups.call_count == 3


@pytest.mark.parametrize("failures", ["worker worker", "worker controller", "controller fails_saving"])
def test_workers_and_controller_share_one_budget_which_the_next_command_gets_anew(run, failures, capfd):
    with pytest.raises(WorkerGroupError):
        run.start(f"{failures} saves oom killed worker succeeds")
    assert run.script == ["succeeds"]
    assert "retry 2 of 2" in capfd.readouterr().err

    assert run.start(f"{failures} succeeds").status == "succeeded"


def test_a_requeued_job_has_only_the_retries_that_were_left(run, monkeypatch):
    supervised = FakeDriver(monkeypatch)
    assert run.start("worker stops").status == "stopped"

    supervised.requeue()
    with pytest.raises(WorkerGroupError):
        run.start("controller worker succeeds")
    assert supervised.tracker.record.failures == {run.job.name: 3}


@pytest.mark.parametrize(("word", "expected"), [("worker", WorkerGroupError), ("controller", RemoteError)])
def test_a_sweeps_trial_leaves_its_retries_to_tune(run, word, expected):
    (run.storage.folder / TRIAL_FILE).write_text("{}")
    with pytest.raises(expected):
        run.start(f"oom {word} succeeds")
    assert run.script == ["succeeds"]


def test_ray_train_itself_restarts_the_workers_only_after_a_preemption(tmp_path):
    config = driver._trainer(tiny_job(tmp_path, tmp_path, tmp_path), lambda: None, tmp_path).run_config.failure_config
    assert (config.max_failures, config.max_preemption_failures) == (0, -1)


@pytest.mark.parametrize(("word", "expected"), [("last_oom", OutOfMemoryError), ("bug", ControllerError)])
def test_an_error_that_would_recur_is_raised_at_once(run, word, expected):
    with pytest.raises(expected):
        run.start(f"{word} succeeds")


@pytest.mark.parametrize("word", ["stops", "canceled"])
def test_a_run_that_is_asked_to_stop_stays_stopped(run, word):
    assert run.start(f"{word} succeeds").status == "stopped"


def test_an_abandoned_run_calls_ray_no_more(run):
    abandoned = threading.Event()
    abandoned.set()
    run.script = ["controller", "succeeds"]
    with pytest.raises(RemoteError):
        driver._fit_with_restarts(run.job, None, run.storage.folder, run.shrinker, abandoned)
    run.remove_leaked_groups.assert_not_called()


def test_the_workers_function_can_be_pickled_while_a_test_replaces_it(monkeypatch):
    worker = driver._worker
    monkeypatch.setattr(driver, "_worker", None)  # Ray then pickles the original by value, with its decorator
    assert cloudpickle.loads(cloudpickle.dumps(worker)).__name__ == "_worker"


def test_workers_that_are_killed_for_an_endpoint_while_the_job_stops_cost_no_retry(run, capfd):
    def fit():
        run.shrinker.handle({"lease": Notice("chat", 0)})
        run.shrinker.cancel()
        raise WorkerGroupError("the workers died", {0: ActorDiedError()})

    run.fit = Mock(side_effect=fit)
    assert run.start("").status == "stopped"
    assert run.fit.call_count == 1 and "retry" not in capfd.readouterr().err


def test_a_trial_that_has_trained_waits_for_a_lost_node(tiny_model, tiny_data, tmp_path, monkeypatch):
    resources = {"workers": 2, "cpus_per_worker": 1}
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", sharding="ddp", resources=resources)
    monkeypatch.setattr(driver, "joins_existing_cluster", lambda: True)
    monkeypatch.setattr(driver, "connect_ray", lambda job: nullcontext())
    monkeypatch.setattr(reservation, "read_cluster", lambda: Cluster((NodeSpec(cpus=1, gpus=0),)))
    monkeypatch.setattr(reservation, "resolve_on_cluster", Mock(side_effect=CapacityError("resources", "do not fit")))
    monkeypatch.setattr(reservation._YieldingGroup, "wait", Mock(side_effect=TimeoutError("waits")))
    place = "runs/sweep/trials/001"
    with pytest.raises(CapacityError):
        driver.train(job, place=place)

    folder = open_run_storage(job, place).folder
    folder.mkdir(parents=True, exist_ok=True)
    EventLog(folder / "events.jsonl").begin_attempt(0, world_size=2)
    with pytest.raises(TimeoutError, match="waits"):
        driver.train(job, place=place)


def test_the_cause_of_a_trials_failure_is_found_before_a_note_with_frames():
    frame = '  File "driver.py", line 1, in train\n    fit()\n'
    report = f"Traceback (most recent call last):\n{frame}RemoteError: lost its controller\n{frame}"
    assert split_traceback(report)[0] == "RemoteError: lost its controller"
