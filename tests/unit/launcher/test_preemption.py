"""A preemptible job: its field, its record, and its supervisor."""

from __future__ import annotations

from dataclasses import replace
from functools import partial, reduce
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from lmray.api.runner.run import _note_unused_preemptible, _run_step
from lmray.config.annotations import dump_for_run_key
from lmray.errors import ConfigError
from lmray.job import load
from lmray.launcher import supervisor
from lmray.launcher.preemption import Notice, NoticeInbox
from lmray.launcher.records import PREEMPTED_KEY
from lmray.launcher.state import (
    Ended,
    Exited,
    Interrupted,
    JobRecord,
    Launched,
    Preempted,
    Returned,
    SaveCostEstimated,
    StopRequested,
    Waiting,
    explain,
    transition,
)
from lmray.launcher.supervisor import Call, supervise
from lmray.launcher.tracker import JobTracker
from lmray.on_ray.jobs import queue
from lmray.on_ray.jobs.requeue import supervise_with_requeues
from lmray.scheduling.queue import ResourceRequest, parse_request
from lmray.sweep.curve.jobs import make_curve_sweep
from lmray.teams.fine_tuning.record import FineTuningRecord

STOPPED = Returned({"status": "stopped"})
NOTICE = (Launched(0), Preempted("chat"))


def replay(*events, retries=0):
    return reduce(lambda record, event: transition(record, event, 1.0), events, JobRecord("a", 0.0, retries=retries))


@pytest.mark.parametrize("kind", ["train", "evaluate", "generate", "synthesize", "sweep", "pipeline", "federate"])
def test_the_field_reaches_the_queue_and_no_key(kind):
    job = load(f"configs/{kind}/demo.yaml")
    lasting = job.changed({"preemptible": False})
    assert job.request_resources().is_preemptible and not lasting.request_resources().is_preemptible
    assert dump_for_run_key(lasting) == dump_for_run_key(job)


def test_an_endpoint_refuses_the_field():
    with pytest.raises(ConfigError, match="remove `preemptible`"):
        load("configs/serve/demo.yaml", "preemptible=true")


@pytest.mark.parametrize(
    ("kind", "key"),
    [("train", "preemptible"), ("sweep", "job.preemptible"), ("pipeline", "steps.train.job.preemptible")],
)
def test_a_setting_without_effect_is_named_only_on_a_cluster(capfd, monkeypatch, kind, key):
    job = load(f"configs/{kind}/demo.yaml", f"{key}={kind == 'train'}")
    monkeypatch.setattr("lmray.api.runner.run.joins_existing_cluster", lambda: False)
    _note_unused_preemptible(job)
    assert not capfd.readouterr().err

    monkeypatch.setattr("lmray.api.runner.run.joins_existing_cluster", lambda: True)
    _note_unused_preemptible(job)
    assert "preemptible` has no effect" in capfd.readouterr().err
    assert job.request_resources().is_preemptible

    _note_unused_preemptible(load(f"configs/{kind}/demo.yaml"))
    assert not capfd.readouterr().err


DISK = {"name": "deepspeed", "stage": 3, "offload_param": "nvme", "nvme_path": "/disk"}
SITES = [{"name": "north"}, {"name": "south"}]


@pytest.mark.parametrize(
    ("path", "changes", "reason"),
    [
        ("train/demo", {"sharding": DISK}, "NVMe"),
        ("sweep/demo", {"job.sharding": DISK}, "NVMe"),
        ("sweep/demo", {"space.sharding": {"choice": ["ddp", DISK]}}, "NVMe"),
        ("pipeline/demo", {"steps.train.job.sharding": DISK}, "NVMe"),
        ("federate/demo", {"superlink": {"address": "localhost:9092"}, "sites": SITES}, "superlink"),
    ],
)
def test_a_job_that_cannot_give_way_runs_as_not_preemptible(capfd, monkeypatch, path, changes, reason):
    job = load(f"configs/{path}.yaml").changed(changes | {"preemptible": True})
    assert not job.request_resources().is_preemptible

    monkeypatch.setattr("lmray.api.runner.run.joins_existing_cluster", lambda: True)
    _note_unused_preemptible(job)
    assert reason in capfd.readouterr().err


@pytest.mark.parametrize(("sharding", "expected"), [("auto", True), (DISK, False)])
def test_so_does_a_job_of_the_fine_tuning_api(sharding, expected):
    fields = {"request": {"model": "m", "training_file": "file-1"}, "max_adapter_bytes": 1}
    template = {"preemptible": True, "sharding": sharding}
    record = FineTuningRecord(id=FineTuningRecord.make_id(), team="default", template=template, **fields)
    assert record.to_submission("/store", "chat").request.is_preemptible == expected


def test_a_learning_curve_takes_over_the_jobs_terms_in_the_queue():
    request = make_curve_sweep(load("configs/train/demo.yaml", "preemptible=true", "priority=2")).request_resources()
    assert (request.is_preemptible, request.priority) == (True, 2)


def test_a_preempted_job_says_who_displaced_it():
    assert explain(replay(*NOTICE)) == "is saving, to give way to endpoint `chat`"
    waiting = replay(*NOTICE, STOPPED, Exited(0), Waiting("waits for 1 GPU"))
    assert waiting.may_launch and explain(waiting) == "waits for 1 GPU; it was preempted by endpoint `chat`"
    resumed = transition(waiting, Launched(1), 2.0)
    assert (resumed.state, resumed.preempted_by) == ("running", "") and "preempted by endpoint `chat`" in explain(
        resumed
    )


