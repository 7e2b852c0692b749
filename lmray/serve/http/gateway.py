"""The gateway: a FastAPI app that serves the OpenAI API over the `Backend` of each base model.

Runs in one process or in a Serve deployment, and handles tokens, text, keys and errors, independent of the engine. CORS
is off on purpose: pages of other origins get no access. The middleware keeps each request's `RequestStats` in
`http.state.stats`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse, Response
from fastapi.routing import APIRoute
from pydantic import JsonValue
from transformers import PreTrainedTokenizerBase

from lmray import __version__
from lmray.errors import LmrayError
from lmray.inference.protocol.completion import Backend
from lmray.inference.protocol.failures import to_http_error
from lmray.inference.protocol.pooling import RERANK_ALIASES, ROUTES
from lmray.serve.http.decisions import DecisionRoutes, describe_trained_question
from lmray.serve.http.generation import GenerationRoutes
from lmray.serve.http.intake import Intake, resolve_model
from lmray.serve.http.middleware import add_error_handling
from lmray.serve.http.origin import LoopbackGuard
from lmray.serve.http.page import add_page
from lmray.serve.http.pooling import PoolingRoutes
from lmray.serve.http.quotas import RateLimiters
from lmray.serve.http.routed_model import ModelTokenizers, RoutedModel
from lmray.serve.http.routing import ModelRouter, Route
from lmray.serve.http.settings import GatewaySettings
from lmray.serve.http.tokenization import TokenizationRoutes
from lmray.serve.openapi import openapi_document
from lmray.serve.shared import flush_documents


def make_app(
    backend: Backend, tokenizer: PreTrainedTokenizerBase, settings: GatewaySettings, call_folder: Path | None = None
) -> FastAPI:
    """Builds the app of `make_routed_app` for a single base model. `call_folder` is that of an adapter which `backend`
    applies to every request."""
    tokenizers = ModelTokenizers(
        tokenizer,
        settings.tokenizers,
        call_folder=call_folder,
        needs_system_role=bool(settings.request_defaults.system_message),
    )
    model = RoutedModel(backend, settings, lambda: tokenizers)
    model.load()
    return make_routed_app(ModelRouter([model]))


def make_routed_app(
    router: ModelRouter, rate_limiters: RateLimiters | None = None, *, has_console: bool = False
) -> FastAPI:
    """Builds the app with the `/v1` routes, `/health`, `/ready`, `/metrics` and `/openapi.json`. Other routes find
    `auth`, `router`, `metrics` and the `openapi` document in `app.state`. Default rate limiters: this app's own.
    `has_console`: the chat page links to `/console/`, which the caller adds."""
    # FastAPI's own telemetry looks for a provider on every request, and would export the messages of errors.
    telemetry: Any = {"tracing": False, "metrics": False, "logs": False}
    app = FastAPI(docs_url=None, redoc_url=None, openapi_url=None, telemetry=telemetry)
    settings = router.models[0].settings  # keys, limits and filters are the same for all base models
    intake = Intake(settings, rate_limiters or RateLimiters(settings.keys))
    status = _StatusRoutes(intake, router)
    generation = GenerationRoutes(intake, router, settings)
    decisions = DecisionRoutes(intake, settings)
    pooling = PoolingRoutes(intake, settings)
    tokenization = TokenizationRoutes(intake, router, settings)

    app.state.auth = intake.auth
    app.state.keyring = intake.auth.keyring
    app.state.router = router
    app.state.metrics = intake.metrics
    app.state.openapi = openapi_document(version=__version__, has_keys=intake.auth.has_keys)

    app.add_api_route("/health", _health, methods=["GET"])
    app.add_api_route("/openapi.json", _openapi, methods=["GET"])
    app.add_api_route("/ready", status.ready, methods=["GET"])
    app.add_api_route("/metrics", status.metrics_page, methods=["GET"])
    app.add_api_route("/v1/models", status.models, methods=["GET"])
    app.add_api_route("/v1/models/{name:path}", status.model, methods=["GET"])
    add_model_route = partial(app.router.add_api_route, methods=["POST"], route_class_override=_PlainRoute)
    add_model_route("/v1/chat/completions", generation.chat)
    add_model_route("/v1/completions", generation.complete)
    add_model_route("/v1/responses", generation.respond)
    add_model_route("/v1/decisions", decisions.decide)
    add_model_route(ROUTES["embed"], pooling.embed)
    add_model_route(ROUTES["rerank"], pooling.rerank)
    for path in RERANK_ALIASES:
        add_model_route(path, pooling.rerank, include_in_schema=False)
    app.add_api_route("/tokenize", tokenization.tokenize, methods=["POST"])
    app.add_api_route("/detokenize", tokenization.detokenize, methods=["POST"])

    app.router.on_shutdown.append(flush_documents)
    app.router.on_shutdown.append(intake.auth.close)
    if settings.page:
        add_page(app, router, intake.metrics, intake.auth.require_metrics, has_console=has_console)
    app.add_middleware(LoopbackGuard, auth=intake.auth)
    add_error_handling(app, metrics=intake.metrics, sends_request_id=settings.sends_request_id)
    return app


class _PlainRoute(APIRoute):
    """A route whose function takes the request and returns a response. It skips FastAPI's dependency injection, which
    costs time even without dependencies."""

    def get_route_handler(self) -> Callable[[Request], Coroutine[Any, Any, Response]]:
        return self.endpoint


async def _health() -> dict[str, str]:
    return {"status": "alive"}


async def _openapi(http: Request) -> Response:
    document = http.app.state.openapi
    prefix = http.scope.get("root_path")
    if prefix:  # the document's paths do not include the prefix under which the app is mounted
        document = document | {"servers": [{"url": prefix}]}
    return JSONResponse(document)


async def _describe_call(name: str, route: Route, *, is_admin: bool) -> dict[str, JsonValue]:
    """The `call` in the card of the model `name`, if its version records one. Only an admin gets its system message.
    Raises RemoteError."""
    tokenizers = await route.model.get_tokenizers()
    version = await asyncio.to_thread(tokenizers.open_version, route.name, route.adapter_ref)
    call = version.call
    if call is None:
        return {}

    if call.system_message is not None and not is_admin:
        call = replace(call, system_message=None)
        if route.model.settings.call_defaults.choose_system_message(version.call) is None:
            call = replace(call, row_parts=(*call.row_parts, "system"))  # the gateway does not supply it

    question = None if version.question is None else version.question.to_request()
    described: dict[str, JsonValue] = {"route": call.route, "request": call.make_request(name, question)}
    if route.model.settings.pooling is None or version.decider is not None:
        described["decoding"] = call.decoding
        described["labels"] = list(call.labels)
        described["max_row_tokens"] = call.max_row_tokens
    return {"call": described}


class _StatusRoutes:
    """The routes that tell what the endpoint serves, and how it does."""

    def __init__(self, intake: Intake, router: ModelRouter):
        self._auth = intake.auth
        self._metrics = intake.metrics
        self._router = router
        self._created = int(time.time())

    async def ready(self) -> Response:
        """200 if a request to any model would be served, else 503 with the reason. One scaled to zero is ready."""
        try:
            readiness = await self._router.read_readiness()
        except LmrayError as error:
            return JSONResponse(to_http_error(error).body, 503)

        body: dict[str, Any] = {"status": "ready"}
        unavailable = [name for name, is_ready in readiness.items() if not is_ready]
        if unavailable:
            body["degraded"] = True
        if not self._auth.has_keys:  # this route asks for no key, so it must not reveal the names
            body["models"] = [name for name, is_ready in readiness.items() if is_ready]
            if unavailable:
                body["unavailable"] = unavailable
        return JSONResponse(body)

    async def metrics_page(self, http: Request) -> Response:
        self._auth.require_metrics(http)
        return Response(await self._metrics.render(), media_type="text/plain; version=0.0.4; charset=utf-8")

    async def models(self, http: Request) -> dict[str, Any]:
        key = self._auth.authenticate(http)
        routes = await self._router.list_models(key)
        cards = [self._make_model_card(name, route) for name, route in routes.items()]
        return {"object": "list", "data": cards}

    async def model(self, http: Request, name: str) -> dict[str, Any]:
        is_admin = self._auth.find_admin(http) is not None
        key = None if is_admin else self._auth.authenticate(http)
        route = await resolve_model(http, name, key)
        card = self._make_model_card(name, route) | await describe_trained_question(route)
        return card | await _describe_call(name, route, is_admin=is_admin)

    def _make_model_card(self, name: str, route: Route) -> dict[str, Any]:
        """The object that describes the model `name` in `/v1/models`."""
        model = route.model
        card: dict[str, Any] = {
            "id": name,
            "object": "model",
            "created": route.created or self._created,
            "owned_by": route.team or "lmray",
            "parent": model.name if route.adapter else None,
            "max_model_len": model.settings.max_length,
        }
        if model.settings.pooling is not None and model.decider is None:  # to apps, a decision model is of one kind
            card["task"] = model.settings.pooling.task
        if route.adapter_ref is not None:
            card["version"] = route.adapter_ref.partition("@")[2]
        elif route.version is not None:
            card["version"] = route.version
        if model.takes_images:
            card["supports_images"] = True
        return card
