"""Probes the hardware of the cluster's nodes: Ray itself knows neither GPU memory nor speed."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import ray
import torch
from ray.exceptions import RayError, RayTaskError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from lmray.common.logs import get_logger
from lmray.errors import CapacityError, RemoteError
from lmray.job import Resources
from lmray.on_ray.capacity.node_probe import inspect_machine, probe_node
from lmray.on_ray.capacity.reservation import has_nodes, reserve
from lmray.on_ray.cluster import check_resources, read_cluster
from lmray.on_ray.jobs.queue import check_fits
from lmray.on_ray.placement import list_live_nodes
from lmray.on_ray.private import KEEP_GPUS_VISIBLE_VARIABLE
from lmray.on_ray.runtime_env import get_setup_timeout_s, read_own_runtime_env
from lmray.scheduling.queue import ResourceRequest, to_request
from lmray.scheduling.resources.capacity import count_fitting_workers
from lmray.scheduling.resources.cuda import format_cuda_install_command
from lmray.scheduling.resources.hardware import Machine

logger = get_logger(__name__)
PROBE_TIMEOUT_S = 60.0
PROBE_ATTEMPTS = 3
"""A node's first probe imports torch, which can take minutes on a busy node."""


def survey_machines(resources: Resources, *, speed_in: str | None = None) -> tuple[Machine, ...]:
    """The nodes that a job would run on, for a check. If an autoscaler has yet to add them, one stands in for all."""
    request = to_request(resources)
    cluster = read_cluster()
    probe = partial(probe_machines, on_gpu=request.gpus > 0, speed_in=speed_in, resources=resources)
    if has_nodes(request, cluster):
        return probe()

    if cluster.is_autoscaled:
        check_fits(request, cluster)
    else:
        check_resources(resources)

    # If no node fits even one worker, a reservation makes the autoscaler add one to probe.
    single = replace(request, workers=1, max_workers=1)
    with nullcontext() if has_nodes(single, cluster) else reserve(single, check=lambda: check_resources(resources)):
        machines = list(probe())

    count = partial(count_fitting_workers, cpus=request.cpus or 1, gpus=request.gpus, memory_bytes=request.memory_bytes)
    largest = max(machines, key=lambda machine: count([machine]))
    workers_per_node = max(1, count([largest]))
    num_missing_workers = request.workers - count(machines)
    stand_ins = [replace(largest, name="to be added")] * math.ceil(num_missing_workers / workers_per_node)
    return (*machines, *stand_ins)


def probe_machines(
    *, on_gpu: bool, speed_in: str | None = None, resources: Resources | None = None
) -> tuple[Machine, ...]:
    """The nodes that can run a worker of `resources`, in a stable order, without those that are gone or unresponsive.
    `speed_in`: the dtype whose speed is needed (`float32`, `bfloat16`, or `auto` for the fastest). Raises RemoteError
    if no node responds, CapacityError if a node's GPUs are unusable."""
    live = [(node, total) for node, total in list_live_nodes() if total.cpus]
    live = [(node, total) for node, total in live if on_gpu and total.gpus] or live
    request = ResourceRequest() if resources is None else to_request(resources)
    nodes = [node for node, total in live if request.count_workers(total)] or [node for node, _ in live]
    cwd = os.getcwd()
    replies = zip(nodes, _probe_nodes(nodes, speed_in, on_gpu), strict=True)
    os.chdir(cwd)  # a second node on this machine unpacks a submitted job's working directory again, in the same place
    machines = [_apply_logical_resources(node, machine) for node, machine in replies if machine is not None]
    if nodes and not machines:
        names = ", ".join(node["NodeManagerAddress"] for node in nodes)
        hint = "the cluster may be overloaded; `ray status` shows it"
        found = f"did not respond in {PROBE_ATTEMPTS} attempts of {PROBE_TIMEOUT_S:.0f} s"
        raise RemoteError(f"node {names}", found, hint=hint)
    for machine in machines:
        _check_gpus(machine, on_gpu=on_gpu)
    return tuple(sorted(machines, key=lambda machine: machine.name))


def _probe_nodes(nodes: Sequence[dict], speed_in: str | None, on_gpu: bool) -> list[Machine | None]:
    """Each node's hardware; None for one that does not respond."""
    if len(nodes) == 1 and _is_this_node(nodes[0]) and (not on_gpu or torch.cuda.is_available()):
        return [inspect_machine(speed_in, on_gpu)]  # avoids a process that imports torch
    # No GPU is requested, since all may be taken; a cluster may hide the GPUs from such tasks.
    runtime_env = {"env_vars": {KEEP_GPUS_VISIBLE_VARIABLE: "1"}}
    options: Any = {"num_cpus": 0} | ({"runtime_env": runtime_env} if on_gpu else {})

    def start_probe(node: dict) -> ray.ObjectRef:
        pin = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
        num_gpus = node["Resources"].get("GPU", 0.0)
        return _probe.options(**options, scheduling_strategy=pin).remote(speed_in, on_gpu, num_gpus)

    machines: list[Machine | None] = [None] * len(nodes)
    running: dict[int, ray.ObjectRef] = {}
    for attempt in range(1, PROBE_ATTEMPTS + 1):
        # A probe that failed is repeated. A slow one gets more time instead: another would only add to the load.
        for index, node in enumerate(nodes):
            if machines[index] is None and index not in running:
                running[index] = start_probe(node)
        if not running:
            break

        timeout_s = PROBE_TIMEOUT_S
        if attempt == 1:  # a node that has just been added first installs the job's packages
            timeout_s += get_setup_timeout_s(read_own_runtime_env())
        ready, _ = ray.wait(list(running.values()), num_returns=len(running), timeout=timeout_s)
        for index, probe in list(running.items()):
            if probe in ready:
                machines[index] = _get_probe_result(running.pop(index))
            else:
                outcome = "it is left out of the plan" if attempt == PROBE_ATTEMPTS else "waiting for it again"
                logger.warning(f"node {nodes[index]['NodeManagerAddress']} did not respond; {outcome}")
    return machines


def _get_probe_result(probe: ray.ObjectRef) -> Machine | None:
    try:
        return ray.get(probe)
    except RayTaskError:  # raised by lmray's own code
        raise
    except RayError:  # the node is draining, or has gone since it was listed
        return None


def _is_this_node(node: dict) -> bool:
    return node["NodeID"] == ray.get_runtime_context().get_node_id()


def _apply_logical_resources(node: dict, machine: Machine) -> Machine:
    """`machine` with the node's logical cores and GPUs, which may be fewer than the physical ones."""
    logical = node["Resources"]
    return replace(machine, name=node["NodeManagerAddress"], cpus=logical.get("CPU", 0.0), gpus=logical.get("GPU", 0.0))


def _check_gpus(machine: Machine, *, on_gpu: bool) -> None:
    if on_gpu and machine.gpus and not machine.torch_gpus:
        found = f"offers {machine.gpus:g} GPU(s), and its PyTorch was built without CUDA"
        raise CapacityError(f"node {machine.name}", found, hint=f"there: {format_cuda_install_command()}")


@ray.remote(max_retries=1)
def _probe(speed_in: str | None, on_gpu: bool, num_gpus: float) -> Machine:
    return probe_node(speed_in, on_gpu, num_gpus)
