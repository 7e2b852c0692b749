"""Admin routes of a running endpoint: list, load, unload, pin and compare adapters. They exist only if admin keys are
configured.

Adapters are named `NAME` (the served version), `NAME@STAGE` or `NAME@VERSION`; no route takes a path.
"""

from __future__ import annotations

import asyncio
from typing import Any

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse, Response
from pydantic import BaseModel, ConfigDict, ValidationError

from lmray.artifacts.artifact import ArtifactRef, Artifacts
from lmray.errors import ArtifactError, did_you_mean
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.http.keyring import Keyring
from lmray.serve.http.request_stats import RequestStats
from lmray.serve.models.pins import Pins
from lmray.serve.monitoring.drift import DriftDetector
from lmray.serve.plan import ServePlan
from lmray.storage.store import open_store


class ResponseScore(BaseModel):
    """A score for one response."""

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False)
    id: str
    score: float


REPLICA_ACTIONS, PIN_ACTIONS = ("load", "prewarm", "unload"), ("pin", "unpin")


def add_admin(app: FastAPI, fleet: Fleet, plan: ServePlan, drift: DriftDetector | None = None) -> None:
    """Adds the `/admin` routes to an app from `make_app`, if the plan has admin keys."""
    if plan.admin_keys:
        admin = _Admin(fleet, plan, drift)
        app.add_api_route("/admin/drift", admin.drift, methods=["GET"])
        app.add_api_route("/admin/drift/{version}/reset", admin.reset_drift, methods=["POST"])
        app.add_api_route("/admin/adapters", admin.list, methods=["GET"])
        app.add_api_route("/admin/canaries", admin.canaries, methods=["GET"])
        app.add_api_route("/admin/canaries/scores", admin.score, methods=["POST"])
        app.add_api_route("/admin/adapters/{reference}/{action}", admin.act, methods=["POST"])


