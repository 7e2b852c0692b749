"""Plans a base model of an endpoint that has served before, whose stages may have moved to versions that do not fit.

A resumed endpoint starts with the versions that it last served, or without a record, with the latest of each stage that
fit. It leaves out what has none. Any other start, and an update, needs the versions of the stages, except that an
adapter may keep the version that the endpoint has served.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import cached_property
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.errors import ArtifactError, CheckpointError, LmrayError
from lmray.job.serve import ServeJob, SingleModelJob, find_own_adapter
from lmray.models.loading.source import ARTIFACT_PREFIX
from lmray.serve.last_served import LastServed, list_predecessors, read_last_adapters, read_last_served
from lmray.serve.plan import ServePlan
from lmray.store.artifacts.artifact import ArtifactRef, Artifacts
from lmray.store.artifacts.served import ServedAdapter
from lmray.store.artifacts.stages import STAGES
from lmray.store.storage.retry import TRANSIENT_ERRNOS, StoreUnavailableError
from lmray.store.storage.store import open_store

MAX_PREDECESSORS = 10
"""Earlier versions of a stage that are tried; each may need a download or a merge."""
MATCHES_NOTHING = ServedAdapter(artifact="@*")
"""With a pattern, the engine is sized for adapters that are promoted later, as it is for a stage."""
_OUTAGE_ERRNOS = TRANSIENT_ERRNOS - {errno.ENOENT, errno.EACCES, errno.EPERM, errno.ENOSPC, errno.EDQUOT}
"""A file that is missing, forbidden or too large concerns only its own model."""
Pinned = Mapping[str, str | None] | None
"""The `source` and `revision` to take in place of the job's."""
Versions = Mapping[str, str | None]
"""An adapter's name -> the stage or version to take; None for the newest."""
logger = get_logger(__name__)


