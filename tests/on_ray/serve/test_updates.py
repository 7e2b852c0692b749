"""An endpoint's life on a fake cluster: updates, timeouts, neighbors, and adoption by another driver."""

from __future__ import annotations

import json
import threading
from concurrent.futures import Future
from typing import Any
from unittest.mock import Mock

import pytest
from ray.serve.exceptions import RayServeException
from ray.serve.schema import ApplicationStatus

import lmray
from lmray.errors import ArtifactError, CapacityError, ConfigError, RemoteError
from lmray.job import ServeJob
from lmray.launcher.records import RESUMES_KEY
from lmray.launcher.supervised import SupervisedProcess
from lmray.launcher.tracker import reporting_to
from lmray.on_ray.dashboard import serve_logs, serve_state
from lmray.on_ray.private import JOB_CONFIG_VARIABLE
from lmray.on_ray.serve import applications, endpoint, phases, preflight
from lmray.on_ray.serve.endpoint import Service
from lmray.serve.fleet import stages
from lmray.store.artifacts.leases import list_served_versions
from lmray.store.audit.log import AuditLog
from lmray.store.storage.store import open_store
from lmray.testing.waiting import wait_until
from tests.on_ray.serve.fake_cluster import FakeApplication, FakeCluster
from tests.unit.serve.deployments import merging_job, serving_of, with_models

FAILS, PENDING = ApplicationStatus.DEPLOY_FAILED, ApplicationStatus.DEPLOYING
OTHER_GATEWAY = {"http.limits.max_messages": 32}
NEIGHBOR = {"name": "second", "http.route_prefix": "/second", "adapters": [], "model.source": "small"}


@pytest.fixture
def job(tmp_path) -> ServeJob:
    return merging_job(str(tmp_path))


@pytest.fixture
def start(cluster) -> Any:
    """Starts a service on the fake."""

    def start(job: ServeJob, *, clears: bool = True, **options: Any) -> Service:
        service = endpoint.serve(job, **options)
        cluster.done[:] = [] if clears else cluster.done
        return service

    return start


def test_failed_update_reports_its_cause_and_rolls_back(cluster, start, job):
    service = start(job)
    cluster.fates["gateway@32"] = FAILS
    with pytest.raises(RemoteError, match=r"endpoint `endpoint`: did not start: gateway@32 is broken"):
        service.update(job.changed(OTHER_GATEWAY))
    assert cluster.done == ["gateway@32", "gateway@64"]
    cluster.fates["gateway@64"] = RayServeException("the controller is gone")
    with pytest.raises(RemoteError, match="rollback failed too: did not start: the controller is gone"):
        service.update(job.changed(OTHER_GATEWAY))


def test_driver_that_disconnects_and_leaves_its_endpoint_running_asks_ray_nothing(cluster, start, job, monkeypatch):
    restarter = start(job)._restarter
    monkeypatch.setattr(cluster, "status", status := Mock(wraps=cluster.status))
    restarter.poll()
    assert status.called

    status.reset_mock()
    cluster.is_connected = False
    restarter.poll()
    assert not status.called, "Ray Serve would start another Ray to answer"


def test_models_are_added_replaced_and_removed_without_touching_the_others(cluster, start, job):
    job = job.changed({"resources.cpus_per_worker": 1})
    service = start(with_models(job, a="a1", b="b1"))
    for sources, expected in (
        ({"a": "a1", "b": "b1", "c": "c1"}, ["c1:1", "gateway@64"]),
        ({"a": "a1", "b": "b2", "c": "c1"}, ["b2:1", "gateway@64", "delete b1:1"]),
        ({"c": "c1", "a": "a1"}, ["gateway@64", "delete b2:1"]),
    ):
        cluster.done.clear()
        service.update(with_models(job, **sources))
        assert cluster.done == expected


