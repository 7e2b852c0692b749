"""Waiting for nodes, and the hardware that each kind of worker requests."""

from __future__ import annotations

import threading
from contextlib import contextmanager

import pytest
import ray
from ray.util.placement_group import placement_group, remove_placement_group

from lmray.errors import CapacityError, RemoteError
from lmray.job import Resources
from lmray.on_ray.capacity import reservation, resources
from lmray.on_ray.capacity.reservation import report_waiting, reserve, reserve_workers
from lmray.on_ray.cluster import ClusterResources, RayNode
from lmray.on_ray.jobs import queue
from lmray.on_ray.placement import count_workers, get_own_groups, to_options
from lmray.on_ray.train.driver import _scaling, train
from lmray.on_ray.train.rendezvous import find_interface
from lmray.on_ray.tune.trainable import request_resources
from lmray.scheduling.endpoints import Capacity, Endpoint, Replica
from lmray.scheduling.queue import PLACED_MESSAGE, Cluster, NodeSpec, ResourceRequest, to_request
from lmray.store.metrics.events import read_attempts
from lmray.store.runs.storage import open_run_storage
from lmray.testing.jobs import tiny_job
from lmray.testing.waiting import wait_until

H100 = {"gpus_per_worker": 1, "accelerator_type": "H100", "memory_per_worker_gib": 2, "label_selector": {"zone": "a"}}


@ray.remote
class Holder:
    def ready(self):
        return True


@contextmanager
def held_cores(count):
    holder = Holder.options(num_cpus=count).remote()
    try:
        ray.get(holder.ready.remote())
        wait_until(lambda: count_workers(ResourceRequest(1, 1, 1)) == 4 - count, "Ray's view of resources")
        yield holder
    finally:
        ray.kill(holder)


@pytest.fixture
def messages(monkeypatch):
    lines = []
    monkeypatch.setattr(queue.logger, "info", lines.append)
    monkeypatch.setattr(reservation, "QUIET_S", 0.0)
    return lines


def test_every_kind_of_worker_asks_for_the_hardware():
    requested = Resources(**H100, cpus_per_worker=3)
    bundle = {"CPU": 3, "GPU": 1, "memory": 2 * 2**30, "accelerator_type:H100": 0.001}
    scaling, trial = _scaling(requested), request_resources(requested, default_cpus=1)
    assert (scaling.resources_per_worker, scaling.label_selector) == (bundle, {"zone": "a"})
    assert trial.bundles == [bundle] and "{'zone': 'a'}" in repr(trial)
    options = {"num_cpus": 3, "num_gpus": 1, "memory": 2 * 2**30, "accelerator_type": "H100"}
    assert to_options(to_request(requested)) == options | {"label_selector": {"zone": "a"}}


def test_missing_hardware_error_lists_the_available():
    nodes = ClusterResources(
        (RayNode("a", 8, 1, 9e9, "L4", {"zone": "a"}), RayNode("b", 8, 1, 9e9, "H100", {"zone": "b"}))
    )
    assert [one.address for one in nodes.select(Resources(label_selector={"zone": "!a"})).nodes] == ["b"]
    with pytest.raises(CapacityError, match=r"(?s)accelerator_type: no node has A100 GPUs.*H100, L4"):
        nodes.select(Resources(gpus_per_worker=1, accelerator_type="A100"))
    with pytest.raises(CapacityError, match=r"(?s)label_selector: no node fits .*H100.*zone=a.*zone=a, zone=b"):
        nodes.select(Resources(**H100))


def test_job_waits_for_busy_cores_and_logs_it(ray_cluster, messages):
    def work():
        with reserve(ResourceRequest(2, 2, 2), check=lambda: None):
            messages.append([one["state"] for one in get_own_groups().values()])

    with held_cores(1):
        thread = threading.Thread(target=work, daemon=True)
        thread.start()
        wait_until(lambda: messages, "the reason")
    thread.join(60)
    assert messages == [
        "waits for 2 workers with 2 CPUs each: other jobs use the nodes that fit",
        PLACED_MESSAGE,
        ["CREATED"],
    ]
    assert get_own_groups() == {}


