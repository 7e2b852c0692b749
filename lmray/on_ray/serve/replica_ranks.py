"""The rank of each of Ray Serve's replicas, and the leases of those above a minimum, from Ray Serve's details."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from lmray.on_ray.queue_state import list_lasting_applications, list_replica_parts, read_replica_request
from lmray.scheduling.preemption import Lease, Rank
from lmray.scheduling.queue import ResourceRequest

Tree = Mapping[str, Any]
"""A part of Ray Serve's details, which are JSON."""
DRAINING = "its own endpoint"
"""The `preempted_by` of a replica that stops for no claim."""


@dataclass
class ReplicaRanks:
    """The replicas of all endpoints."""

    ranks: dict[str, tuple[Rank, str]] = field(default_factory=dict)
    """The rank and the application of each replica, by its actor's name. A successor has its predecessor's name."""
    leases: list[Lease] = field(default_factory=list)
    successors: dict[str, tuple[str, ResourceRequest]] = field(default_factory=dict)
    """The replicas that a minimum lacks, and that Ray Serve will ask for once their predecessors have stopped. Each has
    its endpoint and its request, by its predecessor's name."""


def rank_replicas(details: Tree, groups: Sequence[Tree] = ()) -> ReplicaRanks:
    """`groups` are the placement groups, as for `parse_endpoints`."""
    applications: Mapping[str, Tree] = details.get("applications", {})
    bundles = {group["name"]: group["bundles"] for group in groups}
    lasting = [application for _, application in list_lasting_applications(applications)]
    found = ReplicaRanks()

    # In an update, the gateways move to another application of the model, and the earlier one is deleted afterwards.
    # If the new replicas wait, they wait for that.
    moved = set[str]()
    used_minimums: dict[str, int] = {}  # by model
    for name, application in applications.items():
        is_used = any(application is other for other in lasting)
        if is_used and _is_model(name, application):
            used_minimums[_strip_version(name)] = sum(map(_read_min_replicas, application["deployments"].values()))
            if _is_updating(application):
                moved.add(name.partition(":")[0])

    for name, application in applications.items():
        is_used = any(application is other for other in lasting)
        is_model = _is_model(name, application)
        endpoint = name.partition(":")[0] if is_model else name
        for deployment in application["deployments"].values():
            request = read_replica_request(deployment)
            if not any(request.size):
                continue
            ranks = {}
            if is_used:
                ranks = _rank_deployment(deployment)
            elif is_model and _is_updating(application):  # the gateways move to it once it runs
                ranks = _rank_deployment(deployment, old_minimum=used_minimums.get(_strip_version(name)))

            for replica in deployment["replicas"]:
                actor = replica["actor_name"]
                rank = ranks.get(actor, Rank.FURTHER)
                found.ranks[actor] = rank, name
                if not is_model or not replica.get("node_id"):  # other programs' applications never give way
                    continue

                parts = tuple(list_replica_parts(replica, request, bundles))
                kind = "first_replica" if rank == Rank.FIRST else "further_replica"
                lease = Lease(actor, endpoint, kind, parts, started_s=replica["start_time_s"], application=name)
                is_replaced = not is_used and endpoint in moved and replica["state"] == "RUNNING"
                if replica["state"] == "STOPPING" or is_replaced:
                    found.leases.append(replace(lease, preempted_by=DRAINING))
                elif is_used and rank != Rank.MINIMUM and not _is_updating(application):  # or the update would fail
                    found.leases.append(lease)

                if replica["state"] == "STOPPING" and rank == Rank.MINIMUM:
                    size = parts[0].request
                    whole = replace(request, cpus=size.cpus, gpus=size.gpus, memory_bytes=size.memory_bytes)
                    found.successors[actor] = endpoint, replace(whole, workers=len(parts), max_workers=len(parts))
    return found


def _is_model(name: str, application: Tree) -> bool:
    return ":" in name and application["route_prefix"] is None


def _is_updating(application: Tree) -> bool:
    return application["status"] == "DEPLOYING"


def _strip_version(name: str) -> str:
    """What stays of the name `ENDPOINT:MODEL:DIGEST[.MERGED:VERSION]` of a model's application in an update."""
    endpoint, _, rest = name.partition(":")
    model, _, rest = rest.partition(":")
    merged = rest.partition(".")[2].partition(":")[0]
    return f"{endpoint}:{model}:{merged}"


def _read_min_replicas(deployment: Tree) -> int:
    scaling = deployment["deployment_config"].get("autoscaling_config") or {}
    return scaling.get("min_replicas", deployment["target_num_replicas"])


def _rank_deployment(deployment: Tree, old_minimum: int | None = None) -> dict[str, Rank]:
    """The replicas that rank above further ones, by their actors' names. Running and old replicas come first. A replica
    that stops stands for its successor, if the minimum needs that.

    `old_minimum` is that of the model's earlier version, if this still gets the requests. On a full cluster an update
    lowers it by one to make room. The new version's replicas make up for that, and its other replicas are spares.
    """

    def order(replica: Tree) -> tuple[bool, bool, bool, float]:
        state = replica["state"]
        return state == "STOPPING", state != "RUNNING", not replica.get("node_id"), replica["start_time_s"]

    min_replicas = _read_min_replicas(deployment)
    replicas = sorted(deployment["replicas"], key=order)
    if min_replicas == 0 and old_minimum is None:
        return {replica["actor_name"]: Rank.FIRST for replica in replicas[:1]}
    num_lacking = max(0, min_replicas - (old_minimum or 0))
    return {replica["actor_name"]: Rank.MINIMUM for replica in replicas[:num_lacking]}
