"""Follows the stages of the models that have their own replicas: a base model of `artifact:NAME@STAGE`, and a merged
adapter. A promotion or a rollback becomes a rolling update. Runs in the driver; replicas follow other adapters.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from lmray.common.logs import get_logger
from lmray.errors import RemoteError
from lmray.job.serve import ServeJob
from lmray.models.loading.source import ARTIFACT_PREFIX
from lmray.serve.fleet.rolling_update import EndpointState, ReplicaGroup, RollingUpdater
from lmray.serve.last_served import LastServed, write_last_commits, write_last_served
from lmray.serve.models.catalog import POLL_INTERVAL_S
from lmray.serve.plan import ServePlan
from lmray.serve.prepare import keeps_version, parse_stage, plan_promotion
from lmray.store.artifacts.artifact import ArtifactRef, Artifacts
from lmray.store.artifacts.stages import STAGES
from lmray.store.storage.store import open_store

RETRY_S = 60.0
"""Initial delay of the exponential backoff for a version that could not be prepared."""
MAX_RETRY_S = 3600.0
logger = get_logger(__name__)
PlanPromotion = Callable[[ServeJob, Mapping[str, ServePlan], str, str], Mapping[str, ServePlan]]
"""`plan_promotion`, wherever it runs."""


@dataclass(frozen=True)
class FailedVersion:
    """A version of a model that could not be served."""

    source: str
    wait_s: float
    until_s: float
    """Time of the next retry even if the stage has not moved: a download or a merge may fail for a transient reason."""
    beside: tuple[str | None, ...] = ()
    """The versions that it had to fit; see `_read_companions`."""
    message: str = ""


class PromotionListener:
    """Is told what a `StageFollower` does. This one ignores it."""

    def on_begin(self, name: str, source: str) -> None:
        """The model `name` is about to get the version `source`."""

    def on_end(self, name: str, source: str, error: Exception | None) -> None:
        """The model has that version now, unless there is an `error`."""

    def on_errors(self, errors: Mapping[str, str]) -> None:
        """The models that lack the version of their stage have changed, or their reasons."""


class StageFollower:
    """Background thread that keeps one endpoint's models at the versions of their stages."""

    def __init__(
        self,
        rollout: RollingUpdater,
        stopping: threading.Event,
        *,
        plan: PlanPromotion = plan_promotion,
        listener: PromotionListener | None = None,
        clock: Callable[[], float] = time.monotonic,
    ):
        """`stopping` is set when the endpoint stops."""
        self._rollout = rollout
        self._stopping = stopping
        self._plan = plan
        self._listener = listener or PromotionListener()
        self._clock = clock
        self._thread = threading.Thread(target=self._follow, name="lmray-stages", daemon=True)
        self.failed: dict[str, FailedVersion] = {}
        """Model -> the version in its stage that cannot be served."""
        self.errors: dict[str, str] = {}
        """Model -> why it lacks the version of its stage."""

    def start(self) -> None:
        """Does nothing if already started or if no model follows a stage."""
        has_stages = any(map(_get_followed, self._rollout.serving.list_groups()))
        if has_stages and not self._thread.is_alive() and not self._stopping.is_set():
            self._thread.start()

    def forget_failures(self) -> None:
        """Lets every failed version be tried again, as after an update of the job."""
        self.failed = {}

    def poll(self) -> None:
        """Deploys the versions that the stages hold now."""
        errors = {}
        for name in [group.name for group in self._rollout.serving.list_groups()]:
            if self._rollout.ended():
                return
            message = self._update(name)
            if not message:
                continue
            errors[name] = message
            if message != self.errors.get(name) and not self._rollout.ended():
                logger.warning("%s: model `%s` %s", self._rollout.serving.job.name, name, message)

        if errors != self.errors:
            self.errors = errors
            self._listener.on_errors(errors)

    def _follow(self) -> None:
        while not self._stopping.wait(POLL_INTERVAL_S):
            self.poll()

    def _update(self, name: str) -> str:
        """Moves one model to the version of its stage. Returns why it keeps another; empty if it does not."""
        serving = self._rollout.serving
        group = next((group for group in serving.list_groups() if group.name == name), None)
        followed = None if group is None else _get_followed(group)
        if group is None or followed is None:
            return ""

        try:
            source = read_source(followed, group.base.store)
            if source == group.followed_source and self._rollout.is_running(name):
                self.failed.pop(name, None)
                return ""
            beside = _read_companions(group)
        except Exception as error:  # this thread must survive any error
            if not isinstance(error, OSError):  # the stage is empty, so a version that returns to it is tried anew
                self.failed.pop(name, None)
            return f"keeps {_to_ref(group.followed_source)}, because `{followed}` cannot be read: {error}"

        failure = self.failed.get(name)
        is_same = failure is not None and (failure.source, failure.beside) == (source, beside)
        if failure is not None and is_same and self._clock() < failure.until_s:
            return failure.message
        return self._promote(serving, group, source, beside, previous=failure if is_same else None)

    def _promote(
        self,
        serving: EndpointState,
        group: ReplicaGroup,
        source: str,
        beside: tuple[str | None, ...],
        *,
        previous: FailedVersion | None,
    ) -> str:
        """One attempt to serve `source`. Returns as `_update`. `previous`: the failure of the last such attempt."""
        name = group.name
        with self._rollout.lock:
            if self._rollout.serving is not serving or self._rollout.ended():  # the next poll sees the update
                return ""

            is_planned = False
            try:
                self._listener.on_begin(name, source)
                plans = self._plan(serving.job, serving.plans, name, source)
                is_planned = True
                self._rollout.replace(serving, name, plans)
            except Exception as error:  # this thread must survive any error
                # Replicas that did not start may have taken down the running ones, so they get no second try.
                is_final = is_planned and isinstance(error, RemoteError)
                wait_s = RETRY_S if previous is None else min(2 * previous.wait_s, MAX_RETRY_S)
                until_s = math.inf if is_final else self._clock() + wait_s
                message = self._describe_failure(group, source, error, is_final=is_final)
                self.failed[name] = FailedVersion(source, wait_s, until_s, beside, message)
                self._listener.on_end(name, source, error)
                return message

            self.failed.pop(name, None)
            self._listener.on_end(name, source, None)
            return ""

    def _describe_failure(self, group: ReplicaGroup, source: str, error: Exception, *, is_final: bool) -> str:
        state = f"keeps {_to_ref(group.followed_source)}" if self._rollout.is_running(group.name) else "is down"
        retry = "after `lmray endpoints update`" if is_final else "at growing intervals"
        reason = str(error) or type(error).__name__
        return f"{state}, because {_to_ref(source)} cannot be served; it is tried again {retry}:\n{reason}"


