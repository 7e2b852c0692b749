"""Rolling updates of an endpoint, with rollback if the new replicas do not start.

`Deployments` starts and removes replicas; this module decides the order and the rollback. A gateway tokenizes for one
model's weights, so other weights get a group of their own: it starts, the gateways move to it, and the old one drains.
"""

from __future__ import annotations

import secrets
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Protocol

from lmray.errors import RemoteError
from lmray.job.serve import ServeJob, SingleModelJob
from lmray.serve.plan import ServePlan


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
    """How often both an update and its rollback failed, by group; None stands for the gateways."""

    def list_groups(self) -> list[ReplicaGroup]:
        return [
            ReplicaGroup(name, job, plan, base, self.num_cpus[key], key in self.idle)
            for key, job in self.job.split().items()
            for base in [self.plans[key]]
            for name, plan in {**base.merged, base.model_name: base}.items()
        ]


class Deployments(Protocol):
    """The deployments of one endpoint. The group None is its gateways."""

    def put(self, serving: EndpointState, group: ReplicaGroup | None) -> bool:
        """Begins to deploy `group`; False if it is deployed as it should be. Raises RemoteError."""
        ...

    def await_running(self, serving: EndpointState, group: ReplicaGroup | None) -> None:
        """Blocks until all replicas of `group` are replaced. Raises RemoteError if they do not start."""
        ...

    def has_capacity(self, group: ReplicaGroup) -> bool:
        """Whether its replicas can start beside all that runs now."""
        ...

    def list_obsolete(self, serving: EndpointState) -> Sequence[str]:
        """The deployed applications that `serving` does not need."""
        ...

    def remove(self, application: str) -> None:
        """Drains and stops its replicas, without waiting."""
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
        self.lock = threading.Lock()
        self._deployments = deployments
        self._failing: set[str | None] = set()
        """Groups whose last deployment failed."""

    def start(self) -> None:
        """Starts all groups at once, and blocks until they are ready. Raises RemoteError if they do not start."""
        with self.lock:
            groups = [*self.serving.list_groups(), None]
            self._remove(self._deployments.list_obsolete(self.serving))
            for group in groups:
                self._deployments.put(self.serving, group)
            for group in groups:
                self._deployments.await_running(self.serving, group)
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

    def replace(self, serving: EndpointState, name: str, plan: ServePlan) -> None:
        """Serves `plan` as the merged model `name` if the state is still `serving`. Raises as `update`."""
        with self.lock:
            if self.serving is serving and not self.ended():
                [before] = [group for group in serving.list_groups() if group.name == name]
                with self._rollback_on_error(lambda: self._deploy(serving, before)):
                    self._deploy(serving, replace(before, plan=plan))
                before.base.merged[name] = plan  # the rollback target of later updates
                self._deployments.save(serving)

    def is_running(self, name: str) -> bool:
        """Whether the last deployment of the merged model `name` started."""
        return name not in self._failing

    def _roll_out(self, new: EndpointState) -> None:
        """Unchanged groups are not waited for, so that a broken model does not block the update of another."""
        obsolete = self._deployments.list_obsolete(new)
        deferred = []
        for group in new.list_groups():
            if not obsolete or self._deployments.has_capacity(group):
                self._deploy(new, group)
                continue
            with self._track_failure(group):  # its requests wait until the obsolete replicas have drained
                deferred += [group] if self._deployments.put(new, group) else []
        self._deploy(new, None)
        self._remove(obsolete)
        for group in deferred:
            with self._track_failure(group):
                self._deployments.await_running(new, group)
        self.serving = new
        self._deployments.save(new)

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
