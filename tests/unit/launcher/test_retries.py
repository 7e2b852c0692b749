"""Which endings of a worker group are followed by a restart, which of them cost a retry, and who keeps the count."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from lmray.launcher.records import decode_record, encode_record
from lmray.launcher.retries import FailureCounts, RestartDecision, decide_restart
from lmray.launcher.state import FailuresCounted, JobRecord, transition
from lmray.launcher.supervisor import Call, supervise
from lmray.launcher.tracker import JobTracker
from lmray.on_ray.jobs import queue
from lmray.on_ray.jobs.requeue import supervise_with_requeues
from lmray.on_ray.programs import pipeline
from lmray.scheduling.queue import ResourceRequest
from tests.unit.launcher.drivers import FakeDriver


@pytest.mark.parametrize(
    ("ending", "notice", "restarts", "cost"),
    [
        ("finished", None, False, 0),
        ("finished", "saving", False, 0),
        ("stopped", None, False, 0),
        ("stopped", "saving", True, 0),
        ("stopped", "expired", True, 0),
        ("out_of_memory", None, True, 0),
        ("workers_failed", None, True, 1),
        ("workers_failed", "saving", True, 1),
        ("workers_failed", "expired", True, 0),
        ("controller_died", None, True, 1),
        ("controller_died", "expired", True, 1),
        ("final_error", None, False, 0),
        ("final_error", "expired", False, 0),
    ],
)
def test_only_failures_cost_a_retry(ending, notice, restarts, cost):
    assert decide_restart(ending, notice, num_failures=1, max_failures=2) == RestartDecision(restarts, 1 + cost)

    without_retries = decide_restart(ending, notice, num_failures=2, max_failures=2)
    assert without_retries == RestartDecision(restarts and not cost, 2 + cost)


def test_a_repeated_or_late_count_changes_nothing():
    record = transition(JobRecord("a", 0.0), FailuresCounted("run", 2), 1.0)
    assert record.failures == {"run": 2}
    for num_failures in (1, 2):
        assert transition(record, FailuresCounted("run", num_failures), 2.0) == record


def test_a_record_of_an_earlier_release_has_no_failures():
    record = JobRecord("a", 0.0, failures={"run": 2})
    assert decode_record(encode_record(record)) == record

    stored = json.loads(encode_record(record))
    del stored["failures"]
    assert decode_record(stored) == JobRecord("a", 0.0)


def test_each_job_of_an_unsupervised_program_counts_from_zero():
    counts = FailureCounts()
    counts.record("run", 2)
    assert (counts.get("run"), counts.get("other"), FailureCounts().get("run")) == (2, 0, 0)


DRIVER = """
import threading
from lmray.launcher.preemption import Notice, find_inbox
from lmray.launcher.retries import FailureCounts
from lmray.launcher.supervised import SupervisedProcess

child = SupervisedProcess.get()
child.saves_on_stop = True
counts = FailureCounts()
counts.record("run", counts.get("run") + 1)
if child.attempt == 0:
    find_inbox().write(Notice("chat", deadline_s=1e18))
    while not child.stop_requested:
        threading.Event().wait(0.01)
"""


@pytest.mark.integration
def test_the_count_survives_a_preemption_and_not_the_job(monkeypatch):
    monkeypatch.setattr(queue, "wait_in_queue", lambda *_, **__: None)
    metadata = ResourceRequest(1, 1, 1, 1, is_preemptible=True).to_metadata()
    for submission_id in ("first", "second"):
        tracker = JobTracker()
        tracker.record = replace(tracker.record, resources=metadata)
        run_drivers = partial(supervise, Call(exec, (DRIVER, {})), tracker)
        supervise_with_requeues(run_drivers, queue.Submission(submission_id, metadata), "job.yaml", (), tracker)
        assert tracker.record.failures == {"run": 2}


def test_the_count_of_a_step_survives_the_preemption_of_its_pipeline(monkeypatch):
    supervised = FakeDriver(monkeypatch)

    def fail_once(name, function, job, *, tracker):
        tracker.apply(FailuresCounted(job.name, tracker.record.failures.get(job.name, 0) + 1))

    monkeypatch.setattr(pipeline, "call_in_named_subprocess", fail_once)
    for _ in range(2):
        pipeline._run_step(SimpleNamespace(name="nightly.train"), run=print, machine=None, report=print)
        supervised.requeue()
    assert supervised.tracker.record.failures == {"nightly.train": 2}
