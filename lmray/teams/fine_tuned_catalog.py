"""In-memory index of the teams' fine-tuned models that a gateway was asked for.

A name that the index lacks is looked up in the store at once, so a version answers as soon as it is registered. What
the index holds is checked against the store's stamps every `POLL_INTERVAL_S`, on demand.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, RemoteError
from lmray.serve.models.catalog import POLL_INTERVAL_S
from lmray.serve.models.compatibility import AdapterRequirements
from lmray.serve.models.team_models import TeamModel
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.storage.store import Store
from lmray.teams.fine_tuned import VERSION_DIGITS, FineTunedModel, list_fine_tuned

MAX_WAIT_S = 1.0
"""Longest wait for a poll, from its start; after it, the previous entry is used."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class _Versions:
    """The versions of one fine-tuned model. Both mappings go by a version's short id, and by stage."""

    stamp: object
    read_s: float
    served: Mapping[str, Artifact]
    errors: Mapping[str, str]
    """The reason why a version is incompatible with the base model."""


class FineTunedCatalog:
    """The fine-tuned models in `store` of one endpoint's base models: the `TeamModels` of its gateway."""

    def __init__(
        self,
        store: Store,
        bases: Mapping[str, AdapterRequirements],
        endpoint: str = "",
        *,
        clock: Callable[[], float] = time.monotonic,
    ):
        self._store = store
        self._artifacts = Artifacts(store)
        self._bases = bases
        self._clock = clock
        self._endpoint = endpoint
        self._entries: dict[FineTunedModel, _Versions] = {}
        """The cached versions of each model, keyed by the model as it is parsed from a name."""
        self._by_handle: dict[str, Artifact] = {}
        self._polls: dict[FineTunedModel, tuple[float, asyncio.Task[None]]] = {}
        self._expired_s = -math.inf

    def is_model_name(self, name: str) -> bool:
        return FineTunedModel.parse(name) is not None

    async def find_model(self, name: str, team: str) -> TeamModel | None:
        """`find` by the name in a request. Another team's model is None, as if it did not exist."""
        parsed = FineTunedModel.parse(name)
        if parsed is None:
            return None
        model, at = parsed
        if model.team != team:
            return None
        artifact = await self.find(model, at)
        return None if artifact is None else TeamModel(model.base, model.team, artifact)

    async def list_models(self, team: str) -> dict[str, TeamModel]:
        """`list_versions` by the names in requests."""
        models = {}
        for model, at, artifact in await self.list_versions(team):
            models[model.format_name(at)] = TeamModel(model.base, model.team, artifact)
        return models

    async def find(self, model: FineTunedModel, at: str) -> Artifact | None:
        """The version of `model` that `at` names; None if there is none. Raises ArtifactError for an incompatible one,
        and RemoteError if the store cannot be read and the index lacks it."""
        if model.base not in self._bases:
            return None
        entry = self._entries.get(model)
        if entry is None or at not in entry.served or entry.read_s <= self._expired_s:
            is_known = entry is not None and at in entry.served
            if not await self._refresh(model) and not is_known:
                raise RemoteError("endpoint", "the model registry cannot be read", hint="retry shortly")
        elif self._clock() - entry.read_s >= POLL_INTERVAL_S:
            await self._poll(model)
        if (entry := self._entries.get(model)) is None:
            return None
        if at in entry.errors:
            raise ArtifactError(f"model `{model.format_name(at)}`", f"cannot be served here: it {entry.errors[at]}")
        return entry.served.get(at)

    async def list_versions(self, team: str) -> list[tuple[FineTunedModel, str, Artifact]]:
        """Model, version or stage, and artifact of all that `team` can request; from the index if the store is down."""
        try:
            owned = await asyncio.to_thread(list_fine_tuned, self._store, team, self._endpoint)
            models = [replace(model, endpoint="") for model in owned if model.base in self._bases]
            await asyncio.gather(*map(self._refresh, models))
        except OSError as error:
            logger.warning("the store cannot be read; using the cached fine-tuned models: %s", error)
            models = [model for model in self._entries if model.team == team]
        entries = [(model, self._entries[model]) for model in models if model in self._entries]
        return [(model, at, artifact) for model, entry in entries for at, artifact in entry.served.items()]

    def get_version(self, handle: str) -> Artifact | None:
        """The artifact of a `NAME@VERSION` that `find` has returned. May run on any thread."""
        return self._by_handle.get(handle)

    def expire(self) -> None:
        """Makes the next request for each model read the store."""
        self._expired_s = self._clock()

    async def _poll(self, model: FineTunedModel) -> None:
        """Refreshes `model` with one read in flight, which a hung store does not make every request wait for."""

        async def poll() -> None:
            try:
                await self._refresh(model)
            finally:
                del self._polls[model]

        if model not in self._polls:
            self._polls[model] = self._clock(), asyncio.create_task(poll())
        started_s, task = self._polls[model]
        await asyncio.wait({task}, timeout=max(0.0, started_s + MAX_WAIT_S - self._clock()))

    async def _refresh(self, model: FineTunedModel) -> bool:
        """Returns whether the store could be read; if not, the entry stays until the next poll."""
        started_s = self._clock()
        is_read = True
        try:
            entry = await asyncio.to_thread(self._read, model, started_s)
        except (OSError, ArtifactError) as error:
            logger.warning("artifact `%s` cannot be read: %s", model.artifact, error)
            cached = self._entries.get(model)
            is_read = False
            entry = cached and replace(cached, read_s=started_s)
        latest = self._entries.get(model)
        if latest is None or latest.read_s <= started_s:  # reads may finish out of order
            if entry is None:
                self._entries.pop(model, None)
            else:
                self._entries[model] = entry
                self._by_handle |= {artifact.ref: artifact for artifact in entry.served.values()}
        return is_read

    def _read(self, model: FineTunedModel, now_s: float) -> _Versions | None:
        """Reads the versions of `model`. Returns None if it has none, so that made-up names take no memory."""
        name = (model.locate(self._store, self._endpoint) if self._endpoint else model).artifact
        cached = self._entries.get(model)
        if not (keys := self._store.list(f"artifacts/{name}/versions")):
            return None
        stamp = (self._store.stamp(f"artifacts/{name}/stages.json"), *keys)
        if cached is not None and cached.stamp == stamp:
            return replace(cached, read_s=now_s)
        stages = self._artifacts.stages(name)
        served = {}
        errors = {}
        for artifact in self._artifacts.versions(name):
            names = [artifact.id[:VERSION_DIGITS], *(stage for stage in stages if stages[stage] == artifact.id)]
            try:
                self._bases[model.base].check(artifact)
                served |= dict.fromkeys(names, artifact)
            except ArtifactError as error:
                errors |= dict.fromkeys(names, error.found)
        return _Versions(stamp, now_s, served, errors)
