"""Rolling updates of an endpoint, with rollback if the new replicas do not start.

`Deployments` starts and removes replicas; this module decides the order and the rollback.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Protocol

from lmray.errors import RemoteError
from lmray.job import ServeJob
from lmray.serve.plan import ServePlan


@dataclass(frozen=True)
class EndpointState:
    """The running or desired state of an endpoint."""

    job: ServeJob
    plan: ServePlan
    num_cpus: int
    """CPUs per replica."""


class Deployments(Protocol):
    """The deployments of one endpoint: the gateway with the base model, and each merged model."""

    def put(self, serving: EndpointState, merged: str | None, plan: ServePlan, *, num_lost: int) -> None:
        """Blocks until all replicas of the model `merged` (None: the endpoint itself) serve `plan`. Raises RemoteError
        if they do not start. `num_lost`: failed rollbacks so far."""
        ...

    def remove(self, merged: str) -> None:
        """Stops the replicas of the model `merged` without waiting."""
        ...


class RollingUpdater:
    """Applies updates to one endpoint, one at a time."""

    def __init__(self, deployments: Deployments, serving: EndpointState, *, ended: Callable[[], bool]):
        """Nothing is started once `ended` returns True."""
        self.serving, self.ended, self.lock = serving, ended, threading.Lock()
        self._deployments = deployments
        self._failing: set[str | None] = set()
        """Models whose last deployment failed; None is the endpoint itself."""
        self._num_lost: Counter[str | None] = Counter()
        """Times that both an update and its rollback failed."""

    def start(self) -> None:
        """Blocks until all replicas are ready. Raises RemoteError if they do not start."""
        with self.lock:
            self._deploy_all(self.serving)

    def update(self, new: EndpointState) -> None:
        """Blocks until all replicas serve `new`. Raises RemoteError if they do not start, after a rollback; the error
        says if that failed too."""
        with self.lock:
            old = self.serving
            with self._rollback_on_error(lambda: self._deploy_all(old, replacing=new)):
                self._deploy_all(new, replacing=old)

    def replace(self, serving: EndpointState, name: str, plan: ServePlan) -> None:
        """Serves `plan` as the merged model `name` if the state is still `serving`. Raises as `update`."""
        with self.lock:
            if self.serving is serving and not self.ended():
                before = serving.plan.merged[name]
                with self._rollback_on_error(lambda: self._deploy(serving, name, before)):
                    self._deploy(serving, name, plan)
                serving.plan.merged[name] = plan  # the rollback target of later updates

    def is_running(self, name: str) -> bool:
        """Whether the last deployment of the merged model `name` started."""
        return name not in self._failing

    def _deploy_all(self, new: EndpointState, *, replacing: EndpointState | None = None) -> None:
        for name in sorted(replacing.plan.merged.keys() - new.plan.merged.keys()) if replacing else ():
            self._deployments.remove(name)  # new replicas may need its resources
        for name, plan in new.plan.merged.items():
            self._deploy(new, name, plan)
        self._deploy(new, None, new.plan)
        self.serving = new

    def _deploy(self, serving: EndpointState, name: str | None, plan: ServePlan) -> None:
        self._failing.discard(name)
        try:
            self._deployments.put(serving, name, plan, num_lost=self._num_lost[name])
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
                    self._num_lost.update(self._failing)
                    problem = f"{error.found}\nthe rollback failed too: {rollback_error.found}"
                    raise RemoteError(error.where, problem, allowed=error.allowed, hint=error.hint) from None
            raise
