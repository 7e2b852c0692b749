"""A job's row, from its record and Ray's entry."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest

from lmray.errors import ConfigError
from lmray.launcher.listing import find_stored_job, merge_jobs, read_stored_jobs
from lmray.launcher.records import encode_record, get_record_key, mark_lost
from lmray.launcher.state import Exited, GpusCounted, JobRecord, Launched, transition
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
    assert row["state"] == ("lost" if is_explained else "stopped")


def test_a_job_holds_no_gpu_once_its_driver_is_gone():
    running = transition(transition(JobRecord("a", 1.0), Launched(0), 1.0), GpusCounted(4, 3), 1.0)
    failed = SimpleNamespace(value="FAILED", is_terminal=lambda: True)
    info = SimpleNamespace(submission_id="a", status=failed, metadata={}, start_time=1000, end_time=2000)
    rows = merge_jobs([], {}, [running, transition(running, Exited(0, "hung"), 2.0), mark_lost(running)])
    rows += merge_jobs([info], {"a": running}, [])
    assert [(row["gpus"], row["borrowed_gpus"]) for row in rows] == [(4, 3), *[(None, None)] * 3]


def test_jobs_that_carry_a_command_are_not_listed():
    status = SimpleNamespace(value="SUCCEEDED", is_terminal=lambda: True)
    infos = [
        SimpleNamespace(submission_id=kind, status=status, metadata={"lmray.kind": kind}, start_time=1, end_time=2)
        for kind in ("train", "command")
    ]
    blank = {"metadata": None, "start_time": None, "end_time": None}
    infos.append(SimpleNamespace(submission_id="command-0123456789ab", status=status, **blank))
    assert [row["id"] for row in merge_jobs(infos, {}, [])] == ["train"]
    assert len(merge_jobs(infos, {}, [], shows_control_jobs=True)) == 3


class CountingStore:
    """Notes each request, as a bucket would bill it."""

    def __init__(self, records):
        self.records = {get_record_key(record): record for record in records}
        self.listed = []
        self.read = []

    def list(self, prefix):
        self.listed.append(prefix)
        return sorted(self.records)

    def get(self, key):
        self.read.append(key)
        return encode_record(self.records[key])


def test_a_list_and_a_lookup_read_what_they_show():
    """The store answers nothing about runs, however many there are."""
    store = CountingStore(JobRecord(f"job-{n}", n, name=f"name-{n}", state="succeeded") for n in range(10_000))
    records, num_older = read_stored_jobs(store, limit=100)
    assert (len(records), num_older, records[-1].id) == (100, 9_900, "job-9999")
    assert (store.listed, len(store.read)) == (["jobs"], 100)

    store.read.clear()
    assert find_stored_job(store, "job-1").name == "name-1" and len(store.read) == 1
    assert find_stored_job(store, "name-9990").id == "job-9990" and len(store.read) == 201


def test_a_name_means_its_active_job_and_else_its_latest():
    def make(id, created_at, state):
        return JobRecord(id, created_at, time.time(), host="other", name="tuned", state=state)

    ended = [make("a", 1.0, "stopped"), make("c", 3.0, "failed")]
    assert find_stored_job(CountingStore(ended), "tuned").id == "c"
    assert find_stored_job(CountingStore([*ended, make("b", 2.0, "running")]), "tuned").id == "b"
    with pytest.raises(ConfigError, match="2 active jobs"):
        find_stored_job(CountingStore([make("b", 2.0, "running"), make("d", 4.0, "waiting")]), "tuned")
