"""A new job is refused while its cluster runs another release, whichever way it comes in."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

import lmray
from lmray.errors import RemoteError
from lmray.launcher.records import encode_record
from lmray.launcher.state import JobRecord
from lmray.on_ray import cluster, private
from lmray.on_ray.dashboard import queue_state
from lmray.on_ray.dashboard.cluster_state import UNFINISHED_JOBS_PATH
from lmray.on_ray.dashboard.queue_state import MODELS_KEY, SERVE_PATH
from lmray.on_ray.jobs import queue, ray_queue, submission
from lmray.on_ray.jobs.enqueue import QueueEntry
from lmray.on_ray.jobs.releases import check_release
from lmray.scheduling.queue import ResourceRequest
from lmray.scheduling.releases import MAX_NAMED, VERSION_KEY, Workload, explain_other_releases
from lmray.testing.jobs import tiny_job

OTHER = "0.5.0"
URL = "http://there:8265"
IMAGE = {"image_uri": "own-image"}


class Dashboard:
    def __init__(self):
        self.jobs = []
        self.records = {}
        self.applications = {}

    def submit(self, id, version=None, *, kind="train", name="router", running=None, **facts):
        """`version` is in the metadata, which a plain submission lacks. `running` is in the job's record."""
        metadata = version and {"lmray.kind": kind, "lmray.name": name, VERSION_KEY: version}
        job = {"submission_id": id, "metadata": metadata, "entrypoint": "lmray run a.yaml"}
        self.jobs.append(job | {"driver_node_id": "n", "runtime_env": None} | facts)
        if running is not None:
            self.records[id] = JobRecord(id, 0.0, kind=kind, name=name, lmray_version=running)

    def deploy(self, name, user_config, status="RUNNING"):
        deployments = {"gateway": {"deployment_config": {"user_config": user_config}}}
        self.applications[name] = {"status": status, "route_prefix": "/", "deployments": deployments}

    def fetch(self, path):
        if path == UNFINISHED_JOBS_PATH:
            return {"data": {"result": {"result": self.jobs}}}
        if path == SERVE_PATH:
            return {"applications": self.applications}
        return next((encode_record(one) for id, one in self.records.items() if f"-{id}.json" in path), None)

    def read_refusal(self):
        with pytest.raises(RemoteError) as caught:
            check_release(self.fetch)
        return str(caught.value)


@pytest.fixture
def dashboard():
    return Dashboard()


@pytest.fixture
def busy(dashboard):
    dashboard.submit("router-1", OTHER)
    return dashboard


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return tiny_job(tiny_model, tiny_data, tmp_path / "store")


@pytest.mark.parametrize("version", ["0.6.0", "0.6.0.dev0", "0.6.12"])
def test_the_versions_of_one_release_share_a_cluster(version):
    assert explain_other_releases("0.6.1", [Workload("job `a`", version)]) is None


@pytest.mark.parametrize("version", ["0.5.1", "0.7.0.dev0", "0.60.0", "1.6.1", ""])
def test_the_refusal_names_only_the_other_release(version):
    workloads = [Workload("job `own`", "0.6.1"), Workload("job `other`", version)]
    refusal = explain_other_releases("0.6.1", workloads)
    assert f"job `other` ({version}" in refusal and "`own`" not in refusal


def test_a_long_queue_is_cut_short():
    assert "and 3 more" in explain_other_releases("0.6.1", [Workload("job `a`", OTHER)] * (MAX_NAMED + 3))


def test_every_job_and_endpoint_of_another_release_is_named_once(dashboard):
    dashboard.submit("submitted", OTHER)
    dashboard.submit("plain", running=OTHER)
    dashboard.submit("unrecorded", running="")
    dashboard.submit("boxed", lmray.__version__, running=OTHER, runtime_env=IMAGE)
    dashboard.submit(None, OTHER, name="unsubmitted")
    dashboard.submit(None, metadata={"lmray.kind": "serve", "lmray.name": "attached"})
    dashboard.submit("support-1", OTHER, kind="serve", name="support")
    dashboard.deploy("support", {MODELS_KEY: {}})
    dashboard.deploy("driverless", {MODELS_KEY: {}})

    refusal = dashboard.read_refusal()
    assert "docs/upgrading.md" in refusal
    for name in ("submitted", "plain", "unrecorded", "boxed", "unsubmitted", "attached", "support", "driverless"):
        assert refusal.count(f"`{name}`") == 1, name


