"""A gateway's catalog and what it makes known, without its HTTP app."""

from __future__ import annotations

from typing import Any

from lmray.serve.fleet.served_versions import ServedVersions
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.models.kept_adapters import KeptAdapters
from lmray.serve.plan import ServePlan
from lmray.store.storage.store import open_store

OTHER_BASE = {"source": "other", "digest": "e" * 64}


class Gateway:
    def __init__(self, plan: ServePlan):
        store = open_store(plan.store)
        kept = KeptAdapters(store, plan.endpoint, plan.model_name, is_resumed=plan.is_resumed)
        self.catalog = AdapterCatalog(store, plan.served, plan.adapter_requirements, kept=kept)
        self.reports: list[dict[str, Any]] = []
        self.versions = ServedVersions([plan], [self.catalog], self.reports.append)

    def poll(self) -> dict[str, Any]:
        """The adapters as `lmray endpoints status` gets them."""
        self.versions.refresh()
        self.versions.poll()
        return self.reports[-1]
