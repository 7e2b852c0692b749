"""Rolling updates of an endpoint, with rollback if the new replicas do not start.

`Deployments` starts and removes replicas; this module decides the order and the rollback. A gateway tokenizes for one
version of a model, so another gets a group of its own: it starts, the gateways move to it, and the old one drains.
"""

from __future__ import annotations

import secrets
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Protocol

from lmray.common.logs import get_logger
from lmray.errors import RemoteError
from lmray.job.serve import ServeJob, SingleModelJob
from lmray.serve.gpu_defaults import resolve_engine
from lmray.serve.plan import ServePlan

NO_ROOM_WARNING = (
    "warning: no second replica fits, so the old one stops first; requests wait for the new one, and fail until the "
    "rollback if it does not start"
)
logger = get_logger(__name__)


@dataclass(frozen=True)
class ReplicaGroup:
    """The replicas of one base model or merged model."""

    name: str
    """The model's name in requests."""
    job: SingleModelJob
    plan: ServePlan
    base: ServePlan
    """The plan of the base model; `plan` itself, unless the model is merged."""
    num_cpus: int
    """CPUs per replica."""
    starts_idle: bool = False
    initial_replicas: int = 0
    """The replicas that a new group starts with, if more than its minimum: it takes over the load of as many."""
    stops_replicas: bool = False
    """Whether it goes to zero replicas if it is deployed already, until a request comes."""

    @property
    def followed_name(self) -> str:
        """The name that stays through promotions; `name` changes between a full model and an adapter's base model."""
        return self.name if self.plan.unmerged is None else self.plan.unmerged.name

    @property
    def followed_source(self) -> str:
        """The version that answers to `followed_name`."""
        return self.plan.source if self.plan.unmerged is None else self.plan.unmerged.source


@dataclass(frozen=True)
class EndpointState:
    """The running or desired state of an endpoint. Base models have the keys of `ServeJob.split`."""

    job: ServeJob
    plans: Mapping[str, ServePlan]
    num_cpus: Mapping[str, int]
    """CPUs per replica."""
    idle: frozenset[str] = frozenset()
    """Base models that start without a replica, because they scale to zero and do not fit beside the others."""
    revision: str = field(default_factory=lambda: secrets.token_hex(8))
    """Gateways are replaced when it changes."""
    num_lost: Counter[str | None] = field(default_factory=Counter)
    """How often a group had to be deployed anew because its replicas did not start; None stands for the gateways."""

    def list_groups(self) -> list[ReplicaGroup]:
        return [
            ReplicaGroup(name, resolve_engine(job, plan), plan, base, self.num_cpus[key], key in self.idle)
            for key, job in self.job.split().items()
            for base in [self.plans[key]]
            for name, plan in {**base.merged, base.model_name: base}.items()
        ]


class Deployments(Protocol):
    """The deployments of one endpoint. The group None is its gateways."""

    def put(self, serving: EndpointState, group: ReplicaGroup | None) -> bool:
        """Begins to deploy `group`; False if it is deployed as it should be. Raises RemoteError."""
        ...

    def await_running(self, serving: EndpointState, group: ReplicaGroup | None, *, first_only: bool = False) -> None:
        """Blocks until all replicas of `group` are replaced, or until the first one of a new group runs. Raises
        RemoteError if they do not start."""
        ...

    def has_capacity(self, group: ReplicaGroup, num_replicas: int | None = None) -> bool:
        """Whether so many of its replicas, by default its minimum, can start beside all that runs now."""
        ...

    def count_replicas(self, group: ReplicaGroup) -> int:
        """The replicas of `group` that are running."""
        ...

    def has_given_up(self, group: ReplicaGroup) -> bool:
        """Whether the replicas of `group` failed to start, and no more are tried."""
        ...

    def list_obsolete(self, serving: EndpointState) -> Sequence[str]:
        """The deployed applications that `serving` does not need."""
        ...

    def remove(self, application: str) -> None:
        """Drains and stops its replicas, without waiting."""
        ...

    def warn(self, group: ReplicaGroup, message: str) -> None:
        """Shows `message` in the status of the group's model, until the update has ended."""
        ...

    def save(self, serving: EndpointState) -> None:
        """Records the state for a later driver."""
        ...


