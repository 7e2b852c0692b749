"""A job's row, from its record and Ray's entry."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from lmray.launcher.listing import merge_jobs
from lmray.launcher.state import JobRecord
from lmray.scheduling.queue import ResourceRequest


@pytest.mark.parametrize(("cpus", "words"), [(2, "2 CPUs"), (None, "an even share of the CPUs")])
def test_a_share_of_cores_is_not_shown_as_one_core(cpus, words):
    record = JobRecord("a", 1.0, resources=ResourceRequest(1, 1, cpus).to_metadata())
    (row,) = merge_jobs([], {}, [record])
    assert row["needs"] == f"1 worker with {words} each"


@pytest.mark.parametrize(("status", "is_explained"), [("STOPPED", False), ("FAILED", True)])
def test_a_job_that_ray_stopped_has_not_lost_its_process(status, is_explained):
    ended = SimpleNamespace(value=status, is_terminal=lambda: True)
    info = SimpleNamespace(submission_id="a", status=ended, metadata={}, start_time=1000, end_time=2000)
    (row,) = merge_jobs([info], {}, [JobRecord("a", 1.0, pid=7, state="lost")])
    assert ("lost its process" in (row["why"] or "")) == is_explained
