"""What a job tells the queue by its markers reaches the other jobs."""

from __future__ import annotations

import json
from urllib.parse import parse_qs, urlsplit

import pytest

from lmray.launcher.records import PREEMPTED_KEY
from lmray.on_ray.dashboard.markers import PREEMPTED_FILE, STARTED_FILE, JobMarkers
from lmray.on_ray.dashboard.queue_state import QueueReader
from lmray.on_ray.jobs import queue
from lmray.scheduling.admission import QueuedJob
from lmray.scheduling.queue import Cluster, ResourceRequest
from tests.on_ray.jobs.test_queue_state import Dashboard


def make_reader(folder, dashboard):
    def fetch(path):
        if path.startswith("/api/v0/logs/file"):
            (name,) = parse_qs(urlsplit(path).query)["filename"]
            return json.loads((folder / name).read_text())
        if path.startswith("/api/v0/logs?"):
            return {"data": {"result": {"internal": [file.name for file in folder.iterdir()]}}}
        return dashboard.fetch(path)

    return QueueReader(fetch, Cluster(())).read


def test_a_job_that_backfills_is_seen_with_the_jobs_that_it_passed(tmp_path):
    dashboard = Dashboard()
    small = ResourceRequest(1, 1, 1, is_preemptible=True)
    for id, request in {"running": ResourceRequest(2, 2, 1), "large": ResourceRequest(4, 4, 1), "small": small}.items():
        dashboard.submit(id, request.to_metadata())
    JobMarkers("running", tmp_path).set(STARTED_FILE, True)
    read = make_reader(tmp_path, dashboard)
    markers = JobMarkers("small", tmp_path)
    position = queue.QueuePosition(
        QueuedJob("small", small), read, lambda is_set: markers.set(STARTED_FILE, is_set), markers=markers
    )
    JobMarkers("running", tmp_path).set_workers(1)
    assert position.check() is None
    assert [(job.request.workers, job.passed) for job in read().jobs] == [(1, set()), (4, set()), (1, {"large"})]


@pytest.mark.parametrize("passed", [(), ("large",)])
def test_a_preempted_job_goes_to_the_front_unless_it_had_backfilled(tmp_path, monkeypatch, passed):
    markers = JobMarkers("x", tmp_path)
    markers.set_passed(passed)
    monkeypatch.setattr(queue, "find_log_folder", lambda current: tmp_path)
    monkeypatch.setattr(queue, "call_in_subprocess", lambda *given: 1 / 0)
    monkeypatch.setattr(queue, "enable_stop_signals", lambda: None)
    monkeypatch.setattr(queue.signal, "signal", lambda *given: queue.signal.SIG_DFL)
    queue.wait_in_queue(queue.Submission("x", {PREEMPTED_KEY: "chat"}), "job.yaml", (), print, is_requeued=True)
    assert markers.has(PREEMPTED_FILE) == (not passed) and not markers.has_passed()