@pytest.mark.parametrize("change", [{"http.route_prefix": "/a"}, {"http.port": 1}, {"name": "other"}])
def test_update_of_the_address_is_rejected_before_any_change(cluster, start, job, change):
    service = start(job)
    with pytest.raises(ConfigError, match=f"{next(iter(change))}: cannot change"):
        service.update(job.changed(change))
    assert cluster.done == []


def test_fine_tuning_is_not_switched_on_without_a_jobs_api(cluster, start, job, monkeypatch):
    monkeypatch.setattr(endpoint, "get_job_api", lambda: None)
    with pytest.raises(ConfigError, match="fine_tuning: needs a Jobs API"):
        start(job).update(job.changed({"fine_tuning": {}}))


def test_replicas_keep_their_cpus_when_a_merged_model_is_removed(cluster, start, job):
    service = start(job)
    service.update(job.changed({"adapters": []}))
    assert cluster.done == ["gateway@64", "delete fn@1:4"], "all eight would not fit beside the old ones"
    service.update(job.changed({"adapters": [], "resources.cpus_per_worker": 8}))
    assert cluster.done[-2:] == ["tiny:8", "gateway@64"]


def test_update_without_capacity_times_out(monkeypatch, cluster, start, job):
    monkeypatch.setattr(applications, "START_TIMEOUT_S", 0.01)
    monkeypatch.setattr(applications, "compute_shutdown_timeout_s", lambda answer_timeout_s: 0.0)
    service = start(job)
    cluster.fates["gateway@32"] = PENDING
    with pytest.raises(RemoteError, match=r"did not start within 0 s: no capacity for gateway@32\n  hint: .*lower"):
        service.update(job.changed(OTHER_GATEWAY))
    assert cluster.done[-1] == "gateway@64"


def test_update_without_capacity_ends_when_the_endpoint_stops(cluster, start, job):
    service = start(job, ended=lambda: "gateway@32" in cluster.done)
    cluster.fates["gateway@32"] = PENDING
    with pytest.raises(RemoteError, match="endpoint `endpoint`: was stopped"):
        service.update(job.changed(OTHER_GATEWAY))
    assert cluster.done[-1] == "gateway@32", "nothing is started that is to end"


def test_stop_does_not_wait_for_a_promotion_without_capacity(monkeypatch, cluster, start, job):
    service = start(job)
    cluster.fates["fn@2:4"] = PENDING
    cluster.deploying.clear()
    monkeypatch.setattr(stages, "read_source", lambda followed, location: "fn@2")
    assert cluster.deploying.wait(60)
    stopping = threading.Thread(target=service.stop, daemon=True)
    stopping.start()
    stopping.join(timeout=60)
    assert not stopping.is_alive() and not cluster.applications


def test_versions_are_held_from_before_they_start_until_they_are_gone(cluster, start, job, monkeypatch):
    def serving(version: int) -> ServeJob:
        return with_models(job, m=f"artifact:m@{version}")

    def run_many(targets, **options):
        held.append(sorted(list_served_versions(store)))
        FakeCluster.run_many(cluster, targets, **options)

    store, held = open_store(job.storage), []
    monkeypatch.setattr(cluster, "run_many", run_many)
    service = start(serving(1))
    cluster.fates["artifact:m@2:8"] = FAILS
    with pytest.raises(RemoteError):
        service.update(serving(2))
    assert held == [["m@1"], ["m@1"], ["m@1", "m@2"]] and list_served_versions(store) == {"m@1": ["endpoint"]}
    service.update(serving(3))
    assert list(list_served_versions(store)) == ["m@3"]
    cluster.switch_driver(kills=True)
    start(serving(3)).stop()
    assert list_served_versions(store) == {}, "also the lease of the driver that was killed"


def test_restarted_driver_applies_the_promotion_that_it_missed(cluster, start, job, monkeypatch):
    first = start(job)
    first._stopping.set()
    first._stages._thread.join(60)
    cluster.switch_driver(kills=True)
    monkeypatch.setattr(stages, "read_source", lambda followed, location: "fn@2")
    start(job, clears=False)
    wait_until(lambda: len(cluster.done) == 3, "the promotion")
    assert cluster.done == ["fn@2:4", "gateway@64", "delete fn@1:4"]


