"""Every shipped GPU job on every shipped overlay, by the queue's functions: it fits, or is refused with the cause."""

from __future__ import annotations

from dataclasses import replace
from functools import cache

import pytest

from lmray.errors import CapacityError
from lmray.job import load
from lmray.on_ray.dashboard.cluster_state import to_node_spec
from lmray.on_ray.jobs.queue import check_fits
from lmray.scheduling.admission import QueuedJob, QueueState, count_max_drivers
from lmray.scheduling.queue import Cluster, ResourceRequest
from tests.architecture.source import ROOT
from tests.unit.cluster.manifests import KUBERAY, WITH_RAY, bytes_of, clusters, composed
from tests.unit.scheduling.waits import find_wait


def to_node(group):
    limits = group["template"]["spec"]["containers"][0]["resources"]["limits"]
    resources = {name: float(amount) for name, amount in group.get("resources", {}).items()}
    resources["CPU"] = int(group["rayStartParams"].get("num-cpus", limits["cpu"]))
    resources |= {"GPU": int(limits.get("nvidia.com/gpu", 0)), "memory": bytes_of(limits["memory"])}
    return to_node_spec(resources, group.get("labels"))


@cache
def read_overlay(name):
    """The cluster before its first worker pod has started."""
    (spec,) = clusters(composed(KUBERAY / name))
    head = replace(to_node(spec["headGroupSpec"]), is_head=True)
    node_types = tuple((to_node(group), group["maxReplicas"]) for group in spec["workerGroupSpecs"])
    return Cluster((head,), node_types, is_autoscaled=True)


@cache
def read_gpu_requests():
    requests = {str(path.relative_to(ROOT)): load(path).request_resources() for path in ROOT.glob("configs/*/*.yaml")}
    return {name: request for name, request in requests.items() if request.gpus and not request.is_gpu_optional}


@pytest.mark.parametrize("overlay", WITH_RAY)
def test_a_gpu_job_starts_or_is_refused_with_the_cause(overlay):
    cluster = read_overlay(overlay)
    assert len(read_gpu_requests()) > 20
    for name, request in read_gpu_requests().items():
        nodes = [node for node in cluster.list_possible_nodes() if request.selects(node)]
        if sum(node.gpus // request.gpus for node in nodes) >= request.workers:
            check_fits(request, cluster)
            assert find_wait(QueuedJob(name, request), QueueState((), cluster)) is None, name
            continue

        with pytest.raises(CapacityError) as refusal:
            check_fits(request, cluster)
        assert f"{request.accelerator_type or ''} GPU" in refusal.value.found, name
        assert f"{request.workers} worker" in refusal.value.found, name
        assert all(node.accelerator_type in refusal.value.allowed for node, _ in cluster.node_types if node.gpus), name


@pytest.mark.parametrize("overlay", WITH_RAY)
def test_the_head_holds_a_driver_for_every_gpu(overlay):
    cluster = read_overlay(overlay)
    assert count_max_drivers(cluster) >= max(1, sum(node.gpus for node in cluster.list_possible_nodes()))


@pytest.mark.parametrize(("overlay", "num_gpus"), [("cpu", 0), ("gpu", 1), ("gpu-8x", 1)])
def test_eight_workers_with_auto_fit_and_take_the_gpus_that_can_be_added(overlay, num_gpus):
    request = ResourceRequest(8, 8, None, 1, is_gpu_optional=True)
    check_fits(request, read_overlay(overlay))
    assert request.resolve_gpus(read_overlay(overlay)).gpus == num_gpus
