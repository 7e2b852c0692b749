"""Which job has taken over the work of a lost job."""

from __future__ import annotations

from dataclasses import replace

from lmray.launcher.records import get_record_name
from lmray.launcher.resumption import find_successor
from lmray.launcher.state import JobRecord

LOST = JobRecord("faq", 10.0, updated_at=20.0, kind="train", name="faq", state="lost", has_job_file=True)


def test_a_failed_successor_is_skipped_and_the_job_that_resumed_it_counts():
    failed = replace(LOST, id="faq-2", created_at=30.0, state="failed", resumes=get_record_name(LOST))
    running = replace(LOST, id="faq-3", created_at=40.0, state="running", resumes=get_record_name(failed))

    assert find_successor(LOST, [failed, running]) is failed
    assert find_successor(LOST, [failed], skip_failed=True) is None
    assert find_successor(LOST, [failed, running], skip_failed=True) is running


def test_an_endpoint_does_not_take_over_a_run_of_its_name():
    later = replace(LOST, id="later", created_at=30.0, state="running")

    assert find_successor(LOST, [later]) is later
    assert find_successor(LOST, [replace(later, kind="serve")]) is None