def test_each_phase_is_reported_once_to_the_log_and_the_record(cluster, start, job, monkeypatch, caplog):
    placed = {"state": "STARTING", "node_id": "n", "actor_id": "a"}
    steps = iter([({"state": "STARTING"}, None), (placed, None), *[(placed, "downloading")] * 2, (placed, "loading")])

    def read_details() -> Any:
        for application in cluster.applications.values():
            if application.status == PENDING:
                replica, phase = next(steps, (None, None))
                application.replicas = [replica] if replica else []
                application.status = PENDING if replica else ApplicationStatus.RUNNING
                phases.write_replica_phase("endpoint", "a", phase)
        return cluster.read_serve_details()

    monkeypatch.setattr(applications, "PHASE_INTERVAL_S", 0.0)
    monkeypatch.setattr(applications.private, "read_serve_details", read_details)
    cluster.fates["tiny:8"] = PENDING
    events: list[Any] = []
    with reporting_to(events.append):
        start(job.changed({"adapters": []}))
    expected = ["preparing", *(f"base: {one}" for one in ("waiting for a node", "starting", "downloading", "loading"))]
    assert [event.what for event in events] == [*expected, "serving"]
    assert caplog.messages == [f"endpoint: {phase}" for phase in expected]


def test_start_update_rollback_and_stop_are_audited(cluster, start, job):
    service = start(job)
    service.update(job, actor="user:ann")
    cluster.fates["gateway@32"] = FAILS
    with pytest.raises(RemoteError):
        service.update(job.changed(OTHER_GATEWAY))
    service.stop(actor="user:bob")
    entries = [
        (entry.action.removeprefix("endpoint."), entry.actor) for entry in AuditLog(open_store(job.storage)).read()
    ]
    assert entries[1:] == [("update", "user:ann"), ("rollback", "endpoint:endpoint"), ("stop", "user:bob")]
    assert entries[0][0] == "start"


def test_the_last_endpoint_stops_ray_serve(cluster, start, job, caplog):
    first = start(job)
    cluster.switch_driver(kills=False)
    second = start(job.changed(NEIGHBOR | {"http.limits.send_timeout_s": 5}))
    assert second.url == "http://127.0.0.1:8000/second" and "`http.limits.send_timeout_s` stays 60" in caplog.text
    first.stop()
    assert sorted(one.what for one in cluster.applications.values()) == ["gateway@64", "small:8"] and cluster.http
    second.stop()
    assert cluster.done[-1] == "shutdown" and set(cluster.values) == {"serve-instance"}


@pytest.mark.parametrize("started_by", ["lmray", "others"])
def test_what_others_run_in_ray_serve_is_left_alone(cluster, start, job, caplog, started_by):
    if started_by == "others":
        cluster.start(http_options={"host": "127.0.0.1", "port": 8000})
    service = start(job)
    if started_by == "lmray":
        cluster.applications["endpoint.theirs"] = FakeApplication("theirs", route_prefix="/theirs")
    service.stop()
    assert cluster.http and list(cluster.applications) == ["endpoint.theirs"] * (started_by == "lmray")
    assert ("Ray Serve was started by others" in caplog.text) == (started_by == "others")


@pytest.mark.parametrize(
    ("change", "found"),
    [({}, "is already running"), ({"name": "second"}, "`/` is taken"), (NEIGHBOR | {"http.port": 1}, "listens at")],
)
def test_refused_endpoint_changes_nothing(cluster, start, job, change, found):
    start(job)
    cluster.switch_driver(kills=False)
    before = dict(cluster.values)
    with pytest.raises(CapacityError, match=found):
        start(job.changed(change))
    assert cluster.done == [] and cluster.values == before


def test_neighbor_that_does_not_start_removes_only_its_own(cluster, start, job):
    start(job)
    before, cluster.fates["small:8"] = dict(cluster.applications), FAILS
    with pytest.raises(RemoteError, match="endpoint `second`: model `base`: did not start: small:8 is broken"):
        start(job.changed(NEIGHBOR))
    assert cluster.applications == before and cluster.http