class FallbackPlanner:
    """Finds versions with which one base model and its named adapters can be planned."""

    def __init__(
        self,
        job: SingleModelJob,
        name: str,
        followed: ArtifactRef | None,
        prepare: Callable[[SingleModelJob, Pinned], ServePlan],
    ):
        """`name`: the model's key in `ServeJob.split`. `followed`: the stage that its source names, if any."""
        self._job = job
        self._name = name
        self._followed = followed
        self._prepare = prepare
        # An entry for the artifact of `model.source` gets its version with the base model.
        own = find_own_adapter(job)
        self._named = [adapter for adapter in job.adapters if not adapter.is_pattern and adapter != own]

    def plan_submitted(self, pinned: Pinned) -> ServePlan:
        """The plan for a submission or an update. Raises the error that the stages give, unless it is that of adapters
        that can keep their versions."""
        try:
            return self._prepare(self._job, pinned)
        except ArtifactError:
            if not any(map(self._find_recorded, self._named)):
                raise
            plan, errors = self._add_adapters(pinned, self._list_submitted_versions)
            if plan is None or errors:
                raise next(iter(errors.values())) from None
            return plan

    def plan_resumed(self) -> ServePlan:
        """The plan for a resume. Raises the first error if no version of the base model can be served."""
        followed = self._followed
        if followed is None:
            return self._resume_on(None)

        errors = []
        name = self._name if self._name and find_own_adapter(self._job) is None else followed.name
        recorded = _find_version(self._last_models, name, followed)
        for version in self._list_versions(followed, recorded):
            ref = ArtifactRef(followed.name, version)
            try:
                return self._resume_on({"source": f"{ARTIFACT_PREFIX}{ref}"})
            except Exception as error:  # a damaged model can raise anything
                raise_if_outage(error, self._job)
                logger.warning("%s: %s cannot be served: %s", self._job.name, ref, describe_error(error))
                errors.append(error)
        raise errors[0]

    def _resume_on(self, pinned: Pinned) -> ServePlan:
        try:
            return self._plan(pinned, {one.artifact: next(self._list_resumed_versions(one)) for one in self._named})
        except Exception as error:  # the attempts below find whose error it is
            raise_if_outage(error, self._job)
            if not self._named:
                raise

        plan, errors = self._add_adapters(pinned, self._list_resumed_versions)
        # Gateways report the adapters that are not merged, and serve them as soon as their stages allow.
        merged = {adapter.artifact for adapter in self._named if adapter.merged}
        unavailable = tuple((name, describe_error(error)) for name, error in errors.items() if name in merged)
        return replace(plan or self._plan(pinned, {}), unavailable=unavailable)

    def _add_adapters(
        self, pinned: Pinned, list_versions: Callable[[ServedAdapter], Iterator[str | None]]
    ) -> tuple[ServePlan | None, dict[str, Exception]]:
        """Adds one adapter after the other. Returns the plan with all that fit, if any, and the errors of the others.
        The base model is not tried alone, since it may need an adapter's chat template."""
        plan = None
        chosen: Versions = {}
        errors = {}
        for adapter in self._named:
            try:
                plan, chosen = self._add_adapter(pinned, chosen, adapter.artifact, list_versions(adapter))
            except Exception as error:  # a damaged adapter can raise anything
                raise_if_outage(error, self._job)
                errors[adapter.artifact] = error
        return plan, errors

    def _add_adapter(
        self, pinned: Pinned, chosen: Versions, name: str, versions: Iterator[str | None]
    ) -> tuple[ServePlan, Versions]:
        """Adds the first of `versions` that fits to the `chosen`. Raises the first error if none does."""
        errors = []
        for version in versions:
            extended = {**chosen, name: version}
            try:
                plan = self._plan(pinned, extended)
            except Exception as error:
                raise_if_outage(error, self._job)
                errors.append(error)
                continue

            if errors:
                ref = ArtifactRef(name, version)
                logger.warning("%s: falls back to %s: %s", self._job.name, ref, describe_error(errors[0]))
            return plan, extended
        raise errors[0]

    def _plan(self, pinned: Pinned, versions: Versions) -> ServePlan:
        """The plan with only those named adapters that are in `versions`."""
        job = self._job
        adapters = []
        for adapter in job.adapters:
            if adapter not in self._named:
                adapters.append(adapter)
            elif adapter.artifact in versions:
                adapters.append(adapter.model_copy(update={"stage": versions[adapter.artifact]}))
        if any(not adapter.merged and adapter not in adapters for adapter in self._named):
            adapters.append(MATCHES_NOTHING)
        plan = self._prepare(job.model_copy(update={"adapters": tuple(adapters)}), pinned)

        # The plan names the job's stages again, which the endpoint goes on to follow.
        served = tuple(adapter for adapter in job.adapters if adapter in self._named or adapter in plan.served)
        stages = {adapter.artifact: str(adapter.stage) for adapter in job.adapters if adapter.stage in STAGES}
        merged = {name: replace(one, stage=stages.get(name, "")) for name, one in plan.merged.items()}
        return replace(plan, served=served, merged=merged)

    def _list_submitted_versions(self, adapter: ServedAdapter) -> Iterator[str | None]:
        yield adapter.stage
        is_withdrawn = adapter.stage in STAGES and adapter.stage not in self._registry.stages(adapter.artifact)
        if not is_withdrawn and (recorded := self._find_recorded(adapter)):
            yield recorded

    def _list_resumed_versions(self, adapter: ServedAdapter) -> Iterator[str | None]:
        return self._list_versions(ArtifactRef(adapter.artifact, adapter.stage), self._find_recorded(adapter))

    def _list_versions(self, followed: ArtifactRef, recorded: str | None) -> Iterator[str | None]:
        """The versions that a resume tries, in order."""
        if recorded is not None:
            yield recorded
        yield followed.at
        if recorded is None:
            yield from (version.id[:12] for version in list_predecessors(self._registry, followed)[:MAX_PREDECESSORS])

    def _find_recorded(self, adapter: ServedAdapter) -> str | None:
        if adapter.stage is not None and adapter.stage not in STAGES:  # the job names the version
            return None
        followed = ArtifactRef(adapter.artifact, adapter.stage)
        if adapter.merged:
            return _find_version(self._last_models, adapter.artifact, followed)
        # The only base model of a job has no name before it is planned.
        return _find_version(self._last_adapters, f"{self._name}:{adapter.artifact}" if self._name else None, followed)

    @cached_property
    def _registry(self) -> Artifacts:
        return Artifacts(open_store(self._job.storage))

    @cached_property
    def _last_models(self) -> list[LastServed]:
        return read_last_served(self._registry.store, self._job.name)

    @cached_property
    def _last_adapters(self) -> list[LastServed]:
        try:
            return read_last_adapters(self._registry.store, self._job.name) or []
        except ArtifactError as error:  # the gateways then go by the history of the stages too
            logger.warning("%s: its last adapters are not known: %s", self._job.name, error)
            return []


