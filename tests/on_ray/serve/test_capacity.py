"""Size and placement of an endpoint's replicas and gateways, on clusters that are only described."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import ray

from lmray.config.endpoint import Gateways
from lmray.errors import CapacityError, ConfigError
from lmray.job import ServeJob
from lmray.on_ray.private import HEAD_NODE_RESOURCE
from lmray.on_ray.serve import capacity, deployments
from lmray.on_ray.serve.gateways import Gateway
from lmray.scheduling.queue import Cluster, NodeSpec, ResourceRequest
from lmray.serve.keys import read_keys

JOB = ServeJob.model_validate(
    {"name": "endpoint", "model": {"source": "tiny"}, "engine": "native", "cpu_fraction": 1.0}
).changed({"resources.gpus_per_worker": 0})


@pytest.fixture
def size(monkeypatch):
    def size(job: ServeJob, *nodes: NodeSpec) -> Any:
        monkeypatch.setattr(capacity, "read_cluster", lambda: Cluster(nodes))
        return capacity.size_replicas(job)

    return size


def with_models(**sections: dict[str, Any]) -> ServeJob:
    models = [{"name": name, "model": {"source": name}, **own} for name, own in sections.items()]
    return JOB.changed({"model": None, "models": models})


def test_a_replica_shares_the_cores_of_the_nodes_that_can_run_it(size):
    nodes = (NodeSpec(0), NodeSpec(2), NodeSpec(8, 1, accelerator_type="L4"), NodeSpec(96, 8, accelerator_type="H100"))
    job = JOB.changed({"resources.gpus_per_worker": 1, "autoscaling.max_replicas": 4})
    assert size(job, *nodes)[0] == {"": 8}
    assert size(job.changed({"resources.accelerator_type": "H100"}), *nodes)[0] == {"": 12}


def test_base_models_share_a_node_by_their_most_replicas(size):
    assert size(with_models(a={}, b={"autoscaling": {"max_replicas": 3}}), NodeSpec(8)) == ({"a": 2, "b": 2}, set())


def test_models_that_scale_to_zero_may_outnumber_the_gpus(size):
    always = {"resources": {"gpus_per_worker": 1}}
    rarely = always | {"autoscaling": {"min_replicas": 0}}
    assert size(with_models(a=rarely, b=rarely, c=always, d=rarely), NodeSpec(8, 2))[1] == {"b", "d"}
    with pytest.raises(CapacityError, match=r"models.0 \(`a`\): resources: 1 replica .* beside .*: it lacks 1 GPU"):
        size(with_models(a=rarely, b=always, c=always), NodeSpec(8, 2))


@pytest.mark.parametrize(
    ("gateways", "found"),
    [
        ({"label_selector": {"pool": "cpu"}}, r"http\.gateways: 1 gateway .* pool=cpu cannot be placed"),
        ({"cpus_per_replica": 2, "min_replicas": 2, "max_replicas": 2}, r"http\.gateways: 2 gateways"),
        ({"cpus_per_replica": 1}, "beside the endpoint's other replicas"),
    ],
)
def test_unplaceable_gateways_are_rejected(size, gateways, found):
    with pytest.raises(CapacityError, match=found):
        size(JOB.changed({"http.gateways": gateways}), NodeSpec(2))


@pytest.mark.parametrize(
    ("cluster", "num_free", "percent"),
    [
        (Cluster((NodeSpec(8),)), 0, 0),
        (Cluster((NodeSpec(8),)), 1, 20),
        (Cluster((NodeSpec(0), NodeSpec(1)), ((NodeSpec(1), 1),), is_autoscaled=True), 0, 0),
        (Cluster((NodeSpec(0), NodeSpec(1)), ((NodeSpec(1), 2),), is_autoscaled=True), 0, 20),
        (Cluster((NodeSpec(0), NodeSpec(1)), is_autoscaled=True), 0, 20),
    ],
)
def test_rolling_update_surges_only_with_spare_capacity(monkeypatch, cluster, num_free, percent):
    monkeypatch.setattr(capacity, "read_cluster", lambda: cluster)
    monkeypatch.setattr(capacity, "count_workers", lambda request: num_free)
    assert deployments.compute_surge_percent(ResourceRequest(4, 4, 1)) == percent


@pytest.mark.parametrize(
    ("changes", "on_head"),
    [
        ({}, False),
        ({"http.api_keys_file": "/keys"}, True),
        ({"autoscaling.min_replicas": 0}, True),
        ({"http.api_keys_file": "/keys", "http.gateways.max_replicas": 4}, True),
        ({"http.api_keys_file": "/keys", "http.gateways.cpus_per_replica": 1}, False),
        ({"http.api_keys_file": "/keys", "http.gateways.label_selector": {"pool": "cpu"}}, False),
    ],
)
def test_gateways_leave_the_head_only_if_they_need_nothing_there_or_are_placed(changes, on_head):
    job = JOB.changed(changes)
    options = deployments._place_gateways(job)
    assert (HEAD_NODE_RESOURCE in options.get("resources", {})) == on_head
    assert options["num_cpus"] == job.http.gateways.cpus_per_replica


HEAD = NodeSpec(16, labels={"ray.io/node-id": "head"})


def test_gateways_of_a_cluster_prefer_workers_without_gpus_and_come_to_the_head_last(monkeypatch):
    cluster = Cluster((HEAD, NodeSpec(8, 1, accelerator_type="L4")), ((NodeSpec(8, 8, accelerator_type="H100"), 2),))
    monkeypatch.setattr(deployments, "read_cluster", lambda: cluster)
    options = deployments._place_gateways(JOB, HEAD)
    assert options["label_selector"] == {"ray.io/node-id": "!head", "ray.io/accelerator-type": "!in(H100,L4)"}
    assert options["fallback_strategy"] == [{"label_selector": {"ray.io/node-id": "!head"}}, {"label_selector": {}}]
    ray.remote(**options)(lambda: None)  # Ray validates them
    assert "label_selector" not in deployments._place_gateways(JOB.changed({"http.api_keys_file": "/keys"}), HEAD)


@pytest.mark.parametrize(
    ("changes", "num_nodes", "count"),
    [
        ({}, 0, 1),
        ({"http.gateways.min_replicas": 3}, 0, 3),
        ({}, 2, 20),
        ({"http.gateways.max_replicas": 1}, 2, 1),
        ({"http.gateways.min_replicas": 30}, 2, 30),
        ({}, 1, 4),
        ({"http.api_keys_file": "/keys"}, 2, 4),
        ({"http.api_keys_file": "/keys", "http.gateways.cpus_per_replica": 1}, 2, 20),
    ],
)
def test_gateways_follow_the_load_on_a_cluster_and_leave_the_head_room(monkeypatch, changes, num_nodes, count):
    monkeypatch.setattr(deployments, "read_cluster", lambda: Cluster((HEAD,) * num_nodes))
    job = JOB.changed({"autoscaling.max_replicas": 10, **changes})
    assert deployments._count_max_gateways(job, HEAD if num_nodes else None) == count


def test_gateways_autoscale_only_between_different_bounds():
    assert deployments._scale_gateways(JOB, 1) == {"num_replicas": 1}
    scaling = deployments._scale_gateways(JOB, 3)["autoscaling_config"]
    assert (scaling.min_replicas, scaling.max_replicas) == (1, 3)
    with pytest.raises(ConfigError, match="min_replicas 2 is above max_replicas 1"):
        JOB.changed({"http.gateways": {"min_replicas": 2, "max_replicas": 1}})


def test_placed_gateway_does_not_start_without_its_keys_file(tmp_path):
    (tmp_path / "keys").write_text("a key\n")
    plan = SimpleNamespace(endpoint="desk", keys=read_keys(str(tmp_path / "keys")), admin_keys=())
    model: Any = SimpleNamespace(plan=plan)
    (tmp_path / "keys").unlink()
    with pytest.raises(ConfigError, match=r"http\.api_keys_file: .*keys cannot be read on"):
        Gateway([model], Gateways(cpus_per_replica=1)).build_app()


def test_replica_on_two_nodes_needs_both_and_holds_them_in_a_placement_group(size, monkeypatch):
    resources = {"gpus_per_worker": 8, "accelerator_type": "H100", "label_selector": {"zone": "a"}}
    job = JOB.changed({"engine": {"name": "vllm", "nnodes": 2}, "resources": resources})
    node = NodeSpec(96, 8, accelerator_type="H100", labels={"zone": "a"})
    assert size(job, node, node)[0] == {"": 96}
    monkeypatch.setattr(capacity, "read_cluster_resources", lambda: SimpleNamespace(select=lambda _: offered))
    offered = SimpleNamespace(cpus=96, gpus=8, nodes=[node])
    with pytest.raises(CapacityError, match="2 replica nodes"):
        size(job, node)
    assert deployments._span_nodes(capacity.to_replica_needs(job, 96), 2) == {
        "placement_group_bundles": [{"CPU": 96, "GPU": 8, "accelerator_type:H100": 0.001}] * 2,
        "placement_group_bundle_label_selector": [{"zone": "a"}],
    }
