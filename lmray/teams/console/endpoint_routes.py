"""The console's routes for operators: this endpoint's load and adapters, and the store's usage and audit log."""

from __future__ import annotations

import json
import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from itertools import islice
from typing import Any

from fastapi import Request

from lmray.serve.http.auth import get_auth
from lmray.serve.http.extension import GatewayParts
from lmray.serve.http.page import summarize_load
from lmray.serve.keys import LOCAL_TEAM
from lmray.store.audit.recent import RecentEntries
from lmray.store.audit.usage import USAGE_ACTION, read_usage
from lmray.store.storage.store import Store
from lmray.teams.console.store_routes import authorize_admin, call_store

NUM_DAYS = 30
NUM_ENTRIES = 100
COUNTS = ("requests", "errors", "prompt_tokens", "completion_tokens", "training_tokens")


async def get_endpoint(http: Request, gateway: GatewayParts) -> dict[str, Any]:
    authorize_admin(http)
    latency = {}
    for label, histogram in (
        ("Time to first token", gateway.metrics.first_token_s),
        ("Time per token", gateway.metrics.inter_token_s),
    ):
        sums = defaultdict[str, float](float)
        for sample in (sample for family in histogram.collect() for sample in family.samples):
            sums[sample.name.rpartition("_")[2]] += sample.value
        latency |= {label: sums["sum"] / sums["count"]} if sums["count"] else {}
    load = summarize_load(await gateway.router.stats(), num_requests=0)
    adapters = json.loads(bytes((await gateway.admin.list_adapters()).body))
    canaries = json.loads(bytes((await gateway.admin.canaries()).body))
    counts = {name: load[name] for name in ("replicas", "running", "waiting")}
    return {"load": counts, "latency": latency, "adapters": adapters["adapters"], **canaries}


async def get_history(
    http: Request, store: Store, endpoint: str, recent: RecentEntries | None = None
) -> dict[str, Any]:
    """`recent`: from `follow_audit_log`, and the same for every request, so that each reads only the new entries."""
    authorize_admin(http)
    teams = {(endpoint, key.name): key.team for key in get_auth(http).list_keys()}
    return await call_store(_read_history, store, teams, recent or follow_audit_log(store))


def follow_audit_log(store: Store) -> RecentEntries:
    # A day's usage is logged on that day or later, and the first day that is shown began up to a day before the period.
    return RecentEntries(store, period_s=(NUM_DAYS + 1) * 86_400, num_entries=NUM_ENTRIES)


def _read_history(store: Store, teams: Mapping[tuple[str, str], str], recent: RecentEntries) -> dict[str, Any]:
    """`teams`: by endpoint and key, where they are known; any other key stands for itself."""
    since = time.strftime("%Y-%m-%d", time.gmtime(time.time() - NUM_DAYS * 86_400))
    totals = defaultdict(Counter)
    for (day, endpoint, key, _), usage in read_usage(store, recent.read).items():
        if day >= since:
            team = teams.get((endpoint, key), f"key {key}" if key else LOCAL_TEAM)
            totals[endpoint, team].update({name: getattr(usage, name) for name in COUNTS})
    entries = (entry for entry in recent.read() if entry.action != USAGE_ACTION)
    fields = ("time", "actor", "action", "target")
    return {
        "usage": [{"endpoint": endpoint, "team": team, **sums} for (endpoint, team), sums in sorted(totals.items())],
        "audit": [{name: getattr(entry, name) for name in fields} for entry in islice(entries, NUM_ENTRIES)],
    }
