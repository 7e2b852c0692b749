"""The routes under `/v1/fine_tuning/jobs`, and the deletion of their models."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from fastapi import Request

from lmray.config.endpoint import HttpLimits
from lmray.inference.protocol.failures import RequestError
from lmray.serve.http.audit import audit, get_actor
from lmray.serve.http.auth import get_auth
from lmray.serve.http.body import parse_body, read_body
from lmray.serve.http.extension import GatewayParts
from lmray.serve.http.intake import resolve_model
from lmray.serve.http.routing import ModelRouter
from lmray.store.storage.store import Store
from lmray.teams.dispatcher import Repeat
from lmray.teams.fine_tuning.deletion import delete_version
from lmray.teams.fine_tuning.jobs import FineTuningJobs
from lmray.teams.fine_tuning.objects import iterate_checkpoints, iterate_events, to_job_object
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.paging import PageQuery, make_page
from lmray.teams.service import Teams

PATH = "/v1/fine_tuning/jobs"
MAX_LISTED = 1000


def add_fine_tuning_routes(gateway: GatewayParts, teams: Teams, jobs: FineTuningJobs) -> None:
    app = gateway.app
    routes = _JobRoutes(teams, jobs, gateway.plans[0].limits, gateway.router)
    app.add_api_route(PATH, routes.create, methods=["POST"])
    app.add_api_route(PATH, routes.list, methods=["GET"])
    app.add_api_route(PATH + "/{id}", routes.retrieve, methods=["GET"])
    app.add_api_route(PATH + "/{id}/cancel", routes.cancel, methods=["POST"])
    app.add_api_route(PATH + "/{id}/pause", routes.pause, methods=["POST"])
    app.add_api_route(PATH + "/{id}/resume", routes.resume, methods=["POST"])
    app.add_api_route(PATH + "/{id}/events", routes.events, methods=["GET"])
    app.add_api_route(PATH + "/{id}/checkpoints", routes.checkpoints, methods=["GET"])
    app.add_api_route("/v1/models/{name:path}", routes.delete_model, methods=["DELETE"])


class _JobRoutes:
    def __init__(self, teams: Teams, jobs: FineTuningJobs, limits: HttpLimits, router: ModelRouter):
        self._teams = teams
        self._jobs = jobs
        self._limits = limits
        self._router = router

    async def create(self, http: Request) -> dict[str, Any]:
        team, quota = self._teams.authorize(http)
        call = self._teams.call
        key = get_auth(http).authenticate(http)
        content = await read_body(http, self._limits)
        may_use = bool if key is None else key.can_access
        record = await call(lambda: self._jobs.make_record(team, parse_body(content), may_use=may_use))
        options = {"max_active": quota.max_active_jobs, "repeat": Repeat.from_headers(http.headers)}
        created = await call(self._jobs.create, record.replace(actor=get_actor(http)), **options)
        if created.id == record.id:
            audit(http, "fine_tuning.create", created.id, team=team, model=created.request.model)
        return await call(to_job_object, self._teams.store, created)

    async def list(self, http: Request) -> dict[str, Any]:
        team, _ = self._teams.authorize(http)
        query = PageQuery.parse(http.query_params, max_limit=MAX_LISTED)
        matches = _parse_filter(http.query_params)

        def read_page() -> dict[str, Any]:
            records = filter(matches, self._jobs.records.iterate(team, query))
            return make_page((to_job_object(self._teams.store, record) for record in records), query)

        return await self._teams.call(read_page)

    async def retrieve(self, http: Request, id: str) -> dict[str, Any]:
        team, _ = self._teams.authorize(http)
        return await self._teams.call(lambda: to_job_object(self._teams.store, self._jobs.records.get(team, id)))

    async def cancel(self, http: Request, id: str) -> dict[str, Any]:
        return await self._act(http, id, "cancel")

    async def pause(self, http: Request, id: str) -> dict[str, Any]:
        return await self._act(http, id, "pause")

    async def resume(self, http: Request, id: str) -> dict[str, Any]:
        return await self._act(http, id, "resume")

    async def events(self, http: Request, id: str) -> dict[str, Any]:
        return await self._list_parts(http, id, iterate_events)

    async def checkpoints(self, http: Request, id: str) -> dict[str, Any]:
        return await self._list_parts(http, id, iterate_checkpoints)

    async def delete_model(self, http: Request, name: str) -> dict[str, Any]:
        team, _ = self._teams.authorize(http)
        route = await resolve_model(http, name, get_auth(http).authenticate(http))
        if not route.team or route.adapter is None:
            raise RequestError("model", f"`{name}` is not a fine-tuned model", allowed="the team's `ft:` models")
        await self._teams.call(delete_version, self._teams, team, route.adapter, name=name, actor=get_actor(http))
        self._router.expire_fine_tuned()
        audit(http, "model.delete", name, team=team)
        return {"id": name, "object": "model", "deleted": True}

    async def _act(self, http: Request, id: str, action: str) -> dict[str, Any]:
        team, _ = self._teams.authorize(http)
        record, has_changed = await self._teams.call(self._jobs.act, team, id, action)
        if has_changed:
            audit(http, f"fine_tuning.{action}", id, team=team)
        return await self._teams.call(to_job_object, self._teams.store, record)

    async def _list_parts(
        self, http: Request, id: str, iterate: Callable[[Store, FineTuningRecord, PageQuery], Iterator[dict[str, Any]]]
    ) -> dict[str, Any]:
        team, _ = self._teams.authorize(http)
        query = PageQuery.parse(http.query_params, max_limit=MAX_LISTED)
        record = await self._teams.call(self._jobs.records.get, team, id)
        return await self._teams.call(lambda: make_page(iterate(self._teams.store, record, query), query))


def _parse_filter(query: Mapping[str, str]) -> Callable[[FineTuningRecord], bool]:
    """`metadata[KEY]=VALUE` selects jobs with that entry, `metadata=null` those without metadata."""
    wanted = {name[9:-1]: value for name, value in query.items() if name.startswith("metadata[") and name[-1] == "]"}
    if query.get("metadata", "") not in ("", "null") or (query.get("metadata") and wanted):
        raise RequestError(
            "metadata", f"is `{query['metadata']}`", allowed="metadata[KEY]=VALUE, or metadata=null alone"
        )
    if query.get("metadata"):
        return lambda record: record.request.metadata is None
    return lambda record: wanted.items() <= (record.request.metadata or {}).items()
