"""Probing the nodes' hardware."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest
import ray

from lmray.api.runner.checks import find_machines
from lmray.errors import CapacityError, RemoteError
from lmray.on_ray.capacity import node_probe, resources
from lmray.on_ray.capacity.resources import probe_machines
from lmray.scheduling.resources.hardware import get_local_machine
from tests.architecture.source import python


@pytest.mark.parametrize("here", [True, False])
def test_every_node_reports_its_hardware(ray_cluster, monkeypatch, here):
    if not here:
        monkeypatch.setattr(resources, "_is_this_node", lambda node: False)
    (machine,) = probe_machines(on_gpu=False, speed_in="float32")
    assert (machine.cpus, machine.gpus) == (4, 0), "logical resources, not physical ones"
    assert machine.memory_bytes > 10**8 and machine.flops_per_s["float32"] > 1e6
    assert machine.libraries == get_local_machine().libraries
    assert find_machines(on_gpu=False, cluster=True) == (replace(machine, flops_per_s={}),)


def test_node_is_inspected_again_only_if_its_description_may_have_changed(ray_cluster, monkeypatch):
    inspected = []

    def inspect(speed_in, on_gpu):
        inspected.append(speed_in)
        return replace(get_local_machine(), gpus=0, flops_per_s={speed_in: 1.0} if speed_in else {})

    def count_inspections(speed_in=None, on_gpu=False, num_gpus=0) -> int:
        inspected.clear()
        assert node_probe.probe_node(speed_in, on_gpu, num_gpus) == node_probe.probe_node(speed_in, on_gpu, num_gpus)
        return len(inspected)

    monkeypatch.setattr(node_probe, "inspect_machine", inspect)
    monkeypatch.setattr(node_probe, "NAMESPACE", b"of this test")
    assert count_inspections() == 1
    assert count_inspections("float32") == 2
    assert node_probe.probe_node(None, False, 0).flops_per_s == {}
    assert count_inspections(on_gpu=True, num_gpus=8) == 2, "PyTorch did not find the node's GPUs"

    changes = {
        "lmray.__version__": "another",
        "sys.executable": "/another/python",
        "lmray.on_ray.capacity.node_probe._identify_torch": lambda: ("reinstalled", 0),
        "lmray.on_ray.capacity.node_probe.list_installed": lambda: ("flash_attn",),
        "lmray.on_ray.capacity.node_probe.read_total_memory": lambda: 1,
        "ray.runtime_context.RuntimeContext.get_node_id": lambda context: "another",
        "ray.runtime_context.RuntimeContext.runtime_env": {"image_uri": "another"},
    }
    for name, value in changes.items():
        monkeypatch.setattr(name, value)
        assert count_inspections() == 1, name
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3")
    assert count_inspections() == 1


def test_probe_of_a_known_node_needs_no_torch():
    assert python("import sys, lmray.on_ray.capacity.node_probe; sys.exit('torch' in sys.modules)").returncode == 0


def test_unresponsive_node_is_named(ray_cluster, monkeypatch):
    monkeypatch.setattr(ray, "wait", lambda running, **options: ([], running))
    monkeypatch.setattr(resources, "_is_this_node", lambda node: False)
    with pytest.raises(RemoteError, match=r"node .* did not respond"):
        probe_machines(on_gpu=False)


def test_probe_that_is_slow_or_fails_gets_another_attempt(monkeypatch):
    probes, waits = [], []

    def start(*arguments):
        probes.append(len(probes))
        return probes[-1]

    def wait(running, **options):
        waits.append(running)
        return ([], running) if len(waits) == 1 else (running, [])

    monkeypatch.setattr(resources, "_is_this_node", lambda node: False)
    monkeypatch.setattr(resources, "_probe", SimpleNamespace(options=lambda **_: SimpleNamespace(remote=start)))
    monkeypatch.setattr(resources, "_get_probe_result", [None, "machine"].__getitem__)
    monkeypatch.setattr(ray, "wait", wait)
    assert resources._probe_nodes(
        [{"NodeID": "1" * 56, "NodeManagerAddress": "busy", "Resources": {}}], None, False
    ) == ["machine"]
    assert waits == [[0], [0], [1]], "a slow probe is awaited again, a failed one repeated"


@pytest.mark.slow
def test_vanished_node_is_left_out(ray_cluster, monkeypatch):
    (present,) = ray.nodes()
    gone = present | {"NodeID": "0" * 56, "NodeManagerAddress": "gone"}
    monkeypatch.setattr(ray, "nodes", lambda: [gone, present])
    assert [one.name for one in probe_machines(on_gpu=False)] == [present["NodeManagerAddress"]]


@pytest.mark.slow  # the message is tested without Ray
def test_gpus_without_cuda_in_pytorch_are_refused(ray_cluster, monkeypatch):
    def with_gpu(node, machine):
        return replace(machine, name="gpu-1", gpus=1.0, torch_gpus=False)

    monkeypatch.setattr(resources, "_apply_logical_resources", with_gpu)
    with pytest.raises(CapacityError, match=r"node gpu-1: offers 1 GPU\(s\), and its PyTorch was built without CUDA"):
        probe_machines(on_gpu=True)
    assert probe_machines(on_gpu=False)[0].name == "gpu-1"
