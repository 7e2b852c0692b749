"""Follows the stages of merged models: replaces their replicas after a promotion, and retries failed versions."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from lmray.artifacts.served import ServedAdapter
from lmray.errors import RemoteError
from lmray.logs import get_logger
from lmray.serve.fleet.rolling_update import EndpointState, RollingUpdater
from lmray.serve.models.catalog import POLL_INTERVAL_S
from lmray.serve.plan import ServePlan
from lmray.serve.prepare import find_merged_source, plan_merged_model

RETRY_S = 60.0
"""Initial delay of the exponential backoff for a version that could not be served."""
MAX_RETRY_S = 3600.0
logger = get_logger(__name__)


@dataclass(frozen=True)
class FailedVersion:
    """A version of a merged model that could not be served."""

    source: str
    wait_s: float
    until_s: float
    """Time of the next retry even if the stage has not moved: the merge may have failed for a transient reason."""


class MergedModelUpdater:
    """Background thread that keeps one endpoint's merged models at the versions of their stages."""

    def __init__(
        self, rollout: RollingUpdater, stopping: threading.Event, *, clock: Callable[[], float] = time.monotonic
    ):
        """`stopping` is set when the endpoint stops."""
        self._rollout = rollout
        self._stopping = stopping
        self._clock = clock
        self._thread = threading.Thread(target=self._follow, name="lmray-merged", daemon=True)
        self.failed: dict[str, FailedVersion] = {}
        """Merged model -> the version in its stage that cannot be served."""
        self._errors: dict[str, str] = {}
        """Merged model -> its last error message."""

    def start(self) -> None:
        """Does nothing if already started or if there is no merged model."""
        has_merged = any(plan.merged for plan in self._rollout.serving.plans.values())
        if has_merged and not self._thread.is_alive() and not self._stopping.is_set():
            self._thread.start()

    def poll(self) -> None:
        """Deploys the versions that the stages hold now."""
        serving = self._rollout.serving
        for key, job in serving.job.split().items():
            for served in job.adapters:
                if served.merged and not self._rollout.ended():
                    self._update(served, serving, serving.plans[key])

    def _follow(self) -> None:
        while not self._stopping.wait(POLL_INTERVAL_S):
            self.poll()

    def _update(self, served: ServedAdapter, serving: EndpointState, base: ServePlan) -> None:
        """Updates one merged model. On failure, logs the error and keeps the served version. A failed merge is retried
        with backoff; other failures only after the stage has moved."""
        name = served.artifact
        source = ""
        message = self._errors.get(served.artifact, "")
        try:
            source = find_merged_source(served, base)
            if source == base.merged[name].source and self._rollout.is_running(name):
                self.failed.pop(name, None)
                message = ""
            elif self._is_due(name, source):
                self._rollout.replace(serving, name, plan_merged_model(served, base))
                message = ""
        except Exception as error:  # this thread must survive any error
            message = str(error) or type(error).__name__
            if isinstance(error, OSError):  # transient: retried at the next poll
                pass
            elif source:
                self._record_failure(name, source, retry=not isinstance(error, RemoteError))
            else:  # the stage holds no usable version
                self.failed.pop(name, None)
        if message and message != self._errors.get(name) and not self._rollout.ended():
            logger.warning("merged model `%s` was not updated: %s", name, message)
        self._errors[name] = message

    def _is_due(self, name: str, source: str) -> bool:
        previous = self.failed.get(name)
        return previous is None or previous.source != source or self._clock() >= previous.until_s

    def _record_failure(self, name: str, source: str, *, retry: bool) -> None:
        """`retry` is off if its replicas did not start, since the attempt may have taken down the running ones."""
        previous = self.failed.get(name)
        wait_s = RETRY_S
        if previous is not None and previous.source == source:
            wait_s = min(2 * previous.wait_s, MAX_RETRY_S)
        self.failed[name] = FailedVersion(source, wait_s, self._clock() + wait_s if retry else math.inf)
