"""One order for every claim on a GPU, on a real Ray whose three GPUs are declared."""

# ruff: noqa: F811  the fixture `cluster` is imported

from __future__ import annotations

import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import pytest
import ray
from safetensors.torch import load_file, save_file

import lmray
from lmray.on_ray import private
from lmray.store.metrics.events import read_attempts, read_events
from lmray.store.storage.store import run_folder
from lmray.testing.listening import free_port
from tests.cluster.nodes import start_command, write_job
from tests.cluster.test_preemption import ONE_GPU, cluster, head  # noqa: F401  fixtures
from tests.on_ray.heads import no_token_of_other_tests  # noqa: F401  a fixture

# ruff: noqa: F811
pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.usefixtures("no_token_of_other_tests")]


def make_endpoint(cluster, name, port, *, min_replicas):
    fields = {"name": name, "http.port": port, "http.route_prefix": f"/{name}", "autoscaling.max_replicas": 1}
    return cluster.make_endpoint(gpus=1, min_replicas=min_replicas).changed(fields)


def make_job(cluster, name, gpus, **changes):
    return cluster.make_training(name, resources=ONE_GPU | {"gpus_per_worker": gpus}, **changes)


def ask(cluster, endpoint, timeout_s=120):
    request = {"model": cluster.model.name, "prompt": "a", "max_tokens": 2}
    url = f"http://127.0.0.1:{endpoint.http.port}{endpoint.http.route_prefix.rstrip('/')}/v1/completions"
    with suppress(httpx.TimeoutException):
        return httpx.post(url, json=request, timeout=timeout_s, trust_env=False).status_code


def list_replicas(endpoint, *states):
    applications = private.read_serve_details().get("applications", {})
    models = [one for name, one in applications.items() if name.startswith(f"{endpoint.name}:")]
    replicas = [one for model in models for part in model["deployments"].values() for one in part["replicas"]]
    return [one["actor_name"] for one in replicas if not states or one["state"] in states]


def await_serving(cluster, endpoint):
    def is_serving():
        record = cluster.read_records().get(endpoint.name)
        return record and record.progress and record.progress.what == "serving"

    cluster.wait(is_serving, f"endpoint {endpoint.name}")


def await_step(cluster, job, also=lambda: None):
    def has_stepped():
        also()
        path = run_folder(job) / "events.jsonl"
        return path.exists() and any("train.loss" in event for event in read_events(path))

    cluster.wait(has_stepped, f"a step of {job.name}")


def get_wait_reason(cluster, name):
    record = cluster.read_records().get(name)
    return record.wait_reason if record else ""


def test_a_minimum_holds_across_an_update_and_a_death(cluster):
    port = free_port()
    sales = make_endpoint(cluster, "sales", port, min_replicas=1)
    tool = make_endpoint(cluster, "tool", port, min_replicas=0)
    job = make_job(cluster, "job", 2, train__max_steps=1000)
    cluster.submit(sales)
    await_serving(cluster, sales)
    cluster.submit(tool)
    await_serving(cluster, tool)
    cluster.submit(job)
    await_step(cluster, job)

    def is_replaced(old):
        assert ask(cluster, tool, timeout_s=2) != 200, "the tool has taken the GPU of the minimum"
        return set(list_replicas(sales, "RUNNING")) - {old}

    (old,) = list_replicas(sales)
    cluster.wait(lambda: is_replaced(old) or list_replicas(tool, "STARTING"), "the tool's replica in Ray's queue")
    with ThreadPoolExecutor(1) as pool:
        path = write_job(sales.changed({"engine.max_batch_size": 3}), cluster.root)
        update = pool.submit(cluster.run, "endpoints", "update", path)
        cluster.wait(lambda: is_replaced(old) and update.done(), "the update")
        update.result()
    assert ask(cluster, sales) == 200

    cluster.wait(lambda: list_replicas(tool, "STARTING"), "the tool's replica in Ray's queue again")
    (killed,) = list_replicas(sales)
    ray.kill(ray.get_actor(killed, "serve"))

    def is_back_beside_a_busy_tool():
        ask(cluster, tool, timeout_s=2)  # Ray gives it the GPU before Ray Serve has noticed the death
        return set(list_replicas(sales, "RUNNING")) - {killed}

    cluster.wait(is_back_beside_a_busy_tool, "another replica")
    assert ask(cluster, sales) == 200
    assert len(read_attempts(run_folder(job))) == 1 and not list_replicas(tool, "RUNNING")