class RollingUpdater:
    """Applies updates to one endpoint, one at a time."""

    def __init__(self, deployments: Deployments, serving: EndpointState, *, ended: Callable[[], bool]):
        """Nothing is started once `ended` returns True."""
        self.serving = serving
        self.ended = ended
        self.lock = threading.RLock()
        """Whoever derives a new state from `serving` holds it until that is applied."""
        self._deployments = deployments
        self._failing: set[str | None] = set()
        """Groups whose last deployment failed."""
        self._unstarted: set[str] = set()
        """Models that `start` went on without."""

    def start(self, *, needs_all: bool = True) -> None:
        """Starts all groups at once, and blocks until they are ready. Raises RemoteError if they do not start. Without
        `needs_all`, one model is enough; the others stay deployed, for `restart_if_given_up`."""
        with self.lock:
            groups = self.serving.list_groups()
            self._remove(self._deployments.list_obsolete(self.serving))
            for group in (*groups, None):
                self._deployments.put(self.serving, group)

            num_failed = 0
            for group in groups:
                try:
                    self._deployments.await_running(self.serving, group)
                except RemoteError as error:
                    num_failed += 1
                    if needs_all or num_failed == len(groups) or self.ended():
                        raise
                    logger.error("%s", error)
                    self._unstarted.add(group.name)
            self._deployments.await_running(self.serving, None)
            self._deployments.save(self.serving)

    def adopt(self) -> None:
        """Takes over the running endpoint. Changes nothing, unless the last driver died during an update, which is then
        rolled back, or ran other code. Raises RemoteError if replicas do not start then."""
        with self.lock:
            self._roll_out(self.serving)

    def update(self, new: EndpointState) -> None:
        """Blocks until all replicas serve `new`. Raises RemoteError if they do not start, after a rollback; the error
        says if that failed too."""
        with self.lock:
            old = self.serving
            with self._rollback_on_error(lambda: self._roll_out(old)):
                self._roll_out(replace(new, num_lost=old.num_lost))

    def replace(self, serving: EndpointState, name: str, plans: Mapping[str, ServePlan]) -> None:
        """Updates to `plans`, in which the base or merged model `name` has another version, if the state is still
        `serving`. Raises as `update`."""
        with self.lock:
            if self.serving is not serving or self.ended():
                return

            is_swap = all(_has_same_replicas(plan, serving.plans[key]) for key, plan in plans.items())
            if is_swap and self.is_running(name):
                self.serving = replace(serving, plans=plans)
                self._deployments.save(self.serving)
                return

            # Only a replica shows whether the version starts, so an idle model gets one if that fits.
            [group] = [group for group in serving.list_groups() if group.name == name]
            idle = serving.idle
            if self._deployments.has_capacity(group):
                idle -= {key for key, plan in serving.plans.items() if plan is group.base}
            self.update(EndpointState(serving.job, plans, serving.num_cpus, idle))

    def restart_if_given_up(self, name: str, *, may_rest: bool = False) -> bool:
        """Begins to deploy the model `name` anew if no more of its replicas are tried; returns whether. One that an
        update left down waits for the next update. `may_rest`: one that scales to zero starts no replica until a
        request comes. Raises RemoteError."""
        with self.lock:
            group = next((group for group in self.serving.list_groups() if group.name == name), None)
            if group is None or self.ended() or name in self._failing or not self._deployments.has_given_up(group):
                return False

            if may_rest and group.job.autoscaling.min_replicas == 0:
                group = replace(group, stops_replicas=True)
            self.serving.num_lost[name] += 1
            self._deployments.put(self.serving, group)
            self._deployments.save(self.serving)
            return True

    def list_kept_plans(self) -> dict[str, ServePlan]:
        """The plans that an update may reuse. A base model that did not start with the endpoint and is still down is
        resolved again, since its files may have been mended."""
        down = set[str]()
        for group in self.serving.list_groups():
            if group.name not in self._unstarted or self._deployments.count_replicas(group):
                continue
            if group.job.autoscaling.min_replicas or self._deployments.has_given_up(group):  # else it is scaled to zero
                down.add(group.name)
        return {key: plan for key, plan in self.serving.plans.items() if plan.model_name not in down}

    def is_running(self, name: str) -> bool:
        """Whether the last deployment of the model `name` started."""
        return name not in self._failing

    def _roll_out(self, new: EndpointState) -> None:
        """Unchanged groups are not waited for, so that a broken model does not block the update of another."""
        obsolete = self._deployments.list_obsolete(new)
        deferred = []
        for group in new.list_groups():
            if not obsolete or self._deployments.has_capacity(group):
                self._deploy(new, self._match_load(group))
                continue
            with self._track_failure(group):  # its other replicas start once the obsolete ones have drained
                if self._start_first_replica(new, group, is_first=not deferred):
                    deferred.append(group)
        self._deploy(new, None)
        self._remove(obsolete)
        for group in deferred:
            with self._track_failure(group):
                self._deployments.await_running(new, group)
        self.serving = new
        self._deployments.save(new)

    def _match_load(self, group: ReplicaGroup) -> ReplicaGroup:
        """`group`, starting with as many replicas as its model has scaled to, or with those that fit."""
        _, num_running = self._find_predecessor(group)
        scaling = group.job.autoscaling
        for count in range(min(num_running, scaling.max_replicas), max(1, scaling.min_replicas), -1):
            if self._deployments.has_capacity(group, count):
                return replace(group, initial_replicas=count)
        return group

    def _start_first_replica(self, new: EndpointState, group: ReplicaGroup, *, is_first: bool) -> bool:
        """Deploys a group that does not fit beside the obsolete ones; False if it is deployed already. If one replica
        fits, or its predecessor can spare one, waits for that, so that the model answers throughout and a version that
        does not start is noticed while the old one runs. Otherwise requests will wait for the first replica.
        `is_first`: no other group waits for capacity, which would take that room."""
        predecessor, num_running = self._find_predecessor(group)
        has_room = is_first and num_running > 0 and self._deployments.has_capacity(group, 1)
        if not self._deployments.put(new, group):
            return False
        if predecessor is None or group.starts_idle:
            return True

        if is_first and not has_room and num_running > 1 and _has_same_size(group, predecessor):
            bounds = {"min_replicas": num_running - 1, "max_replicas": num_running - 1}
            scaling = predecessor.job.autoscaling.model_copy(update=bounds)
            shrunk = replace(predecessor, job=predecessor.job.model_copy(update={"autoscaling": scaling}))
            self._deployments.put(self.serving, shrunk)
            has_room = True

        if has_room:
            self._deployments.await_running(new, group, first_only=True)
        elif num_running:
            logger.warning("%s: no second replica of `%s` fits, so its requests will wait", new.job.name, group.name)
            self._deployments.warn(group, NO_ROOM_WARNING)
        return True

    def _find_predecessor(self, group: ReplicaGroup) -> tuple[ReplicaGroup | None, int]:
        """The other group that serves the name of `group` until the gateways move, and its running replicas."""
        for old in self.serving.list_groups():
            is_same_model = old.name == group.name or old.followed_name == group.followed_name
            if is_same_model and not self._deployments.count_replicas(group):
                return old, self._deployments.count_replicas(old)
        return None, 0

    def _deploy(self, serving: EndpointState, group: ReplicaGroup | None) -> None:
        with self._track_failure(group):
            if self._deployments.put(serving, group):
                self._deployments.await_running(serving, group)

    def _remove(self, applications: Sequence[str]) -> None:
        for application in applications:
            self._deployments.remove(application)

    @contextmanager
    def _track_failure(self, group: ReplicaGroup | None) -> Iterator[None]:
        name = None if group is None else group.name
        self._failing.discard(name)
        try:
            yield
        except RemoteError:
            self._failing.add(name)
            raise

    @contextmanager
    def _rollback_on_error(self, roll_back: Callable[[], None]) -> Iterator[None]:
        """Calls `roll_back` if the block raises RemoteError, unless the endpoint is stopping."""
        try:
            yield
        except RemoteError as error:
            if not self.ended():
                try:
                    roll_back()
                except RemoteError as rollback_error:
                    self.serving.num_lost.update(self._failing)
                    problem = f"{error.found}\nthe rollback failed too: {rollback_error.found}"
                    raise RemoteError(error.where, problem, allowed=error.allowed, hint=error.hint) from None
            raise


def _has_same_replicas(new: ServePlan, old: ServePlan) -> bool:
    """Whether at most the version of an adapter differs, which replicas and gateways follow by themselves."""
    if new.unmerged is None:
        return new == old
    return replace(new, adapters=old.adapters, unmerged=old.unmerged) == old


def _has_same_size(group: ReplicaGroup, other: ReplicaGroup) -> bool:
    """Whether a replica of one fits where a replica of the other has run."""
    has_same_nodes = group.job.engine.num_nodes == other.job.engine.num_nodes
    return has_same_nodes and group.num_cpus == other.num_cpus and group.job.resources == other.job.resources
