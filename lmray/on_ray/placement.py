"""Resource requests as Ray's bundles and options, and free capacity. Imports no torch: the controller runs this."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup, placement_group_table, remove_placement_group

from lmray.on_ray.dashboard.cluster_state import ACCELERATOR_PREFIX, to_node_spec
from lmray.on_ray.dashboard.queue_state import to_worker_request
from lmray.on_ray.private import get_available_resources
from lmray.scheduling.endpoints import Replica
from lmray.scheduling.queue import NodeSpec, ResourceRequest

MARKER_SHARE = 0.001
"""The amount that Ray takes of a resource that only marks a node."""


def list_live_nodes() -> list[tuple[dict[str, Any], NodeSpec]]:
    """Ray's record of each live node, with its total resources."""
    return [(node, to_node_spec(node["Resources"], node.get("Labels"))) for node in ray.nodes() if node["Alive"]]


def to_bundle(request: ResourceRequest) -> dict[str, float]:
    """One worker as a placement group bundle; one core by default."""
    bundle = {"CPU": request.cpus or 1, "GPU": request.gpus, "memory": request.memory_bytes}
    if request.accelerator_type:
        bundle[ACCELERATOR_PREFIX + request.accelerator_type] = MARKER_SHARE
    return {name: amount for name, amount in bundle.items() if amount}


def to_options(request: ResourceRequest) -> dict[str, Any]:
    """One worker as the options of a task or an actor."""
    options = {"num_cpus": request.cpus or 1, "num_gpus": request.gpus, "memory": request.memory_bytes}
    options |= {"accelerator_type": request.accelerator_type, "label_selector": dict(request.label_selector)}
    return {name: value for name, value in options.items() if value}


def get_own_groups() -> dict[str, dict[str, Any]]:
    """This Ray job's live placement groups by id, which ends with the job's id."""
    job_id = ray.get_runtime_context().get_job_id()
    groups = placement_group_table().items()
    return {id: group for id, group in groups if id.endswith(job_id) and group["state"] != "REMOVED"}


def list_group_workers(group: Mapping[str, Any]) -> list[Replica]:
    """What a row of `placement_group_table` holds, bundle by bundle; nothing unless the group is placed."""
    if group["state"] != "CREATED":
        return []
    nodes = group["bundles_to_node_id"]
    return [Replica(to_worker_request(bundle), nodes[index]) for index, bundle in sorted(group["bundles"].items())]


def read_free_nodes() -> dict[str, NodeSpec]:
    """Each live node by its id, with its free resources in place of the total ones."""
    available = get_available_resources()
    nodes = {}
    for node, total in list_live_nodes():
        left = to_node_spec(available.get(node["NodeID"], {}))
        nodes[node["NodeID"]] = replace(total, cpus=left.cpus, gpus=left.gpus, memory_bytes=left.memory_bytes)
    return nodes


def remove_leaked_groups(existing: set[str]) -> None:
    """Removes this Ray job's placement groups except `existing`: those of a killed controller would leak."""
    for id in get_own_groups().keys() - existing:
        remove_placement_group(PlacementGroup(ray.PlacementGroupID(bytes.fromhex(id))))


def count_workers(request: ResourceRequest) -> int:
    """Number of workers that fit into the free resources plus those of this Ray job's placement groups."""
    free = {node_id: Counter(resources) for node_id, resources in get_available_resources().items()}
    for group in get_own_groups().values():
        for index, node_id in group["bundles_to_node_id"].items():
            if node_id in free:
                free[node_id].update(group["bundles"][index])
    count = 0
    for node, total in list_live_nodes():
        if node["NodeID"] in free:
            left = to_node_spec(free[node["NodeID"]])
            available = replace(total, cpus=left.cpus, gpus=left.gpus, memory_bytes=left.memory_bytes)
            count += request.count_workers(available)
    return count
