"""When a sweep starts, withdraws and gives up trials. Tune's controller and Ray's key-value store are fakes."""

from __future__ import annotations

from itertools import count
from types import SimpleNamespace
from unittest import mock

import pytest

from lmray.launcher.preemption import Notice
from lmray.launcher.tracker import JobTracker, reporting_to
from lmray.on_ray import private
from lmray.on_ray.leasing import lease_board
from lmray.on_ray.leasing.leases import LeaseHolder
from lmray.on_ray.tune import borrowing
from lmray.on_ray.tune.mailbox import Mailbox
from lmray.on_ray.tune.schedulers import SizeScheduler
from lmray.on_ray.tune.train_run import NOT_PROMOTED, ask_for_promotion
from lmray.on_ray.tune.tuner import BorrowingScheduler, SearchCallback
from lmray.sweep.search import SearchState
from lmray.sweep.trials import TrialStore
from tests.on_ray.tune.sweeps import STEPS, InProcess, TuneTrial, learn
from tests.unit.launcher.drivers import FakeDriver
from tests.unit.sweep.conftest import make  # noqa: F401  fixture

# ruff: noqa: F811


@pytest.fixture(autouse=True)
def _fake_ray(monkeypatch):
    values = {}

    def list_keys(namespace, prefix):
        return [key for key in values if key.startswith(prefix)]

    monkeypatch.setattr(private, "write_value", lambda _, key, value, **options: values.update({key: value}))
    monkeypatch.setattr(private, "read_value", lambda _, key: values.get(key))
    monkeypatch.setattr(private, "list_keys", list_keys)
    monkeypatch.setattr(private, "delete_values", lambda *where: [values.pop(key) for key in list_keys(*where)])
    monkeypatch.setattr(private, "is_driver_alive", lambda _: True)
    monkeypatch.setattr(Mailbox, "of_trial", lambda trial_id: Mailbox(f"{trial_id}/"))
    monkeypatch.setattr(
        "lmray.on_ray.leasing.leases.find_inbox", lambda: mock.Mock(priority=0)
    )  # the sweep is preemptible


class Tune:
    """Tune's loop. Each trial is placed on a node with the trial's name."""

    def __init__(self, job, room: int | None):
        self.search = SearchState(job, lambda trials: {"adapter.r": 2 + len(trials)}, log=print, on_change=len)
        self.room = None if room is None else SimpleNamespace(num_trials=room)
        self.now_s = 0.0
        self.holder = LeaseHolder("sweep", "01/a/", 0, clock=lambda: self.now_s)
        self.borrower = borrowing.Borrower(self.search, self.holder, self.room, clock=lambda: self.now_s)
        self.scheduler = BorrowingScheduler(self.search, self.borrower)
        self.callback = SearchCallback(self.search, self.borrower)
        self.trials = {}
        self.has_idle_actor = False
        self._numbers = count()

    def turn(self, *, seconds: float = 1, places: bool = True) -> list[str]:
        self.now_s += seconds
        self.holder.sync()
        while (trial := self.borrower.next_trial()) is not None:
            self.trials[trial.id] = TuneTrial(str(next(self._numbers)), {"trial": trial.id})
            self.trials[trial.id].status = "RUNNING" if places else "PENDING"
            self.scheduler.on_trial_add(self, self.trials[trial.id])
            Mailbox.of_trial(trial.id).write("workers", [({"CPU": 1, "GPU": 1}, trial.id)])
        self.borrower.update(self)
        self.holder.sync()
        return sorted(self.trials)

    def end(self, trial_id: str, state: str = "running") -> None:
        del self.trials[trial_id]
        self.has_idle_actor = True
        self.search.record_report(trial_id, {"done": True, "replayed": False, "state": state, "step": 2})

    def retry(self, trial_id: str, *, is_node_preempted: bool = False) -> bool:
        """What Tune does when a trial's worker has died. Returns False if Tune gives the trial up."""
        trial = self.trials[trial_id]
        if not is_node_preempted:
            trial.num_failures += 1
        if trial.num_failures > trial.max_failures:
            del self.trials[trial_id]
            self.callback.on_trial_error(0, [], trial)
            return False

        trial.status = "PENDING"
        self.scheduler.on_trial_add(self, trial)
        self.callback.on_trial_recover(0, [], trial)
        return True

    def stop_trial(self, trial) -> None:
        print("Trial completed.")  # as Tune does
        del self.trials[trial.config["trial"]]

    def _cleanup_cached_actors(self, force_all: bool) -> None:
        self.has_idle_actor = False