def read_source(followed: ArtifactRef, location: str) -> str:
    """The version that `followed` names now, as a model source. Raises ArtifactError and OSError."""
    registry = Artifacts(open_store(location, retry=None))
    version = registry.stages(followed.name).get(followed.at or "")
    if version is None:  # `find` reads every version's record, which is too much for each poll
        version = registry.find(followed).id
    return f"{ARTIFACT_PREFIX}{followed.name}@{version[:12]}"


def record_last_served(serving: EndpointState) -> None:
    """Records the versions of the models that follow a stage, for a resumed endpoint. Also records those of embedders
    and rerankers, which a job without a stage keeps."""
    groups = serving.list_groups()
    models = []
    commits = {}
    for group in groups:
        if (followed := _get_followed(group)) is not None:
            models.append(LastServed(group.followed_name, str(followed), _to_ref(group.followed_source)))
        elif group.plan.pooling is not None and group.plan.source.startswith(ARTIFACT_PREFIX):
            version = _to_ref(group.plan.source)
            models.append(LastServed(group.name, version, version))
        elif group.plan.pooling is not None and group.plan.revision is not None:
            commits[group.plan.source] = group.plan.revision
    if commits:
        write_last_commits(open_store(groups[0].base.store, retry=None), serving.job.name, commits)
    if models:
        plan = groups[0].base
        write_last_served(open_store(plan.store, retry=None), serving.job.name, models, kept=dict(plan.unavailable))


def _get_followed(group: ReplicaGroup) -> ArtifactRef | None:
    """What the model of `group` follows. A merged adapter without a stage follows its newest version."""
    if group.name == group.base.model_name:
        return None if keeps_version(group.job, group.base) else parse_stage(group.job)
    [served] = [adapter for adapter in group.job.adapters if adapter.artifact == group.name]
    return ArtifactRef(served.artifact, served.stage)


def _read_companions(group: ReplicaGroup) -> tuple[str | None, ...]:
    """The versions that a new one of `group` must fit: a merged model's base, or a base model's named adapters. They
    are promoted one after the other, so a version that did not fit is tried again when they change."""
    if group.name != group.base.model_name:
        return (group.base.source,)

    registry = Artifacts(open_store(group.base.store, retry=None))
    staged = [adapter for adapter in group.job.adapters if adapter.stage in STAGES and not adapter.is_pattern]
    return tuple(registry.stages(adapter.artifact).get(str(adapter.stage)) for adapter in staged)


def _to_ref(source: str) -> str:
    return source.removeprefix(ARTIFACT_PREFIX)
