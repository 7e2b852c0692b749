"""Adds the console to an endpoint's app: its pages, scripts and style sheets, which need no key."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import RedirectResponse, Response

from lmray.serve.http.auth import Authenticator
from lmray.serve.http.console.downloads import DownloadRoutes
from lmray.serve.http.console.endpoint_routes import get_endpoint, get_history
from lmray.serve.http.console.guard import LoopbackGuard
from lmray.serve.http.console.store_routes import StoreRoutes, describe_views
from lmray.serve.http.console.team_routes import TeamRoutes
from lmray.serve.http.middleware import add_error_handling
from lmray.serve.http.page import STRICT_POLICY, hash_inline, make_security_headers
from lmray.serve.monitoring.metrics import GatewayMetrics
from lmray.serve.plan import ServePlan
from lmray.storage.store import Store

API = "/console/api"
FOLDER = Path(__file__).with_name("static")
MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
FRAME = "frame.html"
POLICY = STRICT_POLICY | dict.fromkeys(("script-src", "style-src", "frame-src"), "'self'")


def add_console(app: FastAPI, plan: ServePlan) -> None:
    """Adds `/console/` to an app that has the fine-tuning API, unless `http.page` is off. Without keys, it also guards
    the console and that API against other web sites."""
    if plan.fine_tuning is None:
        return
    if not app.state.auth.has_keys:
        app.add_middleware(LoopbackGuard)
    if not plan.page:
        return
    team = TeamRoutes(app.state.teams, app.state.fine_tuning, plan.fine_tuning, plan.limits)
    downloads = DownloadRoutes(team, app.state.fine_tuning.records, plan.limits)
    routes = (
        ("GET", "/session", team.get_session),
        ("GET", "/files/{id}/preview", team.preview_file),
        ("POST", "/preflight", team.run_preflight),
        ("GET", "/jobs/{id}/held-out", team.get_held_out),
        ("GET", "/jobs/{id}/yaml", team.get_yaml),
        ("GET", "/jobs/{id}/report", team.get_report),
        ("GET", "/models", team.list_models),
        ("POST", "/models/promote", team.promote),
        ("POST", "/models/rollback", team.roll_back),
        ("GET", "/models/export", downloads.export),
        ("GET", "/files/{id}/prompts", downloads.list_prompts),
        ("POST", "/files/{id}/answers", downloads.add_columns),
        ("GET", "/endpoint", get_endpoint),
    )
    _add_routes(app, StoreRoutes(app.state.teams.store, plan.endpoint), routes)


def make_store_app(store: Store) -> FastAPI:
    """A console that only shows `store`: it has no keys and no model."""
    app = FastAPI(docs_url=None, redoc_url=None, openapi_url=None)
    app.state.auth = Authenticator(())
    app.add_middleware(LoopbackGuard)
    add_error_handling(app, metrics=GatewayMetrics(), sends_request_id=False)

    async def get_session(http: Request) -> dict[str, Any]:
        return {"key": None, "can_train": False, "can_browse": True, **describe_views(http, has_models=False)}

    async def redirect() -> Response:
        return RedirectResponse("console/")

    app.add_api_route("/", redirect, methods=["GET"])
    _add_routes(app, StoreRoutes(store, "console"), [("GET", "/session", get_session)])
    return app


def _add_routes(app: FastAPI, store: StoreRoutes, own: Sequence[tuple[str, str, Callable[..., Any]]]) -> None:
    routes = (
        ("GET", "/runs", store.list_runs),
        ("GET", "/runs/{name}", store.get_run),
        ("GET", "/runs/{name}/yaml", store.get_yaml),
        ("GET", "/runs/{name}/report", store.get_report),
        ("GET", "/curves", store.get_curves),
        ("GET", "/registry", store.list_artifacts),
        ("GET", "/history", get_history),
    )
    for method, path, route in (*own, *routes):
        app.add_api_route(API + path, route, methods=[method], include_in_schema=False)
    app.state.store_routes = store
    add_assets(app)
    app.state.has_console = True


def add_assets(app: FastAPI) -> None:
    """Adds `/console/` and its files to `app`. Their content security policy allows only this server, and no HTML from
    text. A report is HTML, so it is shown in `frame.html`: a sandbox without an origin, network or scripts."""
    files = {path.name: path.read_text(encoding="utf-8") for path in FOLDER.iterdir() if path.suffix in MEDIA_TYPES}
    headers, frame_headers = map(make_security_headers, (POLICY, _make_frame_policy(files[FRAME])))

    async def redirect() -> Response:
        return RedirectResponse("console/")  # relative, as the endpoint may have a route prefix

    async def index() -> Response:
        return await asset("index.html")

    async def asset(name: str) -> Response:
        if name not in files:
            raise HTTPException(404)
        media_type = MEDIA_TYPES[Path(name).suffix]
        return Response(files[name], media_type=media_type, headers=frame_headers if name == FRAME else headers)

    for path, route in (("/console", redirect), ("/console/", index), ("/console/{name}", asset)):
        app.add_api_route(path, route, methods=["GET"], include_in_schema=False)


def _make_frame_policy(html: str) -> dict[str, str]:
    [script] = re.findall(r"<script>(.*?)</script>", html, re.DOTALL)
    return {
        "sandbox": "allow-scripts",
        "default-src": "'none'",
        "script-src": hash_inline(script),
        "style-src": "'unsafe-inline'",
        "img-src": "data:",
        "base-uri": "'none'",
        "form-action": "'none'",
        "frame-ancestors": "'self'",
    }
