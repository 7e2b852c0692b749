"""Admin routes of a running endpoint: list, load, unload, pin and compare adapters. They answer only on an endpoint
that has admin keys.

Adapters are named `NAME` (the served version), `NAME@STAGE` or `NAME@VERSION`; no route takes a path. The query
parameter `model` selects a base model.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from fastapi import Depends, FastAPI, Request
from fastapi.responses import JSONResponse, Response
from pydantic import BaseModel, ConfigDict, ValidationError

from lmray.errors import ArtifactError, LmrayError, did_you_mean
from lmray.inference.protocol.failures import error_body
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.http.auth import Authenticator
from lmray.serve.http.routing import ModelRouter
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.models.pins import Pins
from lmray.serve.monitoring.drift import DriftDetector
from lmray.serve.plan import ServePlan
from lmray.store.artifacts.artifact import ArtifactRef, Artifacts
from lmray.store.storage.store import open_store


class ResponseScore(BaseModel):
    """A score for one response."""

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False)
    id: str
    score: float


REPLICA_ACTIONS = ("load", "prewarm", "unload")
PIN_ACTIONS = ("pin", "unpin")


def add_admin_routes(
    app: FastAPI, models: Sequence[tuple[Fleet, ServePlan]], drift: DriftDetector | None
) -> EndpointAdmin:
    """Adds the `/admin` routes to an app from `make_routed_app`. They give a 404 until there is an admin key, which
    may be created while the endpoint runs. The fleets of `models` share their canaries."""
    admin = EndpointAdmin(models, app.state.router, drift)
    auth: Authenticator = app.state.auth
    auth.add_admin_keys(models[0][1].admin_keys)
    app.state.admin_keyring = auth.admin_keyring

    async def authenticate(http: Request) -> None:
        auth.require_admin(http)

    for method, path, route in (
        ("GET", "/admin/drift", admin.drift),
        ("POST", "/admin/drift/{version}/reset", admin.reset_drift),
        ("GET", "/admin/adapters", admin.list_adapters),
        ("GET", "/admin/canaries", admin.canaries),
        ("POST", "/admin/canaries/scores", admin.score),
        ("POST", "/admin/adapters/{reference}/{action}", admin.act),
    ):
        app.add_api_route(path, route, methods=[method], dependencies=[Depends(authenticate)])
    return admin


class EndpointAdmin:
    """The handlers of the `/admin` routes. They check no key themselves."""

    def __init__(self, models: Sequence[tuple[Fleet, ServePlan]], router: ModelRouter, drift: DriftDetector | None):
        self._models = {plan.model_name: _ModelAdmin(fleet, plan) for fleet, plan in models}
        self._router = router
        self._drift = drift
        self._fleets = [fleet for fleet, _ in models]

    @property
    def _canaries(self) -> Canaries:
        return self._fleets[0].canaries

    async def list_adapters(self, model: str | None = None) -> Response:
        """Lists served and rejected adapters, and each replica's cache, of all base models or one. Base models whose
        replicas fail to respond are in `errors`, unless all do."""
        models = self._models if model is None else {model: self._get_model(model)}
        listing: dict[str, Any] = {"adapters": [], "replicas": [], "errors": {}}

        async def add(name: str, admin: _ModelAdmin) -> None:
            try:
                adapters = await admin.list_adapters()
                replicas = await admin.manage_all("list", "")
            except LmrayError as error:
                listing["errors"][name] = str(error)
                if len(listing["errors"]) == len(models):
                    raise
            else:
                listing["adapters"] += [entry | {"model": name} for entry in adapters]
                listing["replicas"] += [replica | {"model": name} for replica in replicas]

        await asyncio.gather(*(add(*item) for item in models.items()))
        for entries in (listing["adapters"], listing["replicas"]):
            entries.sort(key=lambda entry: list(models).index(entry["model"]))
        return JSONResponse(listing)

    async def act(self, reference: str, action: str, model: str | None = None) -> Response:
        """Runs `action` on every replica of `model`, by default of the base model that the adapter's requests go to."""
        if action not in (known := REPLICA_ACTIONS + PIN_ACTIONS):
            message = f"unknown action `{action}`; available: {', '.join(known)}"
            hint = did_you_mean(action, known)
            return _error(404, f"{message}; {hint}" if hint else message, code="unknown_action")
        if model is None:
            await asyncio.gather(*(admin.catalog.poll(now=True) for admin in self._models.values()))
            model = await self._choose_model(reference.partition("@")[0])
        return await self._get_model(model).act(reference, action)

    async def canaries(self) -> Response:
        """Statistics of each canary and its current version, and the reason for any rollback."""
        await self._canaries.refresh([fleet.catalog for fleet in self._fleets])
        return JSONResponse({"canaries": self._canaries.report()})

    async def score(self, http: Request) -> Response:
        """Accepts `{"id": RESPONSE_ID, "score": NUMBER}`; higher is better."""
        try:
            body = ResponseScore.model_validate_json(await http.body())
        except ValidationError as error:
            return _error(400, str(error.errors(include_url=False)[0]["msg"]), code="invalid_score")
        await self._canaries.submit_score(body.id, body.score, [fleet.catalog for fleet in self._fleets])
        return JSONResponse({"canaries": self._canaries.report()})

    async def drift(self) -> Response:
        """The drift status of each version; `versions` is null if sampling is off."""
        if self._drift is not None:
            await self._drift.refresh()
        return JSONResponse({"versions": self._drift and self._drift.report()})

    async def reset_drift(self, version: str) -> Response:
        """Rebuilds a version's baseline from its next completions."""
        if self._drift is None:
            return _error(404, "no completions are sampled; set `monitor.sample_fraction`", code="not_watched")
        await self._drift.reset(version)
        return JSONResponse({"versions": self._drift.report()})

    async def _choose_model(self, adapter: str) -> str:
        """The base model that serves `adapter`, else one that can say why it does not."""
        if (route := await self._router.find_adapter(adapter)) is not None:
            return route.model.name
        return max(self._models, key=lambda name: self._models[name].catalog.match(adapter) is not None)

    def _get_model(self, name: str) -> _ModelAdmin:
        if name not in self._models:
            allowed = ", ".join(self._models)
            hint = did_you_mean(name, self._models)
            raise ArtifactError(f"base model `{name}`", "is not served", allowed=allowed, hint=hint)
        return self._models[name]


