"""Endpoints as the dashboard reports them, and the check of a new endpoint's address."""

from __future__ import annotations

import re
from typing import Any

import pytest

from lmray.errors import CapacityError, ConfigError
from lmray.job import ServeJob
from lmray.launcher.records import encode_record
from lmray.launcher.state import JobRecord
from lmray.on_ray.dashboard.serve_state import (
    MODELS_KEY,
    UNAVAILABLE_KEY,
    DeploymentStatus,
    check_address,
    find_failure,
    format_url,
    list_endpoints,
)

JOB = ServeJob.model_validate({"name": "new", "model": {"source": "tiny"}, "engine": "native"})


def deployment(*states: str, status: str = "HEALTHY", **config: Any) -> dict[str, Any]:
    facts = {"status": status, "message": "", "target_num_replicas": len(states), "deployment_config": config}
    return facts | {"replicas": [{"state": state} for state in states]}


def application(route: str | None, status: str = "RUNNING", source: str = "imperative", **deployments: Any) -> dict:
    return {"route_prefix": route, "status": status, "source": source, "deployments": deployments}


def endpoint(route: str, *models: str, **facts: Any) -> dict[str, Any]:
    places = {model: [f"old:{model}", "engine"] for model in models}
    return application(route, gateway=deployment("RUNNING", "STOPPING", user_config={MODELS_KEY: places}), **facts)


def details(host: str = "127.0.0.1", **applications: Any) -> dict[str, Any]:
    return {"http_options": {"host": host, "port": 8000}, "applications": applications}


def submission(id: str, name: str, status: str, kind: str = "serve") -> dict[str, Any]:
    metadata = {"lmray.kind": kind, "lmray.name": name}
    return {"submission_id": id, "job_id": None, "start_time": len(id), "status": status, "metadata": metadata}


def test_endpoints_are_listed_with_their_models_and_drivers():
    idle = application(None, engine=deployment(autoscaling_config={"min_replicas": 0, "max_replicas": 4}))
    found = details("0.0.0.0", old=endpoint("/old", "a", "b"), theirs=application("/"), **{"old:a": idle})
    jobs = [submission("old-1", "old", "FAILED"), submission("t", "old", "RUNNING", "train")]
    jobs += [submission("new-22", "new", "PENDING"), submission("new-1", "new", "RUNNING")]
    new, old = list_endpoints(found, jobs, host="head")
    assert (new.name, new.status, new.url, new.driver) == ("new", "starting", None, "new-1")
    assert (old.status, old.url, old.driver, old.gateways.replicas) == ("unhealthy", "http://head:8000/old", None, 1)
    assert old.models["a"] == DeploymentStatus("healthy", 0, 0, 4) and old.models["b"].status == "unhealthy"


@pytest.mark.parametrize(("running", "shown"), [((), "unhealthy"), (("RUNNING",), "upscaling")])
def test_model_without_a_replica_is_unhealthy_after_its_first_failed_start(running, shown):
    engine = deployment(*running, "STARTING", status="UPSCALING") | {"message": "A replica failed to start. Retrying."}
    found = details(old=endpoint("/old", "a"), **{"old:a": application(None, engine=engine)})
    [old] = list_endpoints(found, [], host="head")
    assert old.models["a"].status == shown
    assert old.status == ("running" if running else "unhealthy")


@pytest.mark.parametrize(("host", "asked"), [("127.0.0.1", "127.0.0.1"), ("0.0.0.0", "127.0.0.1"), ("::", "[::1]")])
def test_endpoint_on_all_interfaces_is_reached_at_loopback(host, asked):
    assert format_url(host, 80, "/") == f"http://{asked}:80"


@pytest.mark.parametrize(
    ("running", "error", "found"),
    [
        (details(old=endpoint("/")), CapacityError, "`/` is taken: the endpoint `old`"),
        (details(old=endpoint("/"), more=endpoint("/new")), CapacityError, "route_prefix=/new-2"),
        (details(api=application("/v1/chat")), CapacityError, "Ray Serve application `api` has the route `/v1/chat`"),
        (details("0.0.0.0", old=endpoint("/")), CapacityError, "listens at 0.0.0.0:8000"),
        (details(new=endpoint("/a")), ConfigError, "runs at `/a`"),
    ],
)
def test_taken_address_is_refused_with_a_hint_that_works(running, error, found):
    with pytest.raises(error, match=found) as caught:
        check_address(JOB, running)
    overrides = re.findall(r"([\w.]+)=([^ `]+)", caught.value.hint)
    check_address(JOB.changed({key: int(value) if value.isdigit() else value for key, value in overrides}), running)


@pytest.mark.parametrize("own", [application("/x"), endpoint("/", source="declarative")])
def test_name_of_another_application_is_refused(own):
    with pytest.raises(CapacityError, match="name `new`: is taken"):
        check_address(JOB, details(new=own))


def test_ray_serve_with_its_default_address_reports_none():
    running = details(old=endpoint("/")) | {"http_options": {}}
    assert [one.url for one in list_endpoints(running, [], host="head")] == ["http://127.0.0.1:8000"]
    with pytest.raises(CapacityError, match="is taken"):
        check_address(JOB, running)


def test_free_routes_are_accepted():
    check_address(JOB, {"http_options": None, "applications": {}})
    check_address(JOB, details(old=endpoint("/", status="DELETING"), a=application("/v1x"), b=application(None)))
    check_address(JOB.changed({"http.route_prefix": "/a/b"}), details(a=endpoint("/a"), root=application("/")))


@pytest.mark.parametrize("prefix", ["", "a", "/a/", "//", "/a b", "/-", "/..", "/{a}", "/v1", "/a/admin", "/a\n"])
def test_invalid_route_prefix_is_refused(prefix):
    with pytest.raises(ConfigError, match=r"(?s)http\.route_prefix.*hint"):
        JOB.changed({"http.route_prefix": prefix})


def test_model_that_a_resume_left_out_is_listed_with_its_cause():
    gateway = deployment("RUNNING", user_config={MODELS_KEY: {}, UNAVAILABLE_KEY: {"a": "its folder is gone"}})
    [old] = list_endpoints(details(old=application("/", gateway=gateway)), [], host="head")
    assert old.status == old.models["a"].status == "unhealthy" and "its folder is gone" in old.models["a"].message


@pytest.mark.parametrize("fields", [{}, {"metadata": None, "entrypoint": "lmray run serve.yaml"}])
def test_failure_is_that_of_the_endpoints_last_job(fields):
    def fetch(path: str) -> str:
        return encode_record(JobRecord("e-1", 0, kind="serve", name="e", outcome={"error": "typo"})).decode()

    jobs = [submission("e-1", "e", "FAILED") | {"driver_node_id": "n", **fields}]
    jobs.append(submission("training", "e", "SUCCEEDED", "train"))
    assert find_failure("e", jobs, fetch) == ("e-1", "typo")
    assert find_failure("other", jobs, fetch) is None
    assert find_failure("e", [*jobs, submission("e-22", "e", "STOPPED")], fetch) is None
