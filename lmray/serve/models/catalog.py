"""In-memory index of the adapters that an endpoint serves, and the current version of each.

It polls the registry at most once a second, and only on demand; unchanged records are not read again.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

from lmray.common.logs import get_logger
from lmray.config import is_name
from lmray.errors import ArtifactError
from lmray.serve.models.compatibility import AdapterRequirements
from lmray.serve.models.kept_adapters import KeptAdapters
from lmray.serve.models.team_models import is_team_artifact
from lmray.store.artifacts.artifact import STAGES, Artifact, ArtifactRef, Artifacts
from lmray.store.artifacts.changes import RegistryFollower
from lmray.store.artifacts.registrations import registrations_key
from lmray.store.artifacts.served import Canary, ServedAdapter
from lmray.store.storage.store import KeyListing, Store

POLL_INTERVAL_S = 1.0
"""Minimum interval between polls of the store."""
REJECT_S = 60.0
"""Delay before a version that replicas rejected is tried again: the failure may have been transient."""
MAX_WAIT_S = 0.05
"""Requests wait for a poll until this long after it began; then they use the previous index."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class CatalogEntry:
    """The versions served under one adapter name."""

    stamp: object
    current: Artifact | None
    error: str | None = None
    """The reason why its current version or its canary is not served."""
    canary: Artifact | None = None
    settings: Canary | None = None
    """The canary's settings."""
    rejected: frozenset[str] = frozenset()
    """Versions that replicas rejected since the entry was read."""
    until_s: float = math.inf
    """Time at which the entry is read again even if its stamp is unchanged."""
    is_superseded: bool = False
    """Whether its stage has moved on to a version that this base model cannot serve."""


