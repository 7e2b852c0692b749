"""The routes under `/v1/batches`, and their part of the OpenAPI document."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

from fastapi import Request
from pydantic import BaseModel

from lmray.config import dump
from lmray.errors import ArtifactError, DataError
from lmray.generate.batch_lines import find_model_name
from lmray.inference.protocol.failures import RequestError
from lmray.inference.protocol.pooling import ROUTES
from lmray.models.chat import match_eos_template
from lmray.models.saved import SavedBase
from lmray.serve.http.audit import audit, get_actor
from lmray.serve.http.auth import get_auth
from lmray.serve.http.body import parse_body, read_body
from lmray.serve.http.extension import GatewayParts
from lmray.serve.http.intake import check_can_chat, check_task
from lmray.serve.http.routing import ModelRouter, Route
from lmray.serve.plan import ServePlan
from lmray.serve.prepare import find_merged_source
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import sha256_json
from lmray.store.storage.store import open_store
from lmray.store.storage.urls import store_urls
from lmray.teams.batch_record import (
    BatchError,
    BatchRecord,
    BatchRequest,
    BatchStatus,
    RequestCounts,
    cancel_batch,
)
from lmray.teams.dispatcher import Repeat
from lmray.teams.files import check_stored_bytes
from lmray.teams.http.openapi import add_paths, add_schemas, describe, describe_list, refer
from lmray.teams.paging import PageQuery, make_page
from lmray.teams.service import Teams

PATH = "/v1/batches"
MAX_LISTED = 100
BATCHES_PER_SHARD = 4
"""A shard waits for its slowest request, so it should fill the engine several times. A kill loses one per worker."""


def add_batch_routes(gateway: GatewayParts, teams: Teams) -> None:
    app = gateway.app
    routes = _BatchRoutes(teams, gateway.plans, gateway.router)
    app.add_api_route(PATH, routes.create, methods=["POST"])
    app.add_api_route(PATH, routes.list, methods=["GET"])
    app.add_api_route(PATH + "/{id}", routes.retrieve, methods=["GET"])
    app.add_api_route(PATH + "/{id}/cancel", routes.cancel, methods=["POST"])
    _add_to_document(gateway.openapi)


class _BatchRoutes:
    def __init__(self, teams: Teams, plans: Sequence[ServePlan], router: ModelRouter):
        self._teams = teams
        self._router = router
        self._plans = {plan.model_name: plan for plan in plans}
        self._limits = plans[0].limits
        self._dispatcher = teams.add_dispatcher(BatchRecord)
        self._records = self._dispatcher.records

    async def create(self, http: Request) -> dict[str, Any]:
        """The model is resolved here, with the request's key, and never by the job."""
        team, quota = self._teams.authorize(http)
        call = self._teams.call
        content = await read_body(http, self._limits)
        request = await call(lambda: BatchRequest.parse(parse_body(content)))
        model = await call(self._read_model, team, request, quota.max_stored_bytes)
        route = await self._router.resolve(model, get_auth(http).authenticate(http))
        if request.endpoint in (ROUTES[None], "/v1/responses"):
            await check_can_chat(route)
        else:
            check_task(route, next((task for task, path in ROUTES.items() if path == request.endpoint), None))
        plan = self._plans[route.model.name]
        assert plan.fine_tuning is not None
        job = await call(make_batch_job, route, plan, request.endpoint)
        record = BatchRecord(
            id=BatchRecord.make_id(),
            team=team,
            actor=get_actor(http),
            fingerprint=sha256_json(request.model_dump(mode="json")),
            request=request,
            model=model,
            usage_model=route.label,
            job=await call(store_urls, job, self._teams.store),
            placement=plan.fine_tuning.placement,
        )
        repeat = Repeat.from_headers(http.headers)
        created = await call(self._dispatcher.admit, record, max_active=quota.max_active_jobs, repeat=repeat)
        if created.id == record.id:
            audit(http, "batch.create", record.id, team=team, model=model)
        self._teams.wake()
        return created.to_object()

    async def list(self, http: Request) -> dict[str, Any]:
        team, _ = self._teams.authorize(http)
        query = PageQuery.parse(http.query_params, max_limit=MAX_LISTED)
        objects = (record.to_object() for record in self._records.iterate(team, query))
        return await self._teams.call(make_page, objects, query)

    async def retrieve(self, http: Request, id: str) -> dict[str, Any]:
        team, _ = self._teams.authorize(http)
        return (await self._teams.call(self._records.get, team, id)).to_object()

    async def cancel(self, http: Request, id: str) -> dict[str, Any]:
        team, _ = self._teams.authorize(http)
        record, was_running = await self._teams.call(cancel_batch, self._records, team, id)
        if was_running:
            audit(http, "batch.cancel", id, team=team)
        self._teams.wake()
        return record.to_object()

    def _read_model(self, team: str, request: BatchRequest, max_stored_bytes: int | None) -> str:
        """The model that the input file names. Raises RequestError and HttpError."""
        files = self._teams.files
        param = "input_file_id"
        file = files.get(team, request.input_file_id, param)
        if file.purpose != "batch":
            raise RequestError(param, f"`{file.id}` has the purpose `{file.purpose}`", allowed="batch")
        if max_stored_bytes is not None:  # earlier output, which is never refused, may have exceeded it
            check_stored_bytes(files.count_bytes(team), max_stored_bytes)
        try:
            return find_model_name(files.localize(file), request.endpoint, self._limits, where=param)
        except DataError as error:
            raise RequestError(param, error.found, allowed=error.allowed) from None


