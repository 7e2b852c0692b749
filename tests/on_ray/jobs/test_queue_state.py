"""The queue's state, from the responses of Ray's dashboard."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from lmray.launcher.records import PREEMPTED_KEY, encode_record
from lmray.launcher.state import DriverAttempt, JobRecord
from lmray.on_ray.dashboard import queue_state, serve_state
from lmray.on_ray.dashboard.cluster_state import NODES_PATH, UNFINISHED_JOBS_PATH
from lmray.on_ray.dashboard.queue_state import GROUPS_PATH, MODELS_KEY, SERVE_PATH, QueueReader, parse_endpoints
from lmray.on_ray.jobs import ray_queue
from lmray.scheduling.endpoints import Blockage
from lmray.scheduling.queue import HAD_TURN_KEY, SHARED_VARIABLE, Cluster, ResourceRequest

ONE = ResourceRequest(1, 1, 1)
URGENT = ResourceRequest(1, 1, 1, priority=3)


def to_response(rows):
    return {"data": {"result": {"result": rows}}}


class Dashboard:
    def __init__(self):
        self.jobs = []
        self.markers = []
        self.records = {}
        self.applications = {}
        self.failing = "none"
        self.paths = []
        self.read = QueueReader(self.fetch, Cluster(())).read

    def submit(self, id, metadata, **facts):
        job = {"submission_id": id, "start_time": len(self.jobs), "status": "RUNNING", "metadata": metadata}
        self.jobs.append(job | {"entrypoint": "lmray run a.yaml", "driver_node_id": "n", "runtime_env": {}} | facts)

    def fetch(self, path):
        self.paths.append(path)
        if path.startswith(self.failing):
            raise TimeoutError
        if path.startswith("/api/v0/logs/file"):
            return next((encode_record(one) for id, one in self.records.items() if f"-{id}.json" in path), "")
        if path.startswith("/api/v0/logs?node_id=n&"):
            return {"data": {"result": {"internal": [f"job-started-{id}" for id in self.markers]}}}
        return {
            NODES_PATH: to_response([{"node_id": "n", "state": "ALIVE", "resources_total": {"CPU": 4}}]),
            UNFINISHED_JOBS_PATH: to_response(self.jobs[::-1]),
            SERVE_PATH: {"applications": self.applications},
            GROUPS_PATH: to_response([]),
        }[path]


def test_each_job_is_known_with_its_priority_and_whether_it_runs():
    dashboard = Dashboard()
    dashboard.submit("running", ONE.to_metadata())
    dashboard.submit("plain", {})
    dashboard.submit("unread", {})
    dashboard.submit("lost", ONE.to_metadata(), driver_node_id="gone", runtime_env={"env_vars": {SHARED_VARIABLE: "1"}})
    dashboard.submit(None, {})
    dashboard.markers = ["running", "unread"]
    dashboard.records["plain"] = JobRecord("plain", 0.0, resources=URGENT.to_metadata())

    assert [(job.id, job.request, job.has_started, job.is_shared) for job in dashboard.read().jobs] == [
        ("running", ONE, True, False),
        ("plain", URGENT, False, False),
        ("unread", None, True, False),
        ("lost", ONE, False, True),
    ]


def test_poll_takes_as_many_requests_for_a_long_queue_as_for_a_short_one():
    dashboard = Dashboard()
    for index in range(200):
        dashboard.submit(f"job-{index}", ONE.to_metadata())
    assert len(dashboard.read().jobs) == 200 and len(dashboard.paths) == 4


def test_unreadable_markers_fail_the_poll_and_an_unreadable_ray_serve_does_not():
    dashboard = Dashboard()
    dashboard.submit("running", ONE.to_metadata())
    dashboard.applications = {"other": application(model=deployment({"CPU": 1}, ["n"]))}
    deployed = dashboard.read().deployed

    dashboard.failing = SERVE_PATH
    assert deployed and dashboard.read().deployed == deployed
    dashboard.failing = "/api/v0/logs?"
    with pytest.raises(TimeoutError):
        dashboard.read()


def deployment(resources, node_ids, *, min_replicas=None, **config):
    """Its replicas are listed newest first."""
    replicas = [
        {"state": "RUNNING", "node_id": id, "start_time_s": index, "actor_name": f"replica-{id}"}
        for index, id in enumerate(node_ids)
    ]
    if min_replicas is not None:
        config["autoscaling_config"] = {"min_replicas": min_replicas}
    facts = {"required_resources": resources, "target_num_replicas": len(replicas), "replicas": replicas[::-1]}
    return facts | {"deployment_config": config}


def application(status="RUNNING", route="/", **deployments):
    return {"status": status, "route_prefix": route, "deployments": deployments}


def gateways(*applications, cpus=0):
    models = {name: [name, "engine"] for name in applications}
    return application(gateway=deployment({"CPU": cpus}, ["head"], user_config={MODELS_KEY: models}))


def model(*arguments, **options):
    return application(route=None, engine=deployment(*arguments, **options))


def summarize(applications, groups=()):
    endpoints = parse_endpoints({"applications": applications}, groups)
    return {
        one.name: [(part.node_id, part.request.cpus, part.request.gpus) for part in one.replicas] for one in endpoints
    }


def test_endpoint_holds_the_minimum_of_each_model_and_its_gateways():
    applications = {
        "chat": gateways("chat:large:1", "chat:small:1", "chat:idle:1", cpus=1),
        "chat:large:1": model({"CPU": 8, "GPU": 2}, "abc", min_replicas=1),  # scaled up, or with a spare
        "chat:large:2": model({"CPU": 8, "GPU": 2}, "d", min_replicas=1),  # an update to other weights
        "chat:small:1": model({"CPU": 2}, "a", min_replicas=2),  # one is still to be placed
        "chat:idle:1": model({"CPU": 4}, "a", min_replicas=0),
        "declared": application(gateway=deployment({}, "a"), engine=deployment({"CPU": 3}, "b", min_replicas=1)),
        "stopped": application("DELETING", engine=deployment({"CPU": 3}, "b")),
    }
    assert summarize(applications) == {
        "chat": [("head", 1, 0), ("a", 8, 2), ("a", 2, 0), (None, 2, 0)],
        "declared": [("b", 3, 0)],
    }
    assert parse_endpoints({"applications": applications})[0].spare == ResourceRequest(1, 1, 8, 2)


def test_replica_that_spans_nodes_holds_all_of_them():
    size = {"CPU": 8, "GPU": 8}
    group = {"name": "replica-a", "bundles": [{"unit_resources": size, "node_id": id} for id in "ab"]}
    applications = {"chat": gateways("chat:70b:1"), "chat:70b:1": model(size, "a", min_replicas=1)}
    assert summarize(applications, [group]) == {"chat": [("a", 8, 8), ("b", 8, 8)]}


def test_names_are_those_of_the_endpoints_module():
    assert (queue_state.SERVE_PATH, queue_state.MODELS_KEY) == (serve_state.SERVE_PATH, serve_state.MODELS_KEY)


@pytest.mark.parametrize(
    ("record", "progress"),
    [
        (None, "waiting"),
        (JobRecord("a", 0.0), "waiting"),
        (JobRecord("a", 0.0, wait_reason="waits for 2 CPUs; next in line"), "waiting"),
        (JobRecord("a", 0.0, wait_reason=str(Blockage(ONE, ()))), "skipped"),
        (JobRecord("a", 0.0, attempts=(DriverAttempt(1.0),)), "started"),
    ],
)
def test_dispatcher_learns_how_far_a_submission_is(monkeypatch, record, progress):
    def query(client, path):
        return {"driver_node_id": "n"} if path == "/api/jobs/a" else record and encode_record(record)

    monkeypatch.setattr(ray_queue, "query_dashboard", query)
    queue = ray_queue.RayQueue()
    queue._client = Mock()
    assert queue.get_progress("a") == progress


def test_a_resumed_job_is_known_to_have_had_its_turn():
    dashboard = Dashboard()
    dashboard.submit("resumed", ONE.to_metadata() | {HAD_TURN_KEY: "1"})
    dashboard.submit("new", ONE.to_metadata())
    assert [job.had_turn for job in dashboard.read().jobs] == [True, False]


def test_a_preempted_job_is_known_by_its_marker_or_after_a_restart_by_its_metadata():
    dashboard = Dashboard()
    dashboard.submit("marked", ONE.to_metadata())
    dashboard.submit("resumed", ONE.to_metadata() | {PREEMPTED_KEY: "chat"})
    dashboard.submit("new", ONE.to_metadata())
    dashboard.markers = ["marked.preempted"]
    jobs = dashboard.read().jobs
    assert [job.was_preempted for job in jobs] == [True, True, False] and not any(job.has_started for job in jobs)


def test_replicas_above_the_minimum_and_those_of_an_update_are_extra():
    applications = {
        "chat": gateways("chat:old"),
        "chat:old": model({"GPU": 1}, ["a", "b", None], min_replicas=1),
        "chat:new": model({"GPU": 1}, ["a"], min_replicas=1),
    }
    (endpoint,) = parse_endpoints({"applications": applications})
    assert [replica.node_id for replica in endpoint.replicas] == ["a"]
    assert sorted(replica.node_id or "waits" for replica in endpoint.extra) == ["a", "b", "waits"]
