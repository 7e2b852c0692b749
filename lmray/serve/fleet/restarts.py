"""Tries a model again whose replicas did not start. Runs in the driver.

Ray Serve retries for ever only if a replica has run since the last deployment and since its controller started. A model
that began without a replica gets two attempts.
"""

from __future__ import annotations

import math
import threading
import time
from collections import Counter
from collections.abc import Callable

from lmray.common.logs import get_logger
from lmray.serve.fleet.rolling_update import RollingUpdater

POLL_INTERVAL_S = 15.0
FIRST_PAUSE_S = 30.0
"""The least time between a model's first two restarts. It doubles with each."""
MAX_PAUSE_S = 600.0
RESTARTS_PER_REST = 3
"""Every third restart leaves a model that scales to zero without a replica. Its autoscaling policy would never get it
there, because each restart clears the policy's state. Until then, its status shows the error."""
logger = get_logger(__name__)


class ModelRestarter:
    """Background thread that restarts the models of one endpoint on which Ray Serve has given up."""

    def __init__(
        self, rollout: RollingUpdater, stopping: threading.Event, *, clock: Callable[[], float] = time.monotonic
    ):
        """`stopping` is set when the endpoint stops."""
        self._rollout = rollout
        self._stopping = stopping
        self._clock = clock
        self._thread = threading.Thread(target=self._watch, name="lmray-restarts", daemon=True)
        self._restarts: dict[str, tuple[float, float]] = {}
        """Model -> the time of its last restart, and the pause after it."""
        self._num_restarts: Counter[str] = Counter()

    def start(self) -> None:
        """Does nothing if already started."""
        if not self._thread.is_alive() and not self._stopping.is_set():
            self._thread.start()

    def poll(self) -> None:
        """Restarts the models that need it and whose pause is over."""
        serving = self._rollout.serving
        for name in [group.name for group in serving.list_groups()]:
            restarted_s, pause_s = self._restarts.get(name, (-math.inf, 0.0))
            elapsed_s = self._clock() - restarted_s
            may_rest = (self._num_restarts[name] + 1) % RESTARTS_PER_REST == 0
            if elapsed_s < pause_s or not self._rollout.restart_if_given_up(name, may_rest=may_rest):
                continue

            logger.warning("%s: the replicas of `%s` did not start, so it is deployed anew", serving.job.name, name)
            self._num_restarts[name] += 1
            if elapsed_s > 2 * MAX_PAUSE_S:  # another outage, or attempts so slow that they need no pause
                self._restarts[name] = self._clock(), FIRST_PAUSE_S
            else:
                self._restarts[name] = self._clock(), min(2 * pause_s, MAX_PAUSE_S)

    def _watch(self) -> None:
        while not self._stopping.wait(POLL_INTERVAL_S):
            try:
                self.poll()
            except Exception as error:  # this thread must survive any error, such as a controller that restarts
                logger.warning("%s: its models cannot be checked: %s", self._rollout.serving.job.name, error)