class _ModelAdmin:
    """The adapters of one base model."""

    def __init__(self, fleet: Fleet, plan: ServePlan):
        store = open_store(plan.store, retry=None)
        self._fleet = fleet
        self._plan = plan
        self._artifacts = Artifacts(store)
        self._pins = Pins(store, plan.endpoint)

    @property
    def catalog(self) -> AdapterCatalog:
        return self._fleet.catalog

    async def list_adapters(self) -> list[dict[str, Any]]:
        """A merged model is listed once per version that its replicas serve."""
        await self.catalog.poll(now=True)
        pinned = await asyncio.to_thread(self._pins.names)
        adapters = [
            _entry(name, indexed.current.ref, pinned=name in pinned, error=indexed.error)
            for name in self.catalog.names
            if (indexed := self.catalog.get_entry(name)) is not None and indexed.current is not None
        ]
        served = {entry["name"] for entry in adapters}
        adapters += [
            _entry(name, None, pinned=name in pinned, error=reason)
            for name, reason in self.catalog.errors.items()
            if name not in served
        ]
        for name, versions in (await self._fleet.get_merged_versions()).items():
            adapters += [_entry(name, version, merged=True) for version in versions or [None]]
        return adapters

    async def act(self, reference: str, action: str) -> Response:
        """404: unknown adapter; 409: a merged one, or all replicas failed."""
        if (name := reference.partition("@")[0]) in self._plan.merged and action != "unpin":
            message = f"`{name}` is merged: its replicas serve nothing else; promote the version they should serve"
            return _error(409, message, code="not_done")
        if action in PIN_ACTIONS:
            return await self._pin(reference, pinned=action == "pin")
        artifact = await asyncio.to_thread(self._find, reference)
        outcomes = await self.manage_all(action, artifact)
        if not outcomes:
            return _error(409, "no replica is running", code="not_done")
        errors = [outcome["error"] for outcome in outcomes if outcome["error"]]
        if errors and len(errors) == len(outcomes):
            return _error(409, errors[0], code="not_done")
        return JSONResponse({"version": artifact, "replicas": outcomes})

    async def manage_all(self, action: str, handle: str) -> list[dict[str, Any]]:
        return await self._fleet.replicas.call_all("manage", action, handle)

    async def _pin(self, name: str, *, pinned: bool) -> Response:
        await self.catalog.poll(now=True)
        if pinned and self.catalog.get_entry(name) is None:
            hint = did_you_mean(name, self.catalog.names)
            raise ArtifactError(f"adapter `{name}`", self.catalog.errors.get(name, "is not served"), hint=hint)
        names = await asyncio.to_thread(lambda: self._pins.change(name, pinned=pinned))
        return JSONResponse({"pinned": list(names), "replicas": await self.manage_all("follow", "")})

    def _find(self, reference: str) -> str:
        """The handle of `reference`. Raises ArtifactError if it is unknown or incompatible."""
        ref = ArtifactRef.parse(reference)
        entry = self.catalog.get_entry(ref.name)
        if entry is None or entry.current is None:
            raise ArtifactError(
                f"adapter `{ref.name}`", "is not served", hint=did_you_mean(ref.name, self.catalog.names)
            )
        if ref.at is None:
            return entry.current.ref
        artifact = self._artifacts.find(ref)
        self._plan.adapter_requirements.check(artifact)
        return artifact.ref


def _entry(
    name: str, version: str | None, *, pinned: bool = False, error: str | None = None, merged: bool = False
) -> dict[str, Any]:
    return {"name": name, "version": version, "pinned": pinned, "refused": error, "merged": merged}


def _error(status: int, message: str, *, code: str) -> Response:
    return JSONResponse(error_body(message, code=code), status)
