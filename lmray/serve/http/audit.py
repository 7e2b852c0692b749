"""The gateway's part of the audit log: usage, admin actions and reloaded keys. No request waits for the store."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from fastapi import FastAPI, Request
from starlette.types import ASGIApp, Receive, Scope, Send

from lmray.serve.http.request_stats import RequestStats
from lmray.serve.keys import ApiKey
from lmray.store.audit.log import Entry, get_default_actor
from lmray.store.audit.usage import Usage
from lmray.store.audit.writer import AuditWriter
from lmray.store.storage.store import Store

ADMIN_ACTIONS = {
    "/admin/adapters/{reference}/{action}": ("adapter.{action}", "{reference}"),
    "/admin/drift/{version}/reset": ("drift.reset", "{version}"),
}
"""Route -> the action and the target of its entry, from the path's parameters."""


def add_audit(app: FastAPI, store: Store, endpoint: str) -> None:
    """Records what happens in `app` in the audit log of `store`. Call it after all other middleware is added."""
    writer = app.state.audit = AuditWriter(store, endpoint)
    app.state.audit_endpoint = endpoint
    app.add_middleware(_AuditMiddleware, writer=writer)
    app.router.on_shutdown.append(writer.close)
    for name in ("keyring", "admin_keyring"):
        if (keyring := getattr(app.state, name, None)) is not None:
            keyring.on_reload = partial(_record_keys, writer, endpoint)


def get_actor(http: Request) -> str:
    """The name of the request's key; on a server without keys, the user who runs it."""
    key = getattr(getattr(http.state, "stats", None), "key", "")
    return f"key:{key}" if key else get_default_actor()


def audit(http: Request, action: str, target: str, /, **details: object) -> None:
    """Queues an entry for what the request `http` has done."""
    if (writer := getattr(http.app.state, "audit", None)) is not None:
        writer.add(Entry(action, target, get_actor(http), {"endpoint": http.app.state.audit_endpoint, **details}))


class _AuditMiddleware:
    """Reads each request's `RequestStats` once they are final."""

    def __init__(self, app: ASGIApp, *, writer: AuditWriter):
        self._app = app
        self._writer = writer

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await self._app(scope, receive, send)
        finally:
            if scope.get("method") == "POST" and (stats := scope.get("state", {}).get("stats")) is not None:
                self._record(scope, stats)

    def _record(self, scope: Scope, stats: RequestStats) -> None:
        has_failed = not 200 <= stats.status < 300
        if stats.model:  # set only to a model that exists, so clients cannot add rows
            tokens = stats.num_prompt_tokens, stats.num_completion_tokens
            self._writer.count(Usage(stats.key, stats.model, 1, int(has_failed), *tokens))
        elif stats.path in ADMIN_ACTIONS and not has_failed:
            action, target = (text.format_map(scope["path_params"]) for text in ADMIN_ACTIONS[stats.path])
            audit(Request(scope), action, target)


def _record_keys(writer: AuditWriter, endpoint: str, field: str, old: Sequence[ApiKey], new: Sequence[ApiKey]) -> None:
    """Records the names of the keys that a reload of the file at `field` has changed."""
    before, after = ({key.name: key for key in keys} for keys in (old, new))
    changed = [name for name in after if name in before and before[name] != after[name]]
    details = {"added": sorted(after.keys() - before), "removed": sorted(before.keys() - after), "changed": changed}
    writer.add(Entry("keys.reload", endpoint, f"endpoint:{endpoint}", {"file": field, **details}))