def test_commands_other_programs_and_this_release_refuse_nothing(dashboard):
    dashboard.submit("own", lmray.__version__)
    dashboard.submit("command", OTHER, kind="command")
    dashboard.submit("foreign", entrypoint="python train.py")
    dashboard.submit(None)
    dashboard.submit("boxed", OTHER, running=lmray.__version__, runtime_env=IMAGE)
    dashboard.submit("pulling", OTHER, runtime_env=IMAGE)
    dashboard.deploy("own", {MODELS_KEY: {}, VERSION_KEY: lmray.__version__})
    dashboard.deploy("foreign", None)
    dashboard.deploy("stopped", {MODELS_KEY: {}}, status="DELETING")
    check_release(dashboard.fetch)


def test_jobs_are_checked_while_ray_serve_does_not_answer(busy):
    def fetch(path):
        if path == SERVE_PATH:
            raise TimeoutError
        return busy.fetch(path)

    with pytest.raises(RemoteError, match="router-1"):
        check_release(fetch)


def test_a_client_is_refused_before_it_uploads_unless_the_job_has_an_image(busy, job, monkeypatch):
    started = []
    client = SimpleNamespace(get_address=lambda: URL, list_jobs=list)
    monkeypatch.setattr(submission, "connect", lambda address: client)
    monkeypatch.setattr(submission, "query_dashboard", lambda client, path: busy.fetch(path))
    monkeypatch.setattr(submission, "start_job", lambda client, **options: started.append(options))

    with pytest.raises(RemoteError, match=f"{URL}.*router-1"):
        lmray.submit(job, address=URL)
    assert not started

    submission.submit(job, address=URL, runtime_env=IMAGE)
    assert len(started) == 1


def test_a_submission_is_refused_on_the_cluster_but_not_after_a_preemption(busy, monkeypatch):
    entry = QueueEntry(ResourceRequest(), URL, holds_resources=True)
    monkeypatch.setattr(queue, "call_in_subprocess", lambda *given: entry)
    monkeypatch.setattr(queue, "make_fetch", lambda url, headers: busy.fetch)
    monkeypatch.setattr(queue, "enable_stop_signals", lambda: None)
    monkeypatch.setattr(queue.signal, "signal", lambda *given: queue.signal.SIG_DFL)

    with pytest.raises(RemoteError, match="router-1"):
        queue.wait_in_queue(queue.Submission("own", {}), "job.yaml", (), print)
    queue.wait_in_queue(queue.Submission("own", {}), "job.yaml", (), print, is_requeued=True)


def test_a_teams_job_is_not_submitted(busy, monkeypatch):
    monkeypatch.setattr(ray_queue, "query_dashboard", lambda client, path: busy.fetch(path))
    monkeypatch.setattr(ray_queue.RayQueue, "_client", None)
    with pytest.raises(RemoteError, match="router-1"):
        ray_queue.RayQueue().submit(None)


def test_a_run_that_joins_the_cluster_is_refused_before_it_writes(busy, job, tmp_path, monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", "there:6379")
    monkeypatch.setattr(cluster, "is_local_ray", lambda: False)
    monkeypatch.setattr(cluster, "connect_ray", lambda **options: nullcontext())
    monkeypatch.setattr(cluster, "get_job_api", lambda: cluster.JobApi(URL, None))
    monkeypatch.setattr(private, "get_auth_headers", dict)
    monkeypatch.setattr(queue_state, "make_fetch", lambda url, headers: busy.fetch)

    with pytest.raises(RemoteError, match="router-1"):
        lmray.run(job)
    assert not (tmp_path / "store").exists()