class AdapterCatalog:
    """The compatible adapters of `store` that match `served`. Merged adapters appear only in `aliases`. They match
    no pattern, nor do teams' fine-tuned models. `refresh` may run on another thread than the other methods."""

    def __init__(
        self,
        store: Store,
        served: Sequence[ServedAdapter],
        fit: AdapterRequirements,
        *,
        reserved: str = "",
        only: Callable[[], Iterable[str]] | None = None,
        kept: KeptAdapters | None = None,
        clock: Callable[[], float] = time.monotonic,
    ):
        """`reserved`: the base model's name, which no adapter may take. `only`: restricts the index to these names.
        `kept`: what the endpoint served before this process started."""
        self._store = store
        self._artifacts = Artifacts(store)
        self._registry = RegistryFollower(store, clock)
        self._requirements = fit
        self._served = sorted(served, key=lambda adapter: adapter.is_pattern)  # exact names take precedence
        self._merged = tuple(adapter.artifact for adapter in served if adapter.merged)
        self._reserved = reserved
        self._only = only
        self._kept = kept or KeptAdapters(store)
        self._clock = clock
        self._entries: dict[str, CatalogEntry] = {}
        self.names: tuple[str, ...] = ()
        """Names that are served, sorted."""
        self.aliases: dict[str, tuple[str, str]] = {}
        """`NAME@STAGE` -> name and stage, for adapters (merged or not) served from a stage, and for canary stages."""
        self._refreshing = threading.Lock()
        self._polled_s = float("-inf")
        self._polling: asyncio.Future[None] | None = None

    @property
    def errors(self) -> dict[str, str]:
        """Names with a version that cannot be served, and the reason."""
        return {name: entry.error for name, entry in self._entries.items() if entry.error}

    @property
    def missing(self) -> dict[str, str]:
        """The adapters that the job names and of which no version is served, each with the reason."""
        missing = {}
        for served in self._served:
            name = served.artifact
            if served.is_pattern or served.merged or name == self._reserved:
                continue
            entry = self._entries.get(name, CatalogEntry(None, None))
            if entry.current is None or entry.current.id in entry.rejected:
                missing[name] = entry.error or f"`{ArtifactRef(name, served.stage)}` has no version"
        return missing

    def get_entry(self, name: str) -> CatalogEntry | None:
        """The entry of `name`; None if it is not served."""
        entry = self._entries.get(name)
        return entry if entry is not None and entry.current is not None else None

    async def read_current(self, name: str) -> Artifact | None:
        """The current version of `name`, read from the store now instead of from the index."""
        served = self.match(name)
        before = self._entries.get(name)
        if served is None or before is None:
            return None
        entry = await asyncio.to_thread(self._load_entry, name, served)
        if self._entries.get(name) is before:
            self._entries[name] = entry
        return entry.current

    async def reject(self, name: str, version: str, why: str) -> Artifact | None:
        """Withdraws `version` (`NAME@VERSION`), which replicas reject, for `REJECT_S` or until the stages change.
        Returns the previous version, which serves meanwhile; None if there is none."""
        entry = self._entries.get(name)
        if entry is None or entry.current is None or entry.current.ref != version:
            return entry.current if entry is not None else None
        if entry.current.id in entry.rejected:
            return None
        rejected = entry.rejected | {entry.current.id}
        until_s = self._clock() + REJECT_S
        earlier = await asyncio.to_thread(self._find_earlier, name, rejected)
        if self._entries.get(name) is entry:
            changed = replace(entry, error=why, rejected=rejected, until_s=until_s)
            self._entries[name] = changed if earlier is None else replace(changed, current=earlier)
            fallback = f"`{earlier.ref}` is served instead" if earlier is not None else "there is no earlier version"
            logger.warning("`%s` cannot be served, %s: %s", version, fallback, why)
        return earlier

    def _find_earlier(self, name: str, rejected: frozenset[str]) -> Artifact | None:
        """The latest compatible version of `name`, by stage history or by age, that is not in `rejected`."""
        try:
            served = self.match(name)
            versions = {version.id: version for version in reversed(self._artifacts.list_by_registration(name))}
            if served is not None and served.stage in STAGES:
                history = self._artifacts.stage_history(name)
                log = [change["previous"] for change in history if change["stage"] == served.stage]
                versions = {version: versions[version] for version in reversed(log) if version in versions}
            candidates = (version for version in versions.values() if version.id not in rejected)
            return next(filter(self._is_compatible, candidates), None)
        except (ArtifactError, OSError, LookupError, TypeError, AttributeError, ValueError) as error:
            logger.warning("the earlier versions of `%s` cannot be read: %s", name, error)
            return None

    def _is_compatible(self, artifact: Artifact) -> bool:
        try:
            self._requirements.check(artifact)
            self._requirements.check_rank(artifact, self._store)
        except ArtifactError:
            return False
        return True

    def refresh(self) -> None:
        """Updates the index. Raises OSError if the store cannot be listed."""
        with self._refreshing:  # or a slow refresh would bring back the versions from before a promotion
            self._refresh()

    def _refresh(self) -> None:
        self._kept.expire()
        if self._only is not None:
            listings = dict.fromkeys(self._only(), self._store)
        elif all(adapter.merged for adapter in self._served):  # nothing in the registry could enter the index
            listings = {}
        else:
            listings = self._registry.list_artifacts()

        entries: dict[str, CatalogEntry] = {}
        for name in sorted(listings):
            served = self.match(name)
            if served is not None and not served.merged and name != self._reserved:
                entries[name] = self._load_entry(name, served, listings[name])
        self._entries = entries
        self.names = tuple(name for name, entry in entries.items() if entry.current is not None)
        all_names = (*self.names, *self._merged)
        stages = [(name, served.stage) for name in all_names if (served := self.match(name)) is not None]
        stages += [(name, entry.settings.stage) for name, entry in entries.items() if entry.settings is not None]
        self.aliases = {f"{name}@{stage}": (name, stage) for name, stage in stages if stage in STAGES}

    async def poll(self, *, now: bool = False) -> None:
        """Refreshes on a thread, one at a time, if `now` is set or the last poll was `POLL_INTERVAL_S` ago."""
        running = self._polling is not None and not self._polling.done()
        if not running and (now or self._clock() - self._polled_s >= POLL_INTERVAL_S):
            self._polled_s = self._clock()
            self._polling = asyncio.ensure_future(asyncio.to_thread(self._refresh_or_log))
        if self._polling is not None:
            elapsed_s = 0.0 if now else self._clock() - self._polled_s
            await asyncio.wait({self._polling}, timeout=max(0.0, MAX_WAIT_S - elapsed_s))

    def _refresh_or_log(self) -> None:
        try:
            self.refresh()
        except OSError as error:
            logger.warning("the store cannot be read; using the cached index: %s", error)

    def _load_entry(self, name: str, served: ServedAdapter, store: KeyListing | None = None) -> CatalogEntry:
        """The entry of `name`, read again if its stamp in `store` changed. On a read error the old entry stays, and the
        next poll retries."""
        cached = self._entries.get(name)
        try:
            stamp = self._stamp(name, served, store or self._store)
            is_fresh = cached is not None and cached.stamp == stamp and self._clock() < cached.until_s
            return cached if cached is not None and is_fresh else self._read(name, served, stamp, cached)
        except OSError as error:
            logger.warning("artifact `%s` cannot be read; using its cached entry: %s", name, error)
            stamp = object()  # equals no other
            return cached or CatalogEntry(stamp, None, f"artifact `{name}`: cannot be read: {error}")

    def match(self, name: str) -> ServedAdapter | None:
        """The job's entry that selects the artifact `name`, whether or not that exists."""
        if not is_name(name):  # a folder created by hand
            return None
        served = next((adapter for adapter in self._served if fnmatchcase(name, adapter.artifact)), None)
        return None if served is not None and served.is_pattern and is_team_artifact(name) else served

    def _stamp(self, name: str, served: ServedAdapter, store: KeyListing) -> object:
        stages = store.stamp(f"artifacts/{name}/stages.json")
        if served.stage in STAGES:
            return stages
        return stages, store.stamp(registrations_key(name)), *store.list(f"artifacts/{name}/versions")

    def _read(self, name: str, served: ServedAdapter, stamp: object, cached: CatalogEntry | None) -> CatalogEntry:
        """Reads the entry of `name`. An incompatible version leaves the previous one in place."""
        current, error = self._find_version(name, served.stage)
        until_s = math.inf
        if error is not None:
            own = None if cached is None else cached.current
            current = self._find_kept(name, served, own)
            if current is not None:
                until_s = self._clock() + REJECT_S  # another gateway may record a later version
                if cached is None or cached.error != error:
                    logger.warning("`%s` is still served: %s", current.ref, error)

        entry = CatalogEntry(stamp, current, error, until_s=until_s, is_superseded=error is not None)
        if served.canary is None or current is None:
            return entry
        canary, error = self._find_version(name, served.canary.stage)
        if canary is None:
            return replace(entry, error=entry.error or error)
        if canary.id == current.id:  # promoted; `NAME@STAGE` stays valid
            return replace(entry, settings=served.canary)
        return replace(entry, canary=canary, settings=served.canary)

    def _find_kept(self, name: str, served: ServedAdapter, own: Artifact | None) -> Artifact | None:
        """The version to serve in place of an incompatible one. `own`: the version that this catalog has."""
        try:
            return next(filter(self._is_compatible, self._kept.list_candidates(name, served, own)), own)
        except (ArtifactError, LookupError, TypeError, AttributeError, ValueError) as error:
            logger.warning("the earlier versions of `%s` cannot be read: %s", name, error)
            return own

    def _find_version(self, name: str, stage: str | None) -> tuple[Artifact | None, str | None]:
        """The version in `stage` of `name`, or the reason why it is not served; both None for an empty stage."""
        try:
            if stage in STAGES and stage not in self._artifacts.stages(name):
                return None, None
            artifact = self._artifacts.find(ArtifactRef(name, stage))
            self._requirements.check(artifact)
            self._requirements.check_rank(artifact, self._store)
        except ArtifactError as error:
            return None, str(error)
        except (LookupError, TypeError, AttributeError, ValueError) as error:  # one bad record must not affect others
            return None, f"artifact `{name}`: its record cannot be read: {error}"
        return artifact, None