@pytest.mark.parametrize("cause", ["preflight", "stop", "proxy", "interrupt"])
def test_failed_start_leaves_nothing_running(cluster, start, job, cause):
    plan, error = Future(), ArtifactError("model", "is gone")
    plan.set_exception(error)
    cluster.fates["start"] = {"proxy": RuntimeError("no proxy"), "interrupt": KeyboardInterrupt()}.get(cause)
    raised, found = {
        "preflight": (ArtifactError, "is gone"),
        "stop": (RemoteError, "was stopped"),
        "proxy": (RemoteError, "endpoint `endpoint`: Ray Serve did not start: no proxy"),
        "interrupt": (KeyboardInterrupt, None),
    }[cause]
    with pytest.raises(raised, match=found):
        start(job, ended=lambda: cause == "stop", plan=plan if cause in ("preflight", "stop") else None)
    assert (cluster.done[0], cluster.done[-1]) == ("start", "shutdown") and set(cluster.values) == {"serve-instance"}


def test_failed_start_of_the_proxy_keeps_its_cause_and_its_hint(cluster, start, job):
    cause = ArtifactError("the proxy's template", "is unknown", hint="turn it off")
    cluster.fates["start"] = RuntimeError(f"Traceback (most recent call last):\n{cause}")
    with pytest.raises(RemoteError, match=r"did not start: the proxy's template: is unknown\n  hint: turn it off$"):
        start(job)


def test_invalid_job_starts_nothing_on_an_existing_cluster(cluster, start, job, monkeypatch):
    def refuse(job, **options):
        raise ArtifactError("model", "is gone")

    monkeypatch.setattr("lmray.on_ray.serve.preflight.prepare_models", refuse)
    with pytest.raises(ArtifactError, match="is gone"):
        start(job)
    assert cluster.done == [] and cluster.values == {}


@pytest.mark.parametrize(("is_restarted", "expected"), [(True, []), (False, ["gateway@64"])])
def test_restarted_driver_keeps_updates_and_a_new_one_applies_its_job(
    cluster, start, job, monkeypatch, is_restarted, expected
):
    start(job).update(job.changed(OTHER_GATEWAY))
    cluster.switch_driver(kills=True)
    monkeypatch.setattr(SupervisedProcess, "is_restarted", lambda: is_restarted)
    service = start(job, clears=False)
    assert cluster.done == expected
    service.stop()
    assert not cluster.applications and cluster.done[-1] == "shutdown"


def test_adoption_replaces_replicas_only_for_other_code(cluster, start, job, tmp_path, monkeypatch):
    def submit(number: int, code: str) -> list[str]:
        cluster.switch_driver(kills=True)
        cluster.runtime_env = {
            "working_dir": f"{number}",
            "py_modules": [code],
            "env_vars": {"LMRAY_ACTOR": f"{number}"},
        }
        start(job, clears=False)
        return cluster.done

    (tmp_path / "submitted").mkdir()
    (tmp_path / "submitted" / "job.yaml").touch()
    monkeypatch.chdir(tmp_path / "submitted")
    submit(1, "old")
    assert submit(2, "old") == []
    assert submit(3, "new") == ["fn@1:4", "tiny:4", "gateway@64"]


@pytest.mark.parametrize("version", [lmray.__version__, "99"])
def test_new_driver_whose_job_does_not_start_leaves_the_endpoint_to_the_next(cluster, start, job, monkeypatch, version):
    start(job)
    cluster.switch_driver(kills=True)
    monkeypatch.setattr(lmray, "__version__", version)
    cluster.fates["gateway@32"] = FAILS
    with pytest.raises(RemoteError, match="gateway@32 is broken"):
        start(job.changed(OTHER_GATEWAY))
    assert len(cluster.applications) == 3
    start(job)
    assert cluster.applications["endpoint"] == FakeApplication("gateway@64", route_prefix="/")


