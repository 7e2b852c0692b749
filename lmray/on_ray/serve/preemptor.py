"""An endpoint's side of preemption: its driver sees which replicas wait, and frees what `allocate` grants them.

A job's lease ends by a notice. Another endpoint's replica ends by a hold in this endpoint's post, which Ray Serve's
controller obeys (`lmray.on_ray.serve.controller`).
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

from ray.util.placement_group import placement_group_table

from lmray.on_ray import private
from lmray.on_ray.capacity.claimant import Claimant
from lmray.on_ray.dashboard.queue_state import (
    list_deployments,
    list_lasting_applications,
    list_replica_parts,
    read_replica_request,
    to_worker_request,
)
from lmray.on_ray.leasing import lease_board
from lmray.on_ray.leasing.lease_board import EndpointPost
from lmray.on_ray.leasing.leases import keep_posting
from lmray.scheduling.allocation import Allocation
from lmray.scheduling.preemption import Lease, PendingReplica, Rank, ReplicaWait
from lmray.scheduling.queue import ResourceRequest

POLL_S = 1.0
SPARE_WAIT_S = 120.0
"""How long a rolling update would rather wait for a job's minimum running time than do without a spare replica."""
MINIMUM_RESERVATION = "reservation of a minimum"
"""The name under which a new endpoint waits for its minimum replicas. Any other reservation is for a first replica."""
_running = set["Preemptor"]()
"""The preemptors of this process."""

ListWaiting = Callable[[], Mapping[str, ResourceRequest]]
"""Returns the requests of an endpoint's waiting replicas, each under a name that stays while the replica waits."""

Tree = Mapping[str, Any]
"""A part of Ray Serve's details, which are JSON."""
DRAINING = "its own endpoint"
"""The `preempted_by` of a replica that stops for no claim."""


class Preemptor:
    """Frees resources for the replicas of one endpoint. While `keeps_room` returns True, others stay away from what has
    been freed even if no replica waits."""

    def __init__(
        self,
        endpoint: str,
        list_waiting: ListWaiting,
        *,
        keeps_room: Callable[[], bool] = lambda: False,
        clock: Callable[[], float] = time.time,
        on_waits: Callable[[Mapping[str, ReplicaWait]], None] = lambda waits: None,
    ):
        self._endpoint = endpoint
        self._list_waiting = list_waiting
        self._keeps_room = keeps_room
        self._clock = clock
        self._on_waits = on_waits
        """Called after each poll with the wait of each application's first waiting replica, by the application's
        name. The name is empty while a new endpoint waits for the nodes of its first replicas."""
        self._claimant = Claimant(endpoint, clock)
        self._post_id = lease_board.make_post_id()
        self._post = EndpointPost()
        self._since_s: dict[str, float] = {}
        self._draining: list[Lease] = []
        """The replicas that were about to stop at the last poll."""

    @contextmanager
    def run(self) -> Iterator[None]:
        """Polls in a thread within the block."""
        loss = f"no job gives way to endpoint `{self._endpoint}`"
        _running.add(self)
        try:
            with keep_posting(self._post_id, self.poll, interval_s=POLL_S, loss=loss):
                yield
        finally:
            _running.discard(self)

    def poll(self) -> None:
        waits = {}
        try:
            waits = self._preempt()
        except Exception:
            self._publish(EndpointPost())  # or all jobs would go on waiting for this endpoint
            raise
        finally:
            self._on_waits(waits)

    def _preempt(self) -> dict[str, ReplicaWait]:
        waiting = self._list_waiting()
        now_s = self._clock()
        self._since_s = {name: self._since_s.get(name, now_s) for name in waiting}
        if not waiting:
            self._claimant.forget()
            keeps_room = (self._post.is_preempting or bool(self._post.holds)) and self._keeps_room()
            self._publish(replace(self._post, pending=()) if keeps_room else EndpointPost())
            return {}

        details = private.read_serve_details()
        replicas = _rank_replicas(details)
        replicas.leases += self._recall_deleted(details, replicas.leases)
        pending = [self._to_claim(name, request, replicas) for name, request in waiting.items()]
        others = [replica for replica in lease_board.read_pending_replicas() if replica.endpoint != self._endpoint]
        can_hold = _can_hold_replicas()
        leases = [lease for lease in replicas.leases if can_hold or lease.preempted_by]
        allocation = self._claimant.allocate([*pending, *others], leases)

        preemptions = [one for one in allocation.preemptions if one.endpoint == self._endpoint]
        granted = [replica for replica in pending if replica in allocation.granted]
        is_preempting = bool(granted) and (bool(preemptions) or self._claimant.has_ending_leases)
        self._publish(replace(self._post, pending=tuple(pending), is_preempting=is_preempting))
        ended = self._claimant.give_notices([one.lease for one in preemptions])
        holds = self._extend_holds(granted, ended, allocation) if can_hold else {}
        self._publish(replace(self._post, holds=holds))

        waits: dict[str, ReplicaWait] = {}
        for replica in sorted(pending, key=lambda replica: replica.rank):
            if replica.name not in replicas.successors:
                waits.setdefault(replica.application, allocation.claim_waits[replica])
        return waits

    def _recall_deleted(self, details: Tree, leases: Sequence[Lease]) -> list[Lease]:
        """Ray Serve lists no replica of an application that it deletes, although such replicas still drain."""
        deleting = {name for name, one in details.get("applications", {}).items() if one["status"] == "DELETING"}
        listed = {lease.id for lease in leases}
        unlisted = [lease for lease in self._draining if lease.application in deleting and lease.id not in listed]
        self._draining = [*unlisted, *(lease for lease in leases if lease.preempted_by)]
        return unlisted

    def _to_claim(self, name: str, request: ResourceRequest, replicas: ReplicaRanks) -> PendingReplica:
        of_reservation = Rank.MINIMUM if name == MINIMUM_RESERVATION else Rank.FIRST
        rank, application = replicas.ranks.get(name, (of_reservation, ""))
        return PendingReplica(self._endpoint, request, self._since_s[name], rank, application, name)

    def _extend_holds(
        self, granted: Sequence[PendingReplica], ended: Sequence[Lease], allocation: Allocation
    ) -> dict[str, tuple[str, ...]]:
        """A hold lasts while a replica that could have caused it has a grant. Ray Serve would otherwise ask for the
        stopped replica again at once, and Ray might prefer that request."""
        first_rank = min((replica.rank for replica in granted), default=Rank.FURTHER)
        if first_rank == Rank.FURTHER:
            return {}

        stops = [(lease.application, lease.id) for lease in ended if lease.application]
        for claim in allocation.withheld:
            # Only a model's application has a colon. The gateways are left alone.
            if isinstance(claim, PendingReplica) and claim.rank > first_rank and ":" in claim.application:
                stops.append((claim.application, claim.name))

        holds = dict(self._post.holds)
        for application, actor in stops:
            holds[application] = tuple(sorted({actor, *holds.get(application, ())}))
        return holds

    def _publish(self, post: EndpointPost) -> None:
        if post != EndpointPost():
            lease_board.write_post(self._post_id, post)
        elif self._post != post:
            lease_board.remove_post(self._post_id)
        self._post = post