def test_job_without_cores_shrinks_to_what_an_endpoint_leaves(ray_cluster, messages, monkeypatch, tmp_path):
    cluster = Cluster((NodeSpec(4),))
    chat = Endpoint("chat", (Replica(ResourceRequest(1, 1, 1)),))
    views = [Capacity(cluster)]  # the endpoint comes just after the job has chosen its size
    monkeypatch.setattr(reservation, "read_capacity", lambda: views.pop() if views else Capacity(cluster, [chat]))
    job = tiny_job(tmp_path, tmp_path, tmp_path, resources={"cpus_per_worker": None})
    with held_cores(1):
        with reserve_workers(job, open_run_storage(job)) as resolved:
            assert resolved.resources.cpus_per_worker == 3

        messages.clear()  # on a busy machine, Ray takes long enough to place free cores for a wait to be logged
        with (
            pytest.raises(RemoteError, match="stopped"),
            reserve(ResourceRequest(1, 1, 4), check=lambda: None, should_stop=lambda: bool(messages)),
        ):
            pass
    assert "`chat` holds 1 CPU" in messages[0] and get_own_groups() == {}


def test_ended_wait_leaves_no_placement_group(ray_cluster, messages, monkeypatch, tiny_model, tiny_data, tmp_path):
    monkeypatch.setattr(reservation, "read_cluster", lambda: Cluster((NodeSpec(4),), is_autoscaled=True))
    job = tiny_job(tiny_model, tiny_data, tmp_path, resources=H100)
    with (
        pytest.raises(RemoteError, match="stopped"),
        reserve_workers(job, open_run_storage(job), should_stop=lambda: bool(messages)),
    ):
        pass
    assert messages[0].endswith("1 H100 GPU and 2 GiB each on nodes with zone=a: the autoscaler is asked for nodes")
    with open_run_storage(job).write_lock(), pytest.raises(CapacityError, match="another process"):
        reserve_workers(job, open_run_storage(job)).__enter__()
    monkeypatch.setattr("lmray.on_ray.jobs.queue.NODE_TIMEOUT_S", 0.0)
    with pytest.raises(CapacityError, match="no nodes arrived within"), reserve_workers(job, open_run_storage(job)):
        pass
    assert get_own_groups() == {}


@pytest.mark.parametrize(
    ("requested", "found"),
    [({"memory_per_worker_gib": 9000}, "memory_per_worker_gib"), ({"label_selector": {"zone": "a"}}, "label_selector")],
)
def test_static_cluster_refuses_missing_hardware(ray_cluster, messages, tmp_path, requested, found):
    job = tiny_job(tmp_path, tmp_path, tmp_path, resources=requested)
    with pytest.raises(CapacityError, match=f"resources.{found}"), reserve_workers(job, open_run_storage(job)):
        pass


def test_check_plans_for_nodes_to_be_added(ray_cluster, monkeypatch):
    monkeypatch.setattr(
        resources, "read_cluster", lambda: Cluster((NodeSpec(4),), ((NodeSpec(4), 3),), is_autoscaled=True)
    )
    machines = resources.survey_machines(Resources(workers=5, cpus_per_worker=2, gpus_per_worker=0))
    assert [(one.name == "to be added", one.cpus) for one in machines] == [(False, 4), (True, 4), (True, 4)]
    with pytest.raises(CapacityError, match="7 workers with 2 CPUs each can never run"):
        resources.survey_machines(Resources(workers=7, cpus_per_worker=2, gpus_per_worker=0))


def test_capacity_counts_free_and_own_resources(ray_cluster, messages):
    with held_cores(2) as holder:
        group = placement_group([{"CPU": 2}])
        assert group.wait(60)
        wait_until(lambda: "CPU" not in ray.available_resources(), "Ray's view of resources")
        assert (
            count_workers(ResourceRequest(1, 1, 1)) == 2
            and count_workers(ResourceRequest(1, 1, 1, label_selector={"a": "b"})) == 0
        )
        remove_placement_group(group)
        with report_waiting(ResourceRequest(3, 3, 1), every_s=0.05):
            wait_until(lambda: messages, "the reason")
            ray.kill(holder)
            wait_until(lambda: PLACED_MESSAGE in messages, "the end of the wait")
    assert messages[0].startswith("waits for 3 workers")


@pytest.mark.slow
def test_an_elastic_run_starts_with_what_is_free(ray_cluster, tiny_model, tiny_data, tmp_path, capfd):
    requested = {"workers": {"min": 1, "max": 2}, "cpus_per_worker": 2}
    job = tiny_job(tiny_model, tiny_data, tmp_path, resources=requested, sharding="ddp")
    with held_cores(1):
        assert train(job, progress=False).status == "succeeded"
    assert [one.world_size for one in read_attempts(open_run_storage(job).folder)] == [1]
    assert "1 to 2 workers, capacity for 1" in capfd.readouterr().err


def test_an_address_is_found_at_its_interface():
    assert (find_interface("127.0.0.1"), find_interface("203.0.113.7")) == ("lo", None)