def test_a_job_that_gives_way_to_a_job_names_that_job():
    saving = replay(Launched(0), Preempted("job:big-1"))
    assert explain(saving) == "is saving, to give way to job big-1"
    waiting = transition(saving, Exited(0), 2.0)
    assert explain(waiting).endswith("was preempted by job big-1")
    assert waiting.attempts[0].cause == "was preempted by job big-1"


def test_a_preemption_uses_no_retry_and_adds_none():
    events = (*NOTICE, Exited(0, "ended by SIGKILL"), Launched(1), Exited(1, "hung"))
    assert replay(*events, retries=1).may_launch
    assert not replay(*events, Launched(2), Exited(2, "hung"), retries=1).may_launch


@pytest.mark.parametrize(
    ("events", "state"),
    [
        ((Returned({"status": "succeeded"}), Exited(0)), "succeeded"),
        ((StopRequested(), STOPPED, Exited(0)), "stopped"),
        ((STOPPED, Exited(0), StopRequested()), "stopped"),
        ((STOPPED, Exited(0), Returned({"status": "failed"})), "failed"),
        ((Interrupted(), STOPPED, Exited(0)), "lost"),
    ],
)
def test_a_job_can_end_during_a_preemption(events, state):
    assert not replay(*NOTICE, *events).may_launch
    assert replay(*NOTICE, *events, Ended()).state == state


@pytest.mark.parametrize("num_events", range(3))
def test_a_job_whose_head_dies_during_a_preemption_is_lost_and_not_stopped(num_events):
    record = replay(*NOTICE, *(STOPPED, Exited(0))[:num_events], Ended(is_lost=True))
    assert (record.state, record.preempted_by) == ("lost", "chat")


@pytest.mark.parametrize(("save_cost_s", "second_deadline_s", "killed_s"), [(0, 0, 120), (100, 0, 250), (0, 300, 300)])
def test_a_driver_is_killed_only_after_all_its_workers_could_save(
    tmp_path, monkeypatch, save_cost_s, second_deadline_s, killed_s
):
    clock = SimpleNamespace(now_s=0)
    monkeypatch.setattr(supervisor, "time", SimpleNamespace(time=lambda: clock.now_s))
    tracker = JobTracker()
    tracker.record = replay(Launched(0), SaveCostEstimated(save_cost_s))
    inbox = NoticeInbox(tmp_path / "notice", 0)
    monitor = supervisor._Monitor(Mock(poll=lambda wait_s: False), tracker, lambda line: None, inbox)
    signaled_s = []
    child = Mock(send_signal=lambda number: signaled_s.append(clock.now_s))

    inbox.write(Notice("chat", 120))
    monitor._follow_notice(child)
    inbox.write(Notice("chat", second_deadline_s))
    for clock.now_s in range(0, 400, 10):
        monitor._follow_notice(child)
    assert signaled_s == [0, killed_s]


DRIVER = """
import threading
from lmray.launcher.preemption import Notice, find_inbox
from lmray.launcher.state import Returned
from lmray.launcher.supervised import SupervisedProcess

child = SupervisedProcess.get()
child.saves_on_stop = True
assert find_inbox() is None or find_inbox().was_preempted == (child.attempt > 0)
if find_inbox() is None or child.attempt == 2:
    child.send(Returned({"status": "succeeded"}))
else:
    hangs = child.attempt == 1
    find_inbox().write(Notice("chat", deadline_s=0 if hangs else 1e18))
    while hangs or not child.stop_requested:
        threading.Event().wait(0.01)
    child.send(Returned({"status": "stopped"}))
"""


@pytest.mark.integration
@pytest.mark.parametrize("is_preemptible", [True, False])
def test_the_supervisor_requeues_a_driver_that_saves_and_one_that_misses_its_deadline(monkeypatch, is_preemptible):
    waits = []
    monkeypatch.setattr(queue, "wait_in_queue", lambda current, *_, **__: waits.append(current.metadata))
    request = ResourceRequest(1, 1, 1, 1, is_preemptible=is_preemptible)
    current = queue.Submission("a", replace(request, is_gpu_optional=True).to_metadata())
    tracker = JobTracker()
    tracker.record = replace(tracker.record, resources=request.to_metadata())

    supervise_with_requeues(partial(supervise, Call(exec, (DRIVER, {})), tracker), current, "job.yaml", (), tracker)

    cause = "was preempted by endpoint `chat`"
    causes = [cause, f"{cause} and ended by SIGKILL"] if is_preemptible else []
    assert [attempt.cause for attempt in tracker.record.attempts] == [*causes, ""]
    assert [(wait[PREEMPTED_KEY], parse_request(wait)) for wait in waits] == [("chat", request)] * len(causes)
    assert tracker.record.outcome == {"status": "succeeded"}


def test_a_step_leaves_the_note_about_its_setting_to_its_pipeline(capfd, monkeypatch):
    monkeypatch.setattr("lmray.api.runner.run.joins_existing_cluster", lambda: True)
    monkeypatch.setattr("lmray.api.runner.run.run", lambda job, **_: _note_unused_preemptible(job))
    job = load("configs/train/demo.yaml", "preemptible=true")
    _run_step(job)
    assert not capfd.readouterr().err
    _note_unused_preemptible(job)
    assert "no effect" in capfd.readouterr().err
