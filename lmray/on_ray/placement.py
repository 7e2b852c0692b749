"""A worker's needs in Ray's terms, and how many workers the cluster has room for now.

Imports no torch: Ray Train's controller runs this too.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup, placement_group_table, remove_placement_group

from lmray.on_ray.cluster_state import ACCELERATOR_PREFIX, to_machine
from lmray.on_ray.private import get_available_resources
from lmray.scheduling.queue import Needs

MARKER_SHARE = 0.001
"""What Ray takes of a resource that only marks a node."""


def to_bundle(own: Needs) -> dict[str, float]:
    """One worker as a bundle of a placement group; with one core where `own` names no number."""
    bundle = {"CPU": own.cpus or 1, "GPU": own.gpus, "memory": own.memory_bytes}
    if own.accelerator_type:
        bundle[ACCELERATOR_PREFIX + own.accelerator_type] = MARKER_SHARE
    return {name: amount for name, amount in bundle.items() if amount}


def to_options(own: Needs) -> dict[str, Any]:
    """One worker as the options of a task or an actor."""
    options = {"num_cpus": own.cpus or 1, "num_gpus": own.gpus, "memory": own.memory_bytes}
    options |= {"accelerator_type": own.accelerator_type, "label_selector": dict(own.label_selector)}
    return {name: value for name, value in options.items() if value}


def get_own_groups() -> dict[str, dict[str, Any]]:
    """The placement groups of this Ray job that are not removed, by id, which ends with the job's."""
    job_id, groups = ray.get_runtime_context().get_job_id(), placement_group_table().items()
    return {id: facts for id, facts in groups if id.endswith(job_id) and facts["state"] != "REMOVED"}


def free_bundles(taken: set[str]) -> None:
    """Removes this Ray job's placement groups other than `taken`. Those of a killed controller would stay otherwise,
    and after a few deaths no worker would fit."""
    for id in get_own_groups().keys() - taken:
        remove_placement_group(PlacementGroup(ray.PlacementGroupID(bytes.fromhex(id))))


def count_workers(own: Needs) -> int:
    """How many workers fit into what is free now, and into what this Ray job's placement groups hold."""
    free = {node_id: Counter(resources) for node_id, resources in get_available_resources().items()}
    for group in get_own_groups().values():
        for index, node_id in group["bundles_to_node_id"].items():
            if node_id in free:
                free[node_id].update(group["bundles"][index])
    count = 0
    for node in ray.nodes():
        if node["Alive"] and node["NodeID"] in free:
            left, whole = to_machine(free[node["NodeID"]]), to_machine(node["Resources"], node.get("Labels"))
            count += own.count_workers(replace(whole, cpus=left.cpus, gpus=left.gpus, memory_bytes=left.memory_bytes))
    return count
