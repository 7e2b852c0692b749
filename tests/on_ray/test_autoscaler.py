"""The autoscaler's node types, read from its config."""

from __future__ import annotations

import pytest

from lmray.on_ray import autoscaler
from lmray.scheduling.queue import NodeSpec

CONFIG = """
max_workers: 3
available_node_types:
  head: {resources: {CPU: 4}, max_workers: 0}
  cpu: {resources: {CPU: 8}}
  gpu: {resources: {CPU: 16, GPU: 4, "accelerator_type:L4": 1}, labels: {pool: a}, max_workers: 2}
"""


def test_node_types_of_a_ray_up_cluster(monkeypatch, tmp_path):
    path = tmp_path / "config.yaml"
    monkeypatch.setattr(autoscaler, "BOOTSTRAP_CONFIG", path)
    monkeypatch.delenv("RAY_CLUSTER_NAME", raising=False)
    assert autoscaler.read_node_types() == ()
    path.write_text(CONFIG)
    assert autoscaler.read_node_types() == ((NodeSpec(8), 3), (NodeSpec(16, 4, 0, "L4", {"pool": "a"}), 2))
    path.write_text("{max_workers: 3, available_node_types: {local.cluster.node: {resources: {}}}}")
    assert autoscaler.read_node_types() == (), "SSH hosts report their resources only after joining"
    path.write_text("available_node_types: [")
    assert autoscaler.read_node_types() == (), "then the autoscaler itself is asked"


def test_node_types_of_kuberay(monkeypatch, tmp_path):
    """Ray's own reader builds the config from a faked Kubernetes response."""
    container = {"resources": {"limits": {"cpu": "8", "memory": "8Gi", "nvidia.com/gpu": "2"}}}
    group = {"groupName": "gpu", "minReplicas": 0, "maxReplicas": 5, "rayStartParams": {}}
    group["template"] = {"spec": {"containers": [container]}}
    head = {"rayStartParams": {"num-cpus": "0"}, "template": group["template"]}
    cluster = {
        "metadata": {"namespace": "ml", "name": "models"},
        "spec": {"headGroupSpec": head, "workerGroupSpecs": [group]},
    }
    requests = []

    class Kubernetes:
        def __init__(self, namespace):
            requests.append(namespace)

        def get(self, path):
            requests.append(path)
            return cluster

    module = "ray.autoscaler._private.kuberay.autoscaling_config.node_provider.KubernetesHttpApiClient"
    monkeypatch.setattr(module, Kubernetes)
    monkeypatch.setattr(autoscaler, "BOOTSTRAP_CONFIG", tmp_path / "none")
    monkeypatch.setattr(autoscaler, "NAMESPACE_FILE", tmp_path / "namespace")
    (tmp_path / "namespace").write_text("ml")
    monkeypatch.setenv("RAY_CLUSTER_NAME", "models")
    assert autoscaler.read_node_types() == ((NodeSpec(8, 2, 8 * 2**30), 5),) and requests == [
        "ml",
        "rayclusters/models",
    ]


@pytest.mark.parametrize(
    ("text", "max_nodes"),
    [
        ("provider: {type: local, worker_ips: [a, b]}", 3),
        ("{provider: {type: local, worker_ips: [a, b]}, max_workers: 1}", 2),
        ("provider: {type: local, coordinator_address: a}", None),
        ("provider: {type: aws}", None),
        ("{}", None),
    ],
)
def test_only_a_list_of_hosts_limits_the_nodes(tmp_path, monkeypatch, text, max_nodes):
    (tmp_path / "config.yaml").write_text(text)
    monkeypatch.setattr(autoscaler, "BOOTSTRAP_CONFIG", tmp_path / "config.yaml")
    assert autoscaler.read_max_nodes() == max_nodes