def read_kinds() -> dict[str, str]:
    return {worker.node_id: lease.kind for lease in lease_board.read_leases() for worker in lease.workers}


def preempt(trial_id: str, claimant: str = "chat") -> None:
    [lease] = [lease for lease in lease_board.read_leases() if lease.workers[0].node_id == trial_id]
    lease_board.write_notice(lease.id, Notice(claimant, deadline_s=100))


def test_sweep_grows_at_once_and_shrinks_as_trials_end(make):
    tune = Tune(make(max_concurrent_trials="auto"), room=1)
    assert tune.turn() == ["001"]
    tune.room.num_trials = 3
    tune.turn()
    assert read_kinds() == {"001": "job", "002": "trial", "003": "trial"}

    tune.room.num_trials = 1
    tune.end("001")
    assert tune.turn() == ["002", "003"] and not tune.has_idle_actor
    assert read_kinds() == {"002": "job", "003": "trial"}
    assert [lease.started_s for lease in lease_board.read_leases() if lease.kind == "job"] == [1]


def test_a_trial_has_its_own_time_to_save_and_the_sweep_that_of_all_trials(make, monkeypatch):
    posts = []
    monkeypatch.setattr(lease_board, "write_post", lambda _, post: posts.append(post))
    tracker = JobTracker()
    with reporting_to(tracker):
        tune = Tune(make(max_concurrent_trials="auto"), room=2)
    tune.turn()
    Mailbox.of_trial("001").write("save_cost_s", 100)
    Mailbox.of_trial("002").write("save_cost_s", 30)
    tune.turn()
    assert {lease.kind: lease.save_cost_s for lease in posts[-1].leases} == {"job": 130, "trial": 30}
    assert tracker.record.save_cost_s == 130


def test_preempted_trial_is_not_replaced_and_is_the_first_to_return(make, capsys):
    job = make(max_concurrent_trials="auto")
    storage = TrialStore(job).get_storage("002")
    tune = Tune(job, room=2)
    tune.turn()
    preempt("002", "job:big-1")
    assert tune.turn() == tune.turn() == ["001", "002"] and storage.is_stop_requested()
    assert "gives way to job big-1" in capsys.readouterr().out

    tune.end("002", "unfinished")
    assert tune.turn() == ["001"] and not tune.has_idle_actor
    assert "002" in read_kinds(), "until Ray shows its GPU as free"
    tune.turn(seconds=borrowing.LINGER_S)
    assert tune.turn() == tune.turn() == ["001", "002"] and not storage.is_stop_requested()


@pytest.mark.parametrize(("concurrency", "room"), [("auto", 3), (3, None)])
def test_no_trial_waits_in_ray_while_a_replica_does(make, concurrency, room):
    tune = Tune(make(max_concurrent_trials=concurrency), room)
    tune.turn()
    tune.end("003")
    assert tune.turn(places=False) == ["001", "002", "004"]
    assert read_kinds() == {"001": "job", "002": "trial" if room else "job"}

    lease_board.write_post("02/b/", lease_board.EndpointPost(is_preempting=True))
    assert tune.turn() == tune.turn() == ["001", "002"]
    lease_board.remove_post("02/b/")
    tune.turn()
    assert tune.turn() == ["001", "002", "004"]


