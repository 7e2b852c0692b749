"""Follows the stages of merged models: replaces the replicas of one whose stage has moved, and decides when a version
that could not be served is tried again."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from lmray.artifacts.served import ServedAdapter
from lmray.errors import RemoteError
from lmray.logs import get_logger
from lmray.serve.fleet.rolling_update import Rollout, Serving
from lmray.serve.models.catalog import EVERY_S
from lmray.serve.prepare import merged_plan, merged_source

RETRY_S, LONGEST_RETRY_S = 60.0, 3600.0
"""After so long a merged version that could not be served is tried again; each time twice as long, up to the second."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class Refused:
    """A version of a merged model that could not be served."""

    source: str
    wait_s: float
    until_s: float
    """When it is tried again, though its stage has not moved: what was in the way of merging it may have passed."""


class MergedModels:
    """Of one endpoint."""

    def __init__(self, rollout: Rollout, ends: threading.Event, *, clock: Callable[[], float] = time.monotonic):
        """`ends`: set when the endpoint stops."""
        self._rollout, self._ends, self._clock = rollout, ends, clock
        self._thread = threading.Thread(target=self._follow, name="lmray-merged", daemon=True)
        self.refused: dict[str, Refused] = {}
        """Name of a merged model -> the version that its stage holds and that cannot be served."""
        self._said: dict[str, str] = {}
        """Name of a merged model -> what is wrong with it."""

    def start(self) -> None:
        """Does nothing where it has been started, or there is no merged model."""
        if self._rollout.serving.plan.merged and not self._thread.is_alive() and not self._ends.is_set():
            self._thread.start()

    def look(self) -> None:
        """Serves the versions that the stages hold now."""
        serving = self._rollout.serving
        for served in [one for one in serving.job.adapters if one.merged and not self._rollout.ended()]:
            self._look_at(served, serving)

    def _follow(self) -> None:
        while not self._ends.wait(EVERY_S):
            self.look()

    def _look_at(self, served: ServedAdapter, serving: Serving) -> None:
        """A version that cannot be served is named in the log, and tried again later, ever more seldom, where it could
        not be merged; else once the stage has moved. What was served goes on."""
        name, source, said = served.artifact, "", self._said.get(served.artifact, "")
        try:
            source = merged_source(served, serving.plan)
            if source == serving.plan.merged[name].source and self._rollout.runs(name):
                self.refused.pop(name, None)
                said = ""
            elif self._is_due(name, source):
                self._rollout.replace(serving, name, merged_plan(served, serving.plan))
                said = ""
        except Exception as error:  # whatever it is, this thread goes on
            said = str(error) or type(error).__name__
            if isinstance(error, OSError):  # which pass: looked at again at once
                pass
            elif source:
                self._refuse(name, source, again=not isinstance(error, RemoteError))
            else:  # the stage holds nothing that could be tried
                self.refused.pop(name, None)
        if said and said != self._said.get(name) and not self._rollout.ended():
            logger.warning("merged model `%s` stays as it is: %s", name, said)
        self._said[name] = said

    def _is_due(self, name: str, source: str) -> bool:
        known = self.refused.get(name)
        return known is None or known.source != source or self._clock() >= known.until_s

    def _refuse(self, name: str, source: str, *, again: bool) -> None:
        """`again`: to be tried again; not where its replicas did not start, which may have cost those that ran."""
        known, wait_s = self.refused.get(name), RETRY_S
        if known is not None and known.source == source:
            wait_s = min(2 * known.wait_s, LONGEST_RETRY_S)
        self.refused[name] = Refused(source, wait_s, self._clock() + wait_s if again else math.inf)
