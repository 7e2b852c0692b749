"""What the nodes of the connected cluster offer, asked of each: Ray itself knows no sizes of GPUs and no speeds."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import ray
import torch
from ray.exceptions import RayError, RayTaskError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from lmray.errors import CapacityError, RemoteError
from lmray.job import Resources
from lmray.models.precision import measured
from lmray.on_ray.cluster import check_resources, read_cluster
from lmray.on_ray.cluster_state import to_machine
from lmray.on_ray.jobs.supervisor import check_fits
from lmray.on_ray.private import KEEP_GPUS_VISIBLE_VARIABLE
from lmray.on_ray.reservation import has_nodes, reserve
from lmray.resources.capacity import room_for
from lmray.resources.cuda import with_cuda
from lmray.resources.hardware import Machine, this_machine
from lmray.scheduling.queue import Needs, to_needs

PROBE_TIMEOUT_S = 60.0


def survey_machines(resources: Resources, *, speed_in: str | None = None) -> tuple[Machine, ...]:
    """The nodes that a job would run on, for a check. Where an autoscaler has yet to add them, it is asked for one,
    which stands for the others. Raises what `cluster_machines` and `reserve` raise."""
    own, cluster = to_needs(resources), read_cluster()
    how: dict[str, Any] = {"on_gpu": own.gpus > 0, "speed_in": speed_in, "resources": resources}
    if has_nodes(own, cluster):
        return cluster_machines(**how)
    check_fits(own, cluster) if cluster.grows else check_resources(resources)
    one = replace(own, workers=1, most=1)
    with nullcontext() if has_nodes(one, cluster) else reserve(one, check=lambda: check_resources(resources)):
        machines = list(cluster_machines(**how))
    size: dict[str, Any] = {"cpus": own.cpus or 1, "gpus": own.gpus, "memory_bytes": own.memory_bytes}
    model = max(machines, key=lambda machine: room_for([machine], **size))
    each, missing = max(1, room_for([model], **size)), own.workers - room_for(machines, **size)
    return (*machines, *[replace(model, name="to be added")] * -(-missing // each))


def cluster_machines(
    *, on_gpu: bool, speed_in: str | None = None, resources: Resources | None = None
) -> tuple[Machine, ...]:
    """Every node that can run a worker of `resources`, `on_gpu` those with GPUs, in a stable order; with its speed in
    `speed_in` (`float32`, `bfloat16`, or `auto`: what it is fast in), where that is asked. One that has gone meanwhile
    is left out, and one that is silent, which people are told.

    Raises RemoteError where no node answers, CapacityError where the GPUs of one cannot be used.
    """
    nodes = [facts for facts in ray.nodes() if facts["Alive"] and facts["Resources"].get("CPU")]
    nodes = [facts for facts in nodes if on_gpu and facts["Resources"].get("GPU")] or nodes
    own = Needs() if resources is None else to_needs(resources)
    nodes = [
        facts for facts in nodes if own.count_workers(to_machine(facts["Resources"], facts.get("Labels")))
    ] or nodes
    cwd, answers = os.getcwd(), zip(nodes, _asked(nodes, speed_in, on_gpu), strict=True)
    os.chdir(cwd)  # a second node on this machine unpacks a submitted job's working directory again, in the same place
    found = [_offered(facts, machine) for facts, machine in answers if machine is not None]
    if nodes and not found:
        names = ", ".join(facts["NodeManagerAddress"] for facts in nodes)
        hint = "the cluster may be overloaded; `ray status` shows it"
        raise RemoteError(f"node {names}", f"did not answer in {PROBE_TIMEOUT_S:.0f} s", hint=hint)
    for machine in found:
        _check_gpus(machine, on_gpu=on_gpu)
    return tuple(sorted(found, key=lambda one: one.name))


def _asked(nodes: Sequence[dict], speed_in: str | None, on_gpu: bool) -> list[Machine | None]:
    """What each of `nodes` says; None where it says nothing."""
    if len(nodes) == 1 and _is_here(nodes[0]) and (not on_gpu or torch.cuda.is_available()):
        return [_look(speed_in, on_gpu)]  # spares a process that imports torch
    # Without a share of a GPU, which may be taken; a cluster may hide the GPUs from such tasks.
    how: Any = {"num_cpus": 0} | ({"runtime_env": {"env_vars": {KEEP_GPUS_VISIBLE_VARIABLE: "1"}}} if on_gpu else {})
    probes = [_probe.options(**how, scheduling_strategy=_there(facts)).remote(speed_in, on_gpu) for facts in nodes]
    _, waiting = ray.wait(probes, num_returns=len(probes), timeout=PROBE_TIMEOUT_S)
    for facts, probe in zip(nodes, probes, strict=True):
        if probe in waiting:
            name = facts["NodeManagerAddress"]
            print(f"warning: node {name} did not answer, and is not planned with", file=sys.stderr, flush=True)
    return [None if probe in waiting else _answer(probe) for probe in probes]


def _answer(probe: ray.ObjectRef) -> Machine | None:
    try:
        return ray.get(probe)
    except RayTaskError:  # of lmray's own code
        raise
    except RayError:  # the node is being drained, or has gone since Ray was asked for its nodes
        return None


def _is_here(facts: dict) -> bool:
    return facts["NodeID"] == ray.get_runtime_context().get_node_id()


def _there(facts: dict) -> NodeAffinitySchedulingStrategy:
    return NodeAffinitySchedulingStrategy(facts["NodeID"], soft=False)


def _offered(facts: dict, machine: Machine) -> Machine:
    """`machine` with the cores and GPUs that Ray hands out, which need not be all."""
    offered = facts["Resources"]
    return replace(
        machine,
        name=facts["NodeManagerAddress"],
        cpus=offered.get("CPU", 0.0),
        gpus=offered.get("GPU", 0.0),
    )


def _check_gpus(machine: Machine, *, on_gpu: bool) -> None:
    if on_gpu and machine.gpus and not machine.torch_gpus:
        found = f"offers {machine.gpus:g} GPU(s), and its PyTorch was built without CUDA"
        raise CapacityError(f"node {machine.name}", found, hint=f"there: {with_cuda()}")


@ray.remote(max_retries=1)
def _probe(speed_in: str | None, on_gpu: bool) -> Machine:
    return _look(speed_in, on_gpu)


def _look(speed_in: str | None, on_gpu: bool) -> Machine:
    return measured(this_machine(), speed_in, on_gpu=on_gpu) if speed_in else this_machine()