def test_endpoint_whose_applications_are_gone_is_started_again(cluster, start, job):
    start(job)
    cluster.switch_driver(kills=True)
    cluster.applications.clear()
    cluster.shutdown()
    start(job, clears=False)
    assert cluster.done == ["shutdown", "start", "fn@1:4", "tiny:4", "gateway@64"]


DRIVER_JOB = {"submission_id": "endpoint-1", "driver_node_id": "head", "start_time": 0}


@pytest.fixture
def reports(monkeypatch) -> list[str]:
    """What the driver has published."""
    published: list[str] = []
    monkeypatch.setattr(phases, "publish_file", lambda name, value: published.append(json.dumps(value)))
    return published


def test_status_warns_while_the_only_replica_is_replaced(cluster, start, job, reports, monkeypatch):
    def read_message(report: str) -> str:
        models = {"a": serve_state.DeploymentStatus("healthy")}
        status = serve_state.EndpointStatus("endpoint", "running", None, "endpoint-1", models["a"], models)
        return serve_state._add_driver_report(status, DRIVER_JOB, lambda path: report, {}).models["a"].message

    service = start(with_models(job, a="a1"))
    service.update(with_models(job, a="a2"))
    assert not any(map(read_message, reports))

    monkeypatch.setattr(applications, "has_spare_capacity", lambda request: False)
    service.update(with_models(job, a="a3"))
    assert "no second replica fits" in read_message(reports[-2])
    assert read_message(reports[-1]) == ""


def test_log_of_a_version_that_did_not_start_outlives_the_rollback(cluster, start, job, reports, monkeypatch):
    job = job.changed({"resources.cpus_per_worker": 1})
    service = start(with_models(job, a="a1"))
    deploy = cluster.run_many

    def deploy_with_replica(targets: Any, **options: Any) -> None:
        deploy(targets, **options)
        replica = {"state": "STARTING", "node_id": "n", "replica_id": "r", "actor_id": "broken"}
        cluster.applications[targets[0].name].replicas = [replica]

    def fetch(path: str) -> str | None:
        if serve_state.get_driver_file("endpoint") in path:
            return reports[-1]
        return "out of memory" if "lmray-engine-broken.log" in path else None

    monkeypatch.setattr(cluster, "run_many", deploy_with_replica)
    cluster.fates["a2:1"] = FAILS
    with pytest.raises(RemoteError):
        service.update(with_models(job, a="a2"))
    assert cluster.done == ["a2:1", "delete a2:1"]

    details = cluster.read_serve_details()
    del details["applications"]["endpoint"]  # the fake's gateways have no replicas
    _, log = serve_logs.read_logs("endpoint", details, DRIVER_JOB, fetch, num_lines=5)
    assert (log.role, log.state, log.text) == ("engine", "stopped", "out of memory")


def test_only_versions_that_started_are_recorded_and_only_a_resume_asks_for_them(cluster, start, job, monkeypatch):
    asked = []

    def prepare(job: ServeJob, *, is_running: bool, is_resumed: bool, nodes: Any, installed: Any) -> Any:
        asked.append(is_resumed)
        return serving_of(job).plans

    monkeypatch.setattr(preflight, "prepare_models", prepare)
    service = start(job)
    cluster.fates["fn@2:4"] = FAILS
    monkeypatch.setattr(stages, "read_source", lambda followed, location: "fn@2")
    wait_until(lambda: service._stages.errors, "the promotion to fail")
    service.stop()  # as at a shutdown, which releases the leases
    recorded = json.loads(open_store(job.storage).get("endpoints/endpoint/last-served.json"))
    assert recorded == [{"model": "fn", "follows": "fn", "version": "fn@1"}]

    monkeypatch.setenv(JOB_CONFIG_VARIABLE, json.dumps({"metadata": {"lmray.kind": "serve", RESUMES_KEY: "earlier"}}))
    start(job)
    assert asked == [False, True]
