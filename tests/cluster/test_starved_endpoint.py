"""An endpoint whose GPUs are held by work that cannot give way, on a real Ray whose three GPUs are declared."""

from __future__ import annotations

import time
from contextlib import ExitStack
from dataclasses import replace

import httpx
import pytest
from ray.util.placement_group import placement_group, remove_placement_group

from lmray.on_ray import private
from lmray.on_ray.serve import deployments
from lmray.on_ray.serve.endpoint import serve
from lmray.on_ray.serve.remote import find_endpoint
from lmray.scheduling.autoscaling import PRESETS
from tests.cluster.test_preemption import ONE_GPU, cluster, count_free_gpus, head  # noqa: F401  fixtures
from tests.on_ray.heads import no_token_of_other_tests  # noqa: F401  a fixture

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.usefixtures("no_token_of_other_tests")]


def make_endpoint(cluster):  # noqa: F811
    return cluster.make_endpoint(gpus=3, min_replicas=0).changed({"http.refuse_when_starved": True})


def ask(endpoint, model, **fields):
    url = f"http://127.0.0.1:{endpoint.http.port}/v1/completions"
    request = {"model": model, "prompt": "a", "max_tokens": 2} | fields
    return httpx.post(url, json=request, timeout=90, trust_env=False)


def probe(endpoint):
    return httpx.get(f"http://127.0.0.1:{endpoint.http.port}/ready", timeout=60, trust_env=False).status_code


def list_replicas():
    applications = private.read_serve_details()["applications"]
    (model,) = [application for name, application in applications.items() if name.startswith("chat:")]
    replicas = model["deployments"]["engine"]["replicas"]
    return [replica["replica_id"] for replica in replicas if replica["state"] != "STOPPING"]


def test_starved_endpoint_refuses_requests_names_the_job_and_starts_when_it_ends(cluster):  # noqa: F811
    endpoint = make_endpoint(cluster)
    model = cluster.model.name
    cluster.submit(endpoint)
    cluster.await_serving()
    cluster.submit(cluster.make_training("holder", sharding="ddp", resources=ONE_GPU | {"workers": 3}))
    driver, holder = cluster.runs

    def trains():
        record = cluster.read_records().get("holder")
        return record and record.progress and record.progress.done and not count_free_gpus()

    cluster.wait(trains, "the job on all GPUs")
    assert probe(endpoint) == 200

    for response in (ask(endpoint, model), ask(endpoint, model, stream=True)):  # the first is held for a moment
        assert (response.status_code, response.headers["Retry-After"]) == (503, "30")
        assert response.json()["error"]["code"] == "unavailable" and "holder" not in response.text
    assert probe(endpoint) == 503
    status = cluster.run("endpoints", "status", "chat")
    print(status)
    assert "status  starved" in status and holder.id in status
    assert holder.id in driver.logs()

    holder.stop()
    cluster.wait(lambda: find_endpoint("chat", cluster.url).models[model].replicas, "a replica, without a request")
    assert ask(endpoint, model).status_code == 200 and probe(endpoint) == 200
    recovered = find_endpoint("chat", cluster.url)
    assert recovered.status == "running" and holder.id not in recovered.models[model].message
    print(driver.logs())
    cluster.run("endpoints", "stop", "chat")


def test_refused_requests_keep_the_replica_requested_and_probes_do_not(cluster, monkeypatch):  # noqa: F811
    monkeypatch.setattr(deployments, "compute_start_timeout_s", lambda job: 3.0)
    monkeypatch.setitem(PRESETS, "balanced", replace(PRESETS["balanced"], downscale_delay_s=3.0))
    endpoint = make_endpoint(cluster)
    model = cluster.model.name
    with serve(endpoint), ExitStack() as stack:
        group = placement_group([{"GPU": 1}])
        stack.callback(remove_placement_group, group)
        cluster.wait(lambda: group.wait(1) and not list_replicas(), "the GPU of the sleeping endpoint")
        assert ask(endpoint, model).status_code == 503
        requested = list_replicas()

        def is_refused_for_long():
            assert ask(endpoint, model).status_code == 503
            assert list_replicas() == requested
            return time.monotonic() > end_s

        end_s = time.monotonic() + 45  # one waiting call ends meanwhile, and the policy's patience many times
        cluster.wait(is_refused_for_long, "many refusals")
        cluster.wait(lambda: probe(endpoint) == 200, "readiness")
        assert not list_replicas()
        assert ask(endpoint, model).status_code == 503


def test_starved_endpoint_stops_without_draining_its_pending_replica(cluster):  # noqa: F811
    endpoint = make_endpoint(cluster).changed({"http.limits.answer_timeout_s": 3600})
    cluster.submit(endpoint)
    cluster.await_serving()
    group = placement_group([{"GPU": 1}])
    cluster.wait(lambda: group.wait(1) and not list_replicas(), "the GPU of the sleeping endpoint")
    assert ask(endpoint, cluster.model.name).status_code == 503

    cluster.run("endpoints", "stop", "chat")
    cluster.wait(lambda: not any(count for _, count in private.read_unmet_demand()[0]), "no pending replica")