def raise_if_outage(error: Exception, job: ServeJob) -> None:
    """Raises `error` if the store of `job` has failed. That says nothing about a version, so no other version may take
    its place, and each further attempt would wait for the store again."""
    if isinstance(error, StoreUnavailableError | CheckpointError):  # the latter ends a bucket's retries
        raise error

    store = open_store(job.storage)
    if isinstance(error, LmrayError) and error.where.endswith(store.location):  # such as expired credentials
        raise error
    if not isinstance(error, OSError) or error.errno not in _OUTAGE_ERRNOS:
        return
    if error.filename is None or Path(str(error.filename)).is_relative_to(store.root):
        raise error


def has_all_merged(plan: ServePlan) -> bool:
    """False if a resume has left a merged model out."""
    return all(adapter.artifact in plan.merged for adapter in plan.served if adapter.merged)


def mark_resumed(
    job: ServeJob, plans: Mapping[str, ServePlan], errors: Mapping[str, Exception]
) -> dict[str, ServePlan]:
    """`plans`, each with all that the endpoint starts without. `errors`: of the base models that have no plan. Raises
    the first if nothing is left to serve."""
    if not plans:
        raise next(iter(errors.values()))

    unavailable = [entry for plan in plans.values() for entry in plan.unavailable]
    for name, error in errors.items():
        unavailable.append((name, describe_error(error)))
        adapters = [one.artifact for one in job.split()[name].adapters if not one.is_pattern and one.artifact != name]
        unavailable += [(adapter, f"its base model `{name}` is not served") for adapter in adapters]
    return {name: replace(plan, is_resumed=True, unavailable=tuple(unavailable)) for name, plan in plans.items()}


def keep_planned_models(job: ServeJob, plans: Mapping[str, ServePlan]) -> ServeJob:
    """`job` without the entries of `models` that a resume has left out."""
    models = tuple(entry for entry in job.models if entry.name in plans)
    if len(models) == len(job.models):
        return job

    fine_tuning = job.fine_tuning
    if fine_tuning is not None and fine_tuning.base_models:
        bases = tuple(name for name in fine_tuning.base_models if name in plans)
        fine_tuning = fine_tuning.model_copy(update={"base_models": bases}) if bases else None  # empty would allow all
    return job.model_copy(update={"models": models, "fine_tuning": fine_tuning})


def describe_error(error: Exception) -> str:
    if isinstance(error, LmrayError):
        return str(error)
    return redact_urls(f"{type(error).__name__}: {error}")


def _find_version(record: list[LastServed], model: str | None, followed: ArtifactRef) -> str | None:
    """The digits of the version that `model`, or without one any model, last had of `followed`."""
    for entry in record:
        if entry.follows == str(followed) and model in (None, entry.model):
            return entry.version.partition("@")[2]
    return None