def _rank_replicas(details: Tree) -> ReplicaRanks:
    """`rank_replicas` on the connected cluster."""
    if not details:  # Ray Serve is not running
        return ReplicaRanks()

    groups = []
    for group in placement_group_table().values():
        if group["state"] == "CREATED":
            nodes = group["bundles_to_node_id"]
            bundles = [{"unit_resources": one, "node_id": nodes[index]} for index, one in group["bundles"].items()]
            groups.append({"name": group["name"], "bundles": bundles})
    return rank_replicas(details, groups)


def _can_hold_replicas() -> bool:
    try:
        controller = private.get_serve_controller()
    except ValueError:  # Ray Serve is not running
        return False
    return lease_board.is_controller_announced(private.get_actor_id(controller))


def can_free(request: ResourceRequest) -> bool:
    """Whether jobs would soon give way to replicas with this request. False without a driver that asks them to."""
    if not _running or not lease_board.read_leases():
        return False
    replica = PendingReplica("", request, since_s=-math.inf, rank=Rank.FURTHER)
    return bool(Claimant("").allocate([replica], ahead_s=SPARE_WAIT_S).preemptions)


def list_waiting_replicas(endpoint: str) -> dict[str, ResourceRequest]:
    """The endpoint's replicas and gateways that wait for resources, by their actors' names."""
    shapes, groups = private.read_unmet_demand()
    demand = Counter[ResourceRequest]()
    for resources, count in shapes:
        demand[to_worker_request(resources)] += count
    # Ray Serve's details are expensive, so they are read only if something waits.
    has_demand = bool(groups) or any(count and any(request.size) for request, count in demand.items())
    if not has_demand:
        return {}

    details = private.read_serve_details()
    unplaced = []
    for name, deployment in list_deployments(details):
        for replica in deployment["replicas"]:
            if replica["state"] == "STARTING" and not replica.get("node_id"):
                unplaced.append((replica["start_time_s"], replica["actor_name"], name, deployment))

    # Ray Serve learns a replica's node only once its process runs, which can be minutes after it got its resources. So
    # of those without a node, only as many wait as Ray has demand for: the newest.
    waiting = {}
    for _, actor, name, deployment in sorted(unplaced, key=lambda entry: entry[:2], reverse=True):
        request = read_replica_request(deployment)
        shape = replace(request, accelerator_type=None, label_selector={})
        if actor in groups:  # it spans nodes, with one bundle on each
            bundles = groups[actor]
            selection = {"accelerator_type": request.accelerator_type, "label_selector": request.label_selector}
            request = replace(
                to_worker_request(bundles[0]), workers=len(bundles), max_workers=len(bundles), **selection
            )
        elif demand[shape] and any(shape.size):
            demand[shape] -= 1
        else:
            continue
        if name == endpoint:
            waiting[actor] = request

    # What a minimum replica frees when it stops must not go to a claim that is pending already.
    own = [deployment for name, deployment in list_deployments(details) if name == endpoint]
    if any(replica["state"] == "STOPPING" for deployment in own for replica in deployment["replicas"]):
        for actor, (name, request) in _rank_replicas(details).successors.items():
            if name == endpoint:
                waiting[actor] = request
    return waiting


def has_replicas(endpoint: str) -> bool:
    """Whether Ray Serve has asked Ray for a replica of one of the endpoint's models."""
    applications = private.read_serve_details().get("applications", {})
    models = [application for name, application in applications.items() if name.startswith(f"{endpoint}:")]
    return any(deployment["replicas"] for model in models for deployment in model["deployments"].values())


# The rank of each of Ray Serve's replicas, and the leases of those above a minimum, from Ray Serve's details.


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