class BatchErrors(BaseModel):
    object: Literal["list"]
    data: list[BatchError]


class BatchObject(BaseModel):
    id: str
    object: Literal["batch"]
    created_at: int
    endpoint: str
    input_file_id: str
    completion_window: str
    metadata: dict[str, str] | None
    model: str
    status: BatchStatus
    in_progress_at: int | None
    finalizing_at: int | None
    completed_at: int | None
    failed_at: int | None
    cancelling_at: int | None
    cancelled_at: int | None
    expires_at: None
    expired_at: None
    request_counts: RequestCounts
    usage: dict[str, Any]
    errors: BatchErrors | None
    output_file_id: str | None
    error_file_id: str | None


def _add_to_document(document: dict[str, Any]) -> None:
    add_schemas(document, BatchRequest, BatchObject)
    create = describe("Create a batch.", BatchObject, 400, 404, 408, 413, 429)
    create["requestBody"] = {"required": True, "content": {"application/json": {"schema": refer(BatchRequest)}}}
    paths = {
        PATH: {"post": create, "get": describe_list("List the team's batches.", BatchObject, MAX_LISTED)},
        PATH + "/{id}": {"get": describe("One batch.", BatchObject, 404)},
        PATH + "/{id}/cancel": {"post": describe("Cancel a batch.", BatchObject, 400, 404)},
    }
    add_paths(document, paths)


def make_batch_job(route: Route, plan: ServePlan, endpoint: str) -> dict[str, Any]:
    """The job for requests to `endpoint` with the model of `route`, whose base model has `plan`. May read the store.
    Raises ArtifactError if the model is no longer served."""
    assert plan.fine_tuning is not None
    job = dict(plan.fine_tuning.batch_jobs[plan.model_name])
    if route.adapter in plan.merged:
        served = next(adapter for adapter in plan.served if adapter.artifact == route.adapter)
        loading = {name: value for name, value in job["model"].items() if name in ("dtype", "quantization")}
        job["model"] = {"source": find_merged_source(served, plan), **loading}
    elif route.adapter is not None:
        job["adapter"] = route.adapter if route.team else _find_version(route, route.adapter)
        if route.team:
            version = Artifacts(open_store(plan.store)).find(route.adapter)
            job["model"] = match_eos_template(job["model"], SavedBase.from_artifact(version).chat)
    requests = {"endpoint": endpoint, "separate_reasoning": plan.separate_reasoning, "limits": dump(plan.limits)}
    requests["generation_config"] = plan.generation_config
    requests["defaults"] = dump(plan.request_defaults)
    requests["filters"] = [dump(text_filter) for text_filter in plan.filters]
    output = {"shard_size": BATCHES_PER_SHARD * job["engine"]["max_batch_size"]}
    return job | {"kind": "generate", "requests": requests, "output": output}


def _find_version(route: Route, name: str) -> str:
    """The current version; the canary only if the request names its stage."""
    entry = route.model.catalog and route.model.catalog.get_entry(name)
    if not entry or entry.current is None:
        raise ArtifactError(f"adapter `{name}`", "is not served")
    canary = entry.canary if entry.settings is not None and route.stage == entry.settings.stage else None
    return (canary or entry.current).ref
