"""Brings an endpoint from what it serves to what it is to serve next, and back where that does not start.

What starts and removes replicas is behind `Deployments`; the order, and what is started again, is decided here.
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
class Serving:
    """What an endpoint serves, or is to."""

    job: ServeJob
    plan: ServePlan
    num_cpus: int
    """Of each replica."""


class Deployments(Protocol):
    """The replicas of one endpoint: those of the gateway and the base model together, those of each merged model."""

    def put(self, serving: Serving, merged: str | None, plan: ServePlan, *, num_lost: int) -> None:
        """Returns once all replicas of the model `merged`, or of the endpoint itself, serve `plan`. Raises RemoteError
        where they do not start. `num_lost`: how often they were lost before."""
        ...

    def remove(self, merged: str) -> None:
        """Ends the replicas of the model `merged`; does not wait for their end."""
        ...


class Rollout:
    """Of one endpoint."""

    def __init__(self, deployments: Deployments, serving: Serving, *, ended: Callable[[], bool]):
        """`ended`: whether the endpoint is to stop; then nothing is started any more."""
        self.serving, self.ended, self.turn = serving, ended, threading.Lock()
        self._deployments = deployments
        self._failing: set[str | None] = set()
        """What did not start when it was put last; None is the endpoint itself."""
        self._num_lost: Counter[str | None] = Counter()
        """How often neither what was new nor what ran before would start."""

    def start(self) -> None:
        """Returns once all replicas answer. Raises RemoteError where they do not start."""
        with self.turn:
            self._put_all(self.serving)

    def update(self, new: Serving) -> None:
        """Returns once all replicas serve `new`. Raises RemoteError where they do not start: then what ran has been
        started again, and the error says so where that failed too."""
        with self.turn:
            old = self.serving
            with self._or_again(lambda: self._put_all(old, instead_of=new)):
                self._put_all(new, instead_of=old)

    def replace(self, serving: Serving, name: str, plan: ServePlan) -> None:
        """Serves `plan` as the merged model `name`. Does nothing where the endpoint has changed since it served
        `serving`. Raises what `update` raises."""
        with self.turn:
            if self.serving is serving and not self.ended():
                before = serving.plan.merged[name]
                with self._or_again(lambda: self._put(serving, name, before)):
                    self._put(serving, name, plan)
                serving.plan.merged[name] = plan  # an update that fails goes back to this one

    def runs(self, name: str) -> bool:
        """Whether the replicas of the merged model `name` started when they were put last."""
        return name not in self._failing

    def _put_all(self, new: Serving, *, instead_of: Serving | None = None) -> None:
        for name in sorted(instead_of.plan.merged.keys() - new.plan.merged.keys()) if instead_of else ():
            self._deployments.remove(name)  # what comes may need its room
        for name, plan in new.plan.merged.items():
            self._put(new, name, plan)
        self._put(new, None, new.plan)
        self.serving = new

    def _put(self, serving: Serving, name: str | None, plan: ServePlan) -> None:
        self._failing.discard(name)
        try:
            self._deployments.put(serving, name, plan, num_lost=self._num_lost[name])
        except RemoteError:
            self._failing.add(name)
            raise

    @contextmanager
    def _or_again(self, start: Callable[[], None]) -> Iterator[None]:
        """Calls `start`, which starts what ran, where the block raises RemoteError; unless the endpoint ends."""
        try:
            yield
        except RemoteError as error:
            if not self.ended():
                try:
                    start()
                except RemoteError as again:
                    self._num_lost.update(self._failing)
                    found = f"{error.found}\nand what ran does not start again: {again.found}"
                    raise RemoteError(error.where, found, allowed=error.allowed, hint=error.hint) from None
            raise