def test_a_minimum_of_two_replicas_holds_across_an_update_to_other_weights(cluster):
    port = free_port()
    sales = make_endpoint(cluster, "sales", port, min_replicas=1)
    sales = sales.changed({"autoscaling.min_replicas": 2, "autoscaling.max_replicas": 2})
    tool = make_endpoint(cluster, "tool", port, min_replicas=0)
    job = make_job(cluster, "job", 1, train__max_steps=1000)
    cluster.submit(sales)
    cluster.submit(tool)
    await_serving(cluster, sales)
    await_serving(cluster, tool)
    cluster.submit(job)
    await_step(cluster, job)
    assert ask(cluster, tool, timeout_s=5) != 200
    cluster.wait(lambda: list_replicas(tool, "STARTING"), "the tool's replica in Ray's queue")

    other = shutil.copytree(cluster.model, cluster.root / "other" / cluster.model.name)
    weights = load_file(other / "model.safetensors")
    save_file({name: 2 * one for name, one in weights.items()}, other / "model.safetensors", {"format": "pt"})
    old = set(list_replicas(sales))
    path = write_job(sales.changed({"model.source": str(other)}), cluster.root)

    def has_replaced_both():
        assert not list_replicas(tool, "RUNNING"), "the tool has a GPU of the minimum"
        assert ask(cluster, sales) == 200
        return len(set(list_replicas(sales, "RUNNING")) - old) == 2

    with start_command(
        [sys.executable, "-m", "lmray", "endpoints", "update", path, "--address", cluster.url],
        cluster.environment,
        cluster.root / "update.log",
    ):
        cluster.wait(has_replaced_both, "two new replicas")


def test_a_first_replica_takes_a_further_replica_of_another_endpoint(cluster):
    port = free_port()
    tool = make_endpoint(cluster, "tool", port, min_replicas=0)
    busy = make_endpoint(cluster, "busy", port, min_replicas=1)
    busy = busy.changed({"autoscaling.max_replicas": 3, "autoscaling.preset": "fast", "engine.max_batch_size": 1})
    cluster.submit(tool)
    await_serving(cluster, tool)
    cluster.submit(busy)
    await_serving(cluster, busy)

    with ThreadPoolExecutor(8) as pool:

        def count_under_load():
            list(pool.map(lambda _: ask(cluster, busy), range(64)))
            return len(list_replicas(busy, "RUNNING", "STARTING"))

        cluster.wait(lambda: count_under_load() == 3, "three replicas")
    cluster.wait(lambda: len(list_replicas(busy, "RUNNING")) == 3, "three running replicas")

    assert ask(cluster, tool) == 200
    assert len(list_replicas(busy, "RUNNING")) == 2 and ask(cluster, busy) == 200
    cluster.wait(lambda: len(list_replicas(busy, "RUNNING")) == 3, "the replica's return once the tool sleeps")


def test_a_preemptible_job_backfills_beside_an_awake_replica_and_gives_the_room_back(cluster):
    endpoint = make_endpoint(cluster, "chat", free_port(), min_replicas=0)
    large = make_job(cluster, "large", 3, train__max_steps=3)
    small = make_job(cluster, "small", 1, preemptible=True)

    def keep_awake():
        assert ask(cluster, endpoint) == 200

    cluster.submit(endpoint)
    await_serving(cluster, endpoint)
    keep_awake()
    cluster.submit(large)
    cluster.wait(lambda: keep_awake() or get_wait_reason(cluster, "large"), "the large job in the queue")
    cluster.submit(small)
    await_step(cluster, small, also=keep_awake)
    assert "endpoint `chat` (1 GPU)" in get_wait_reason(cluster, "large")

    cluster.await_success("large")
    cluster.brake.unlink()
    cluster.await_success("small")
    records = cluster.read_records()
    assert [one.preempted_by for one in records["small"].attempts] == [f"job:{records['large'].id}", ""]
    _, resumed = read_attempts(run_folder(small))
    assert 0 < resumed.after_step == resumed.reported, "no step is repeated"


def test_a_job_takes_back_a_borrowed_trial(cluster):
    cluster.submit(cluster.make_sweep("sweep").changed({"job.train.max_steps": 1000}))
    cluster.await_leases("trial")
    cluster.submit(make_job(cluster, "job", 2, train__max_steps=2))
    cluster.await_success("job")
    cluster.await_leases("trial")


def test_an_endpoint_wakes_beside_a_generated_job(cluster):
    endpoint = make_endpoint(cluster, "chat", free_port(), min_replicas=0)
    job = lmray.new_job(cluster.data, model=str(cluster.model), name="generated", local=True)
    fields = {"storage": cluster.store, "resources": ONE_GPU | {"gpus_per_worker": 3}, "train.max_steps": 1000}
    job = job.changed(fields)
    cluster.submit(endpoint)
    await_serving(cluster, endpoint)
    cluster.submit(job)
    await_step(cluster, job)

    assert ask(cluster, endpoint) == 200
    assert cluster.read_records()["generated"].attempts[0].preempted_by == "chat"


def test_a_job_whose_room_a_replica_takes_during_its_start_waits_in_the_queue_again(cluster):
    endpoint = make_endpoint(cluster, "chat", free_port(), min_replicas=0)
    job = make_job(cluster, "job", 3, preemptible=True, train__max_steps=2)
    cluster.submit(endpoint)
    await_serving(cluster, endpoint)
    cluster.submit(job)
    cluster.wait(lambda: "job" in cluster.read_records() and cluster.read_records()["job"].attempts, "the driver")

    def is_back_in_the_queue():
        assert ask(cluster, endpoint) == 200
        return "next in line" in get_wait_reason(cluster, "job")

    cluster.wait(is_back_in_the_queue, "the job in the queue")
    cluster.await_success("job")
    assert [attempt.preempted_by for attempt in cluster.read_records()["job"].attempts] == ["chat", ""]
