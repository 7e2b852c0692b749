"""Makes known what a gateway serves: to the store, so that nobody removes it and the next gateway serves the same, and
to `lmray endpoints status`."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, LmrayError
from lmray.serve.last_served import LastServed, read_last_adapters, write_last_adapters
from lmray.serve.models.catalog import AdapterCatalog, CatalogEntry
from lmray.serve.models.rollbacks import Rollbacks
from lmray.serve.plan import ServePlan, list_stages, list_versions
from lmray.serve.stage_followers import describe_following
from lmray.store.artifacts.artifact import ArtifactRef
from lmray.store.artifacts.leases import LeaseHolder
from lmray.store.storage.store import open_store

POLL_S = 2.0
REFRESH_S = 10.0
"""Interval at which the catalogs are refreshed, as otherwise only requests do."""
logger = get_logger(__name__)


class ServedVersions:
    """The versions of one gateway's models and adapters."""

    def __init__(
        self,
        plans: Sequence[ServePlan],
        catalogs: Sequence[AdapterCatalog],
        publish: Callable[[dict[str, Any]], None],
    ):
        """`publish` gets the `version` and `message` of each adapter that is not merged, whenever they change."""
        self._plans = plans
        self._catalogs = catalogs
        self._publish = publish
        self._published: dict[str, Any] | None = None
        self._store = open_store(plans[0].store, retry=None)
        self._endpoint = plans[0].endpoint
        self._lease = LeaseHolder(self._store, self._endpoint, "gateway")
        self._recorded: list[LastServed] | None = None
        self._has_warned = False
        self._rollbacks: Mapping[str, str] = {}
        self._stopping = threading.Event()

    def start(self) -> None:
        """Polls until `stop`, on a thread, so that a store that hangs delays nothing."""
        threading.Thread(target=self._follow, name="lmray-versions", daemon=True).start()

    def stop(self) -> None:
        self._stopping.set()
        self._lease.release()

    def poll(self) -> None:
        self._hold_versions()
        if any(not adapter.merged for plan in self._plans for adapter in plan.served):
            self._record_adapters()

        adapters = self._describe_adapters()
        if adapters != self._published:
            self._publish(adapters)
            self._published = adapters

    def _hold_versions(self) -> None:
        versions = []
        follows = []
        for plan, catalog in zip(self._plans, self._catalogs, strict=True):
            entries = _list_entries(catalog).values()
            current = [*list_versions(plan), *(entry.current.ref for entry in entries if entry.current)]
            versions += [*current, *(entry.canary.ref for entry in entries if entry.canary)]
            if plan.stage or plan.served:
                follows.append(describe_following(plan, current))
        self._lease.hold(versions, [stage for plan in self._plans for stage in list_stages(plan)], follows)

    def _record_adapters(self) -> None:
        """Corrects the record after a change of versions or a `refresh`. The next poll repeats a failed write."""
        adapters = []
        for plan, catalog in zip(self._plans, self._catalogs, strict=True):
            for name, entry in _list_entries(catalog).items():
                served = catalog.match(name)
                assert served is not None and entry.current is not None
                followed = ArtifactRef(name, served.stage)
                adapters.append(LastServed(f"{plan.model_name}:{name}", str(followed), entry.current.ref))
        if adapters == self._recorded:
            return

        try:
            stored = self._read_record()
            wanted = [*adapters, *self._select_adapters_that_are_down(stored or [])]
            if wanted != stored:  # another gateway may have written the same
                write_last_adapters(self._store, self._endpoint, wanted)
        except (LmrayError, OSError) as error:  # an endpoint can serve from a read-only store
            if not self._has_warned:
                logger.warning("%s: its adapters cannot be recorded for the next gateway: %s", self._endpoint, error)
            self._has_warned = True
            return
        self._recorded = adapters
        self._has_warned = False

    def _read_record(self) -> list[LastServed] | None:
        try:
            return read_last_adapters(self._store, self._endpoint)
        except ArtifactError as error:
            logger.warning("%s %s, so it is written anew", error.where, error.found)
            return None

    def _select_adapters_that_are_down(self, recorded: Sequence[LastServed]) -> list[LastServed]:
        """The recorded adapters that this gateway cannot serve. They stay recorded, since the cause may pass."""
        bases = dict(self._plans[0].unavailable)
        names = set[str]()
        for plan, catalog in zip(self._plans, self._catalogs, strict=True):
            names.update(f"{plan.model_name}:{name}" for name in catalog.errors if catalog.get_entry(name) is None)
        return [one for one in recorded if one.model in names or one.model.rpartition(":")[0] in bases]

    def _describe_adapters(self) -> dict[str, Any]:
        entries: dict[str, CatalogEntry] = {}
        for catalog in self._catalogs:
            for name, entry in _list_entries(catalog).items():
                # Several base models may have an adapter's versions; requests go to the one with the current.
                if name not in entries or (entries[name].error and not entry.error):
                    entries[name] = entry

        # The catalog's hint would ask for what such a job has already. The driver reports why a rollout fails.
        for model in (plan.unmerged for plan in self._plans):
            if model is not None and (entry := entries.get(model.name)) is not None and entry.is_superseded:
                message = f"answers until the driver has rolled out the version of `{model.name}@{model.stage}`"
                entries[model.name] = replace(entry, error=message)

        if any(entry.canary and entry.canary.ref not in self._rollbacks for entry in entries.values()):
            with suppress(OSError):  # the known rollbacks stay, and the next poll reads again
                self._rollbacks = Rollbacks(self._store, self._endpoint).reasons

        adapters = {name: _describe_adapter(entry, self._rollbacks) for name, entry in entries.items()}
        for catalog in self._catalogs:
            for name, reason in catalog.missing.items():
                if name not in entries or _has_same_version(entries[name], catalog.get_entry(name)):
                    adapters[name] = {"version": "", "message": f"is not served: {reason}"}
        return adapters

    def _follow(self) -> None:
        refreshed_s = time.monotonic()
        while not self._stopping.is_set():
            try:
                if time.monotonic() - refreshed_s >= REFRESH_S:
                    refreshed_s = time.monotonic()
                    self.refresh()
                self.poll()
            except Exception as error:  # this thread must survive any error, or the lease would lapse
                logger.warning("the served versions cannot be recorded: %s", error)
            self._stopping.wait(POLL_S)

    def refresh(self) -> None:
        """Refreshes the catalogs, and has the next poll check the record: a gateway that lagged behind, or one from
        before an update, may have written it last."""
        with suppress(OSError):  # requests report that the store is down
            for plan, catalog in zip(self._plans, self._catalogs, strict=True):
                if any(not adapter.merged for adapter in plan.served):
                    catalog.refresh()
            self._recorded = None


def _list_entries(catalog: AdapterCatalog) -> dict[str, CatalogEntry]:
    return {name: entry for name in catalog.names if (entry := catalog.get_entry(name)) is not None}


def _has_same_version(entry: CatalogEntry, other: CatalogEntry | None) -> bool:
    return other is not None and entry.current is other.current


def _describe_adapter(entry: CatalogEntry, rollbacks: Mapping[str, str]) -> dict[str, str]:
    assert entry.current is not None
    lines = [entry.error] if entry.error else []
    canary = entry.canary
    if canary is not None and entry.settings is not None and canary.ref in rollbacks:
        lines.append(f"its canary {canary.ref} was rolled back: {rollbacks[canary.ref]}")
        lines.append(f"  hint: `lmray artifacts withdraw {canary.name} {entry.settings.stage}` empties its stage")
    return {"version": entry.current.id[:12], "message": "\n".join(lines)}