def test_trial_that_misses_its_deadline_is_killed_and_not_restarted_by_tune(make, monkeypatch, capsys):
    monkeypatch.setattr(borrowing, "_kill", kill := mock.Mock())
    tune = Tune(make(max_concurrent_trials="auto"), room=2)
    tune.turn()
    preempt("002")
    tune.turn()
    tune.turn(seconds=90)
    kill.assert_not_called()
    tune.turn(seconds=10)
    kill.assert_called_once_with(Mailbox("002/"))

    tune.retry("002")
    assert tune.turn() == ["001"]
    printed = capsys.readouterr().out
    assert "failed" not in printed and "completed" not in printed

    tune.turn(seconds=10)
    assert tune.turn() == ["001", "002"]
    assert [tune.retry("002") for _ in range(4)] == [True, True, True, False], "the kill has cost no retry"


def test_withdrawn_trial_returns_with_the_retries_that_were_left(make):
    tune = Tune(make(max_concurrent_trials="auto"), room=2)
    tune.turn()
    for _ in range(3):
        assert tune.retry("002", is_node_preempted=True)
        assert tune.retry("002")
        assert tune.retry("002", is_node_preempted=True)
        tune.room.num_trials = 1
        assert tune.turn() == ["001"]
        tune.room.num_trials = 2
        assert tune.turn() == ["001", "002"]
    assert not tune.retry("002")
    assert tune.retry("001"), "each trial has its own retries"


def test_requeued_sweep_keeps_the_counts_and_a_new_command_does_not(make, monkeypatch):
    job = make(max_concurrent_trials=2, job={"resources__max_failures": 1})
    supervised = FakeDriver(monkeypatch)
    tune = Tune(job, room=None)
    tune.turn()
    assert [tune.retry("001"), tune.retry("001"), tune.retry("002")] == [True, False, True]

    supervised.requeue()
    tune = Tune(job, room=None)
    assert tune.turn() == ["002", "003"], "a trial that was given up does not run again"
    assert not tune.retry("002")

    FakeDriver(monkeypatch)
    tune = Tune(job, room=None)
    assert tune.turn() == ["001", "002"]
    assert [tune.retry("001"), tune.retry("001")] == [True, False]


@pytest.mark.parametrize(("concurrency", "room"), [(1, None), (2, None), ("auto", 2)])
def test_retried_trial_keeps_its_place_and_is_counted_once(make, concurrency, room):
    tune = Tune(make(max_concurrent_trials=concurrency), room)
    running = tune.turn()
    retried = tune.trials["001"]
    tune.retry("001")
    assert tune.turn() == tune.turn() == running
    assert tune.trials["001"] is retried

    retried.status = "RUNNING"
    tune.turn()
    assert sorted(worker.node_id for lease in lease_board.read_leases() for worker in lease.workers) == running


@pytest.mark.parametrize("stopped_at", [3, 4])
def test_scheduler_sees_each_rung_of_a_preempted_trial_once_and_no_other_step(make, monkeypatch, stopped_at):
    seen = []

    def record(self, controller, trial, result):
        seen.append((trial.trial_id, result["step"]))
        return "CONTINUE"

    monkeypatch.setattr(SizeScheduler, "on_trial_result", record)
    monkeypatch.setattr(SizeScheduler, "on_trial_complete", record)
    stops = [stopped_at]

    class Preempting(InProcess):
        def _train(self, job, place, until):
            storage = TrialStore(self.job).get_storage("001")
            if until == 4 and stops:
                until = stops.pop()
                storage.request_stop()
            learn(job, storage.folder, until)

    assert Preempting(make(search={"num_trials": 1})).run().status == "succeeded"
    assert not stops and seen == [("0", 2), ("0", 4), ("0", STEPS)]


def test_restarted_workers_learn_the_current_rung():
    rungs = Mailbox("rungs/")
    rungs.write("until", 8)
    assert ask_for_promotion(rungs, 2) == 8 and rungs.read("reached") is None
    assert ask_for_promotion(rungs, 8) is None and rungs.read("reached") == 8
    rungs.write("until", NOT_PROMOTED)
    assert ask_for_promotion(rungs, 8) == NOT_PROMOTED
