"""What drivers tell each other about preemption, through the cluster's key-value store. Imports no torch.

A job's driver posts its leases and its pending workers, an endpoint's driver posts its waiting replicas, and each post
has one writer. The post of a dead driver is void. A driver also leaves a notice for each lease of a job that it takes.
Nothing here has to outlive the head: the workers that a lease stands for do not either.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any

import ray

from lmray.launcher.preemption import Notice
from lmray.on_ray import private
from lmray.on_ray.workers.driver_log import NAMESPACE
from lmray.scheduling.endpoints import Replica
from lmray.scheduling.preemption import Lease, PendingReplica, PendingWorkers, Rank
from lmray.scheduling.queue import ResourceRequest

FRESH_S = 5.0
"""The driver of a younger post counts as alive, which saves a search of the cluster's jobs."""
_JOBS = "preemption/jobs/"
_ENDPOINTS = "preemption/endpoints/"
_NOTICES = "preemption/notices/"
_CONTROLLER = "preemption/controller"


@dataclass(frozen=True)
class JobPost:
    """What one driver of a job holds and wants."""

    job_id: str
    leases: tuple[Lease, ...] = ()
    """What an endpoint may take. The id of each begins with the id of this post."""
    kept: tuple[Lease, ...] = ()
    """The minimum workers of an elastic job that is not preemptible. Ray frees them too while the job shrinks."""
    wanted_trials: int | None = None
    """A sweep's entry in the argument `wanted` of `share_idle_room`."""
    pending: tuple[PendingWorkers, ...] = ()
    """What the driver has asked Ray for, and not got yet."""


@dataclass(frozen=True)
class EndpointPost:
    """What one endpoint waits for."""

    pending: tuple[PendingReplica, ...] = ()
    is_preempting: bool = False
    """Whether resources are being freed for the endpoint, or have been and are yet to be taken."""
    holds: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The applications that start no replica above their minimum meanwhile, each with the actors that must stop."""


def make_post_id() -> str:
    """A new id, which names this driver and ends with a slash."""
    return f"{ray.get_runtime_context().get_job_id()}/{secrets.token_hex(4)}/"


def write_post(post_id: str, post: JobPost | EndpointPost) -> None:
    prefix = _JOBS if isinstance(post, JobPost) else _ENDPOINTS
    tree = asdict(post) | {"written_s": time.time()}
    private.write_value(NAMESPACE, prefix + post_id, json.dumps(tree).encode())


def remove_post(post_id: str) -> None:
    """Also removes the notices for its leases."""
    for prefix in (_JOBS, _ENDPOINTS, _NOTICES):
        private.delete_values(NAMESPACE, prefix + post_id)


def read_job_posts() -> list[JobPost]:
    """The posts of all live jobs. A lease with a notice has its `preempted_by`."""
    notices = read_notices()
    posts = []
    for tree in _read_live(_JOBS):
        leases = tuple(_decode_lease(lease, notices) for lease in tree["leases"])
        kept = tuple(_decode_lease(lease, notices) for lease in tree["kept"])
        pending = [
            PendingWorkers(one["job_id"], ResourceRequest(**one["request"]), one["since_s"]) for one in tree["pending"]
        ]
        posts.append(JobPost(tree["job_id"], leases, kept, tree["wanted_trials"], tuple(pending)))
    return posts


def read_leases() -> list[Lease]:
    return [lease for post in read_job_posts() for lease in post.leases]


def read_wanted_trials() -> dict[str, int]:
    """What each sweep has passed to `LeaseHolder.want_trials`, by its job's id. A pipeline's sweeps are added up."""
    wanted: dict[str, int] = {}
    for post in read_job_posts():
        if post.wanted_trials is not None:
            wanted[post.job_id] = wanted.get(post.job_id, 0) + post.wanted_trials
    return wanted


def read_pending_replicas() -> list[PendingReplica]:
    """The waiting replicas of all endpoints."""
    return [_decode_replica(replica) for tree in _read_live(_ENDPOINTS) for replica in tree["pending"]]


def read_pending_workers() -> list[PendingWorkers]:
    """The pending workers of all admitted jobs."""
    return [workers for post in read_job_posts() for workers in post.pending]


def read_holds() -> dict[str, set[str]]:
    """The `EndpointPost.holds` of all endpoints together."""
    holds: dict[str, set[str]] = {}
    for tree in _read_live(_ENDPOINTS):
        for application, actors in tree["holds"].items():
            holds.setdefault(application, set()).update(actors)
    return holds


def announce_controller(actor_id: str) -> None:
    """Says that Ray Serve's controller obeys `read_holds`. One that another program has started does not."""
    private.write_value(NAMESPACE, _CONTROLLER, actor_id.encode())


def is_controller_announced(actor_id: str) -> bool:
    return private.read_value(NAMESPACE, _CONTROLLER) == actor_id.encode()


def is_replica_waiting() -> bool:
    """Whether a replica waits for resources that are being freed for it. Meanwhile no job may have a request pending in
    Ray, which would give them to whoever asks. A replica for which nothing can be freed does not count."""
    return any(tree["is_preempting"] for tree in _read_live(_ENDPOINTS))


def write_notice(lease_id: str, notice: Notice) -> bool:
    """Returns False if the lease has a notice already."""
    return private.write_value(NAMESPACE, _NOTICES + lease_id, notice.encode(), overwrite=False)


def remove_notice(lease_id: str) -> None:
    private.delete_values(NAMESPACE, _NOTICES + lease_id)


def read_notices(post_id: str = "") -> dict[str, Notice]:
    """The notices for the leases of one post, or of all, by the lease's id."""
    return {post_id + key: Notice.decode(content) for key, content in _read_all(_NOTICES + post_id)}


def _read_all(prefix: str) -> Iterator[tuple[str, bytes]]:
    """The values below `prefix`, each with the rest of its key."""
    for key in private.list_keys(NAMESPACE, prefix):
        content = private.read_value(NAMESPACE, key)
        if content is not None:  # else it was removed since it was listed
            yield key.removeprefix(prefix), content


def _read_live(prefix: str) -> Iterator[Mapping[str, Any]]:
    """The posts below `prefix`, as JSON. Removes those of dead drivers."""
    for post_id, content in _read_all(prefix):
        tree = json.loads(content)
        is_fresh = abs(time.time() - tree["written_s"]) < FRESH_S
        if is_fresh or private.is_driver_alive(post_id.partition("/")[0]):
            yield tree
        else:
            remove_post(post_id)


def _decode_lease(tree: Mapping[str, Any], notices: Mapping[str, Notice]) -> Lease:
    lease = Lease(
        id=tree["id"],
        job_id=tree["job_id"],
        kind=tree["kind"],
        workers=tuple(Replica(ResourceRequest(**worker["request"]), worker["node_id"]) for worker in tree["workers"]),
        priority=tree["priority"],
        started_s=tree["started_s"],
        start_cost_s=tree["start_cost_s"],
        save_cost_s=tree["save_cost_s"],
    )
    notice = notices.get(lease.id)
    return lease if notice is None else replace(lease, preempted_by=notice.endpoint)


def _decode_replica(tree: Mapping[str, Any]) -> PendingReplica:
    return PendingReplica(
        endpoint=tree["endpoint"],
        request=ResourceRequest(**tree["request"]),
        since_s=tree["since_s"],
        rank=Rank(tree["rank"]),
        application=tree["application"],
        name=tree["name"],
    )
