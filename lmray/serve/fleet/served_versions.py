"""Makes known what a gateway serves: to the store, so that nobody removes it, and to `lmray endpoints status`."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from lmray.artifacts.leases import LeaseHolder
from lmray.logs import get_logger
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.plan import ServePlan, list_stages, list_versions
from lmray.storage.store import open_store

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
        self._lease = LeaseHolder(open_store(plans[0].store, retry=None), plans[0].endpoint, "gateway")
        self._stopping = threading.Event()

    def start(self) -> None:
        """Polls until `stop`, on a thread, so that a store that hangs delays nothing."""
        threading.Thread(target=self._follow, name="lmray-versions", daemon=True).start()

    def stop(self) -> None:
        self._stopping.set()
        self._lease.release()

    def poll(self) -> None:
        versions = [version for plan in self._plans for version in list_versions(plan)]
        adapters: dict[str, Any] = {}
        for catalog in self._catalogs:
            errors = catalog.errors
            for name in catalog.names:
                entry = catalog.get_entry(name)
                if entry is None or entry.current is None:
                    continue
                versions += [artifact.ref for artifact in (entry.current, entry.canary) if artifact is not None]
                # Several base models may have an adapter's versions; requests go to the one with the current.
                if name not in adapters or (adapters[name]["message"] and name not in errors):
                    adapters[name] = {"version": entry.current.id[:12], "message": errors.get(name, "")}

        self._lease.hold(versions, [stage for plan in self._plans for stage in list_stages(plan)])
        if adapters != self._published:
            self._publish(adapters)
            self._published = adapters

    def _follow(self) -> None:
        refreshed_s = time.monotonic()
        while not self._stopping.is_set():
            try:
                if time.monotonic() - refreshed_s >= REFRESH_S:
                    refreshed_s = time.monotonic()
                    self._refresh()
                self.poll()
            except Exception as error:  # this thread must survive any error, or the lease would lapse
                logger.warning("the served versions cannot be recorded: %s", error)
            self._stopping.wait(POLL_S)

    def _refresh(self) -> None:
        for plan, catalog in zip(self._plans, self._catalogs, strict=True):
            if any(not adapter.merged for adapter in plan.served):
                with suppress(OSError):  # requests report that the store is down
                    catalog.refresh()
