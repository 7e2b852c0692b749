"""Why an endpoint's replicas wait for resources.

The driver tells its log and `lmray endpoints` who holds the resources. The gateways learn only how many replicas are
starved, through the cluster's key-value store: their clients must not see the names of other teams' jobs.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping

from lmray.on_ray import private
from lmray.on_ray.dashboard.serve_state import WaitStatus
from lmray.on_ray.serve.phases import PhaseReporter
from lmray.on_ray.workers.driver_log import NAMESPACE
from lmray.scheduling.preemption import ReplicaWait
from lmray.scheduling.queue import ResourceRequest

QUIET_S = 3.0
"""How long a wait, or a starvation, must last before it is reported. Ray's view of resources lags."""
LAPSE_S = 20.0
"""How long the gateways believe a starvation that the driver has not confirmed. It allows for the nodes' clocks."""
_STARVED_KEY = "endpoint/{}/starved"


class WaitReporter:
    """The driver's side. A `Preemptor` calls `list_waiting` and then `report` in each poll."""

    def __init__(
        self,
        endpoint: str,
        phases: PhaseReporter,
        list_waiting: Callable[[], Mapping[str, ResourceRequest]],
        models: Mapping[str, str],
        *,
        clock: Callable[[], float] = time.time,
    ):
        """`models`: the name of the model that each application serves."""
        self._endpoint = endpoint
        self._phases = phases
        self._list_waiting = list_waiting
        self._models = models
        self._clock = clock
        self._actors: list[str] = []
        """The names of the waiting replicas' actors."""
        self._waiting_since_s: dict[str, float] = {}
        self._starved_since_s: dict[str, float] = {}
        self._reported: dict[str, WaitStatus] = {}
        self._has_posted = False

    def list_waiting(self) -> Mapping[str, ResourceRequest]:
        waiting = self._list_waiting()
        self._actors = list(waiting)
        return waiting

    def report(self, waits: Mapping[str, ReplicaWait]) -> None:
        """Takes the wait of each application's first waiting replica."""
        now_s = self._clock()
        starved = [application for application, wait in waits.items() if wait.is_starved]
        self._waiting_since_s = {name: self._waiting_since_s.get(name, now_s) for name in waits}
        self._starved_since_s = {name: self._starved_since_s.get(name, now_s) for name in starved}

        statuses = {}
        for application, wait in waits.items():
            since_s = self._starved_since_s.get(application, self._waiting_since_s[application])
            if now_s - since_s >= QUIET_S:
                statuses[application] = self._describe(application, wait)
            elif application in self._reported:
                statuses[application] = self._reported[application]

        for application in self._reported.keys() | statuses.keys():
            self._phases.set_wait(application, statuses.get(application))
        self._reported = statuses
        self._post({name: status.num_starved for name, status in statuses.items() if status.num_starved}, now_s)

    def _describe(self, application: str, wait: ReplicaWait) -> WaitStatus:
        subject = "a gateway" if application == self._endpoint else "a replica"
        num_starved = 0
        if wait.is_starved:
            # Ray Serve names an actor `SERVE_REPLICA::APPLICATION#DEPLOYMENT#ID`.
            num_starved = sum(f"::{application}#" in actor for actor in self._actors)
        return WaitStatus(self._models.get(application), f"{subject} {wait.reason}", num_starved)

    def _post(self, starved: Mapping[str, int], now_s: float) -> None:
        key = _STARVED_KEY.format(self._endpoint)
        if starved:
            private.write_value(NAMESPACE, key, json.dumps({"time": now_s, "replicas": starved}).encode())
        elif self._has_posted:
            private.delete_values(NAMESPACE, key)
        self._has_posted = bool(starved)


def count_starved_replicas(application: str, *, clock: Callable[[], float] = time.time) -> int:
    """The starved replicas of a model's application. 0 if its endpoint has no driver, or the head does not answer."""
    endpoint = application.partition(":")[0]
    try:
        post = json.loads(private.read_value(NAMESPACE, _STARVED_KEY.format(endpoint)) or "null")
    except Exception:  # the head is unavailable, so requests wait as usual
        return 0

    if post is None or abs(clock() - post["time"]) > LAPSE_S:
        return 0
    return post["replicas"].get(application, 0)
