"""Whether a cluster has an autoscaler, and the autoscaler's node types."""

from __future__ import annotations

import json
from types import SimpleNamespace
from unittest import mock

import pytest
import requests as http

from lmray.on_ray.dashboard import autoscaler
from lmray.on_ray.dashboard.cluster_state import FIXED_FILE
from lmray.scheduling.queue import NodeSpec

CONFIG = """
max_workers: 3
available_node_types:
  head: {resources: {CPU: 4}, max_workers: 0}
  cpu: {resources: {CPU: 8}}
  gpu: {resources: {CPU: 16, GPU: 4, "accelerator_type:L4": 1}, labels: {pool: a}, max_workers: 2}
"""


@pytest.fixture(autouse=True)
def no_cached_answers(monkeypatch):
    monkeypatch.setattr(autoscaler, "_is_fixed_by_session", {})
    monkeypatch.setattr(autoscaler, "_node_types_by_cluster", {})


@pytest.fixture
def machine(monkeypatch):
    """A machine's command lines, and the GCS of a cluster whose monitor has written no report."""
    values = {b"session_name": b"session_1"}
    gcs = SimpleNamespace(internal_kv_get=lambda key, namespace: values.get(key))
    made = SimpleNamespace(commands=[None], values=values, gcs=gcs)

    def list_processes(attributes):
        return [SimpleNamespace(info={"cmdline": command}) for command in made.commands]

    monkeypatch.setattr(autoscaler.psutil, "process_iter", list_processes)
    monkeypatch.setattr(autoscaler, "read_node_types", tuple)
    return made


@pytest.mark.parametrize(
    ("session", "options", "is_fixed"),
    [("session_1", [], True), ("session_1", ["--autoscaling-config=/c.yaml"], False), ("session_2", [], False)],
)
def test_the_head_knows_its_own_read_only_monitor(machine, tmp_path, session, options, is_fixed):
    logs = tmp_path / session
    logs.mkdir()
    machine.commands.append(["/ray/gcs_server", "--session-name=session_1"])
    machine.commands.append(["python", "-u", "/ray/autoscaler/v2/monitor.py", f"--logs-dir={logs}", *options])

    assert autoscaler.read_autoscaler(machine.gcs).is_autoscaled != is_fixed
    assert (logs / FIXED_FILE).exists() == is_fixed


def test_another_node_asks_the_head_once_and_heeds_a_later_report(machine, monkeypatch):
    ask = mock.Mock(side_effect=OSError)
    monkeypatch.setattr(autoscaler, "_ask_head", ask)
    assert autoscaler.read_autoscaler(machine.gcs).is_autoscaled
    assert autoscaler.read_autoscaler(machine.gcs).is_autoscaled
    assert ask.call_count == 1

    report = {"autoscaler_report": {"node_type_mapping": {"80": "node_80"}}}
    machine.values[b"__autoscaling_status"] = json.dumps(report).encode()
    assert not autoscaler.read_autoscaler(machine.gcs).is_autoscaled


def test_an_answer_expires(machine, monkeypatch):
    monkeypatch.setattr(autoscaler, "CACHE_S", 0.0)
    monkeypatch.setattr(autoscaler, "_ask_head", mock.Mock(side_effect=[False, True, OSError]))
    assert [autoscaler.read_autoscaler(machine.gcs).is_autoscaled for _ in range(3)] == [True, False, False]


def test_a_refusal_of_kubernetes_is_neither_retried_nor_asked_for_again(monkeypatch, tmp_path):
    kubernetes = mock.Mock()
    kubernetes.get.side_effect = http.HTTPError("403")
    module = "ray.autoscaler._private.kuberay.autoscaling_config.node_provider.KubernetesHttpApiClient"
    monkeypatch.setattr(module, lambda namespace: kubernetes)
    monkeypatch.setattr(autoscaler, "BOOTSTRAP_CONFIG", tmp_path / "none")
    monkeypatch.setattr(autoscaler, "NAMESPACE_FILE", tmp_path / "namespace")
    (tmp_path / "namespace").write_text("ml")
    monkeypatch.setenv("RAY_CLUSTER_NAME", "models")

    assert autoscaler.read_node_types() == autoscaler.read_node_types() == ()
    assert kubernetes.get.call_count == 1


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
    monkeypatch.setattr(autoscaler, "BOOTSTRAP_CONFIG", tmp_path / "config.yaml")
    (tmp_path / "config.yaml").write_text("{}\n")  # as in the image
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