class _Admin:
    def __init__(self, fleet: Fleet, plan: ServePlan, drift: DriftDetector | None):
        store = open_store(plan.store, retry=None)
        self._fleet, self._plan, self._drift = fleet, plan, drift
        self._keyring = Keyring(plan.admin_keys)
        self._artifacts, self._pins = Artifacts(store), Pins(store, plan.endpoint)

    async def list(self, http: Request) -> Response:
        """Lists served and rejected adapters, and each replica's cache. A merged model is listed once per version that
        its replicas serve."""
        if (denied := self._authenticate(http)) is not None:
            return denied
        await self._fleet.catalog.poll(now=True)
        catalog, pinned = self._fleet.catalog, await asyncio.to_thread(self._pins.names)
        adapters = [
            _entry(name, indexed.current.ref, pinned=name in pinned, error=indexed.error)
            for name in catalog.names
            if (indexed := catalog.get_entry(name)) is not None and indexed.current is not None
        ]
        served = {entry["name"] for entry in adapters}
        adapters += [
            _entry(name, None, pinned=name in pinned, error=reason)
            for name, reason in catalog.errors.items()
            if name not in served
        ]
        for name, versions in (await self._fleet.get_merged_versions()).items():
            adapters += [_entry(name, version, merged=True) for version in versions or [None]]
        return JSONResponse({"adapters": adapters, "replicas": await self._manage_all("list", "")})

    async def act(self, http: Request, reference: str, action: str) -> Response:
        """Runs `action` on every replica. 404: unknown adapter; 409: a merged one, or all replicas failed."""
        if (denied := self._authenticate(http)) is not None:
            return denied
        if action not in (known := REPLICA_ACTIONS + PIN_ACTIONS):
            message = f"unknown action `{action}`; available: {', '.join(known)}"
            hint = did_you_mean(action, known)
            return _error(404, f"{message}; {hint}" if hint else message, code="unknown_action")
        if (name := reference.partition("@")[0]) in self._plan.merged and action != "unpin":
            message = f"`{name}` is merged: its replicas serve nothing else; promote the version they should serve"
            return _error(409, message, code="not_done")
        if action in PIN_ACTIONS:
            return await self._pin(reference, pinned=action == "pin")
        artifact = await asyncio.to_thread(self._find, reference)
        outcomes = await self._manage_all(action, artifact)
        if not outcomes:
            return _error(409, "no replica is running", code="not_done")
        errors = [outcome["error"] for outcome in outcomes if outcome["error"]]
        if errors and len(errors) == len(outcomes):
            return _error(409, errors[0], code="not_done")
        return JSONResponse({"version": artifact, "replicas": outcomes})

    async def canaries(self, http: Request) -> Response:
        """Statistics of each canary and its current version, and the reason for any rollback."""
        return self._authenticate(http) or JSONResponse({"canaries": self._fleet.canaries.report()})

    async def score(self, http: Request) -> Response:
        """Accepts `{"id": RESPONSE_ID, "score": NUMBER}`; higher is better."""
        if (denied := self._authenticate(http)) is not None:
            return denied
        try:
            body = ResponseScore.model_validate_json(await http.body())
        except ValidationError as error:
            return _error(400, str(error.errors(include_url=False)[0]["msg"]), code="invalid_score")
        self._fleet.canaries.record_score(body.id, body.score)
        return JSONResponse({"canaries": self._fleet.canaries.report()})

    async def drift(self, http: Request) -> Response:
        """The drift status of each version; `versions` is null if sampling is off."""
        return self._authenticate(http) or JSONResponse({"versions": self._drift and self._drift.report()})

    async def reset_drift(self, http: Request, version: str) -> Response:
        """Rebuilds a version's baseline from its next completions."""
        if (denied := self._authenticate(http)) is not None:
            return denied
        if self._drift is None:
            return _error(404, "no completions are sampled; set `monitor.sample_fraction`", code="not_watched")
        await self._drift.reset(version)
        return JSONResponse({"versions": self._drift.report()})

    async def _pin(self, name: str, *, pinned: bool) -> Response:
        catalog = self._fleet.catalog
        await catalog.poll(now=True)
        if pinned and catalog.get_entry(name) is None:
            hint = did_you_mean(name, catalog.names)
            raise ArtifactError(f"adapter `{name}`", catalog.errors.get(name, "is not served"), hint=hint)
        names = await asyncio.to_thread(lambda: self._pins.change(name, pinned=pinned))
        return JSONResponse({"pinned": list(names), "replicas": await self._manage_all("follow", "")})

    async def _manage_all(self, action: str, handle: str) -> list[dict[str, Any]]:
        return await self._fleet.replicas.call_all("manage", action, handle)

    def _find(self, reference: str) -> str:
        """The handle of `reference`. Raises ArtifactError if it is unknown or incompatible."""
        ref = ArtifactRef.parse(reference)
        entry = self._fleet.catalog.get_entry(ref.name)
        if entry is None or entry.current is None:
            hint = did_you_mean(ref.name, self._fleet.catalog.names)
            raise ArtifactError(f"adapter `{ref.name}`", "is not served", hint=hint)
        if ref.at is None:
            return entry.current.ref
        artifact = self._artifacts.find(ref)
        self._plan.adapter_requirements.check(artifact)
        return artifact.ref

    def _authenticate(self, http: Request) -> Response | None:
        """The 401 response for a request without a valid admin key, else None."""
        scheme, _, key = http.headers.get("authorization", "").partition(" ")
        stats: RequestStats = http.state.stats
        stats.path = http.scope["route"].path
        known = self._keyring.find(key.strip()) if scheme.lower() == "bearer" else None
        # The two files are reloaded separately, so a key may end up in both; it then counts as a client key.
        if known is not None and http.app.state.keyring.find(key.strip()) is None:
            stats.key = known.name
            return None
        message = "wrong admin key" if key else "no admin key; send `Authorization: Bearer KEY`"
        return _error(401, message, code="invalid_api_key", headers={"WWW-Authenticate": "Bearer"})


def _entry(
    name: str, version: str | None, *, pinned: bool = False, error: str | None = None, merged: bool = False
) -> dict[str, Any]:
    return {"name": name, "version": version, "pinned": pinned, "refused": error, "merged": merged}


def _error(status: int, message: str, *, code: str, headers: dict[str, str] | None = None) -> Response:
    body = {"message": message, "type": "invalid_request_error", "param": None, "code": code}
    return JSONResponse({"error": body}, status, headers=headers)
