"""What nodes say of themselves."""

from __future__ import annotations

from dataclasses import replace

import pytest
import ray

from lmray.cli.preflight import look
from lmray.errors import CapacityError, RemoteError
from lmray.on_ray import resources
from lmray.on_ray.resources import cluster_machines
from lmray.resources.hardware import this_machine


@pytest.mark.parametrize("here", [True, False])
def test_every_node_says_what_it_offers(ray_cluster, monkeypatch, here):
    if not here:
        monkeypatch.setattr(resources, "_is_here", lambda facts: False)
    (machine,) = cluster_machines(on_gpu=False, speed_in="float32")
    assert (machine.cpus, machine.gpus) == (4, 0), "what Ray hands out, not what the machine has"
    assert machine.memory_bytes > 10**8 and machine.flops_per_s["float32"] > 1e6
    assert machine.libraries == this_machine().libraries
    assert look(on_gpu=False, cluster=True) == (replace(machine, flops_per_s={}),)


def test_a_node_that_does_not_answer_is_named(ray_cluster, monkeypatch):
    monkeypatch.setattr(resources, "PROBE_TIMEOUT_S", 0.0)
    monkeypatch.setattr(resources, "_is_here", lambda facts: False)
    with pytest.raises(RemoteError, match=r"node .* did not answer"):
        cluster_machines(on_gpu=False)


@pytest.mark.slow
def test_a_node_that_has_gone_meanwhile_is_left_out(ray_cluster, monkeypatch):
    (there,) = ray.nodes()
    gone = there | {"NodeID": "0" * 56, "NodeManagerAddress": "gone"}
    monkeypatch.setattr(ray, "nodes", lambda: [gone, there])
    assert [one.name for one in cluster_machines(on_gpu=False)] == [there["NodeManagerAddress"]]


@pytest.mark.slow  # what is said of such a machine is tested without Ray
def test_gpus_that_pytorch_was_not_built_for_are_refused(ray_cluster, monkeypatch):
    def with_gpu(facts, machine):
        return replace(machine, name="gpu-1", gpus=1.0, torch_gpus=False)

    monkeypatch.setattr(resources, "_offered", with_gpu)
    with pytest.raises(CapacityError, match=r"node gpu-1: offers 1 GPU\(s\), and its PyTorch was built without CUDA"):
        cluster_machines(on_gpu=True)
    assert cluster_machines(on_gpu=False)[0].name == "gpu-1"
