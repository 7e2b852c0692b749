"""Adds the console to an endpoint's app: its pages, scripts and style sheets, which need no key."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse, RedirectResponse, Response

from lmray.common.redaction import redact_urls
from lmray.serve.http.auth import Authenticator
from lmray.serve.http.extension import GatewayParts
from lmray.serve.http.middleware import add_error_handling
from lmray.serve.http.origin import LoopbackGuard
from lmray.serve.http.page import HELPERS, STRICT_POLICY, hash_inline, make_security_headers
from lmray.serve.keys import ApiKey
from lmray.serve.monitoring.metrics import GatewayMetrics
from lmray.store.storage.store import Store
from lmray.teams.console.cluster_routes import Cluster, ClusterRoutes
from lmray.teams.console.downloads import DownloadRoutes
from lmray.teams.console.endpoint_routes import follow_audit_log, get_endpoint, get_history
from lmray.teams.console.store_routes import StoreRoutes, authorize_admin, describe_views
from lmray.teams.console.team_routes import TeamRoutes
from lmray.teams.fine_tuning.jobs import FineTuningJobs
from lmray.teams.http.admin import TeamAdmin
from lmray.teams.service import Teams

API = "/console/api"
FOLDER = Path(__file__).with_name("static")
MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
FRAME = "frame.html"
STANDALONE_ENDPOINT = "console"
"""The endpoint that a console without a gateway stands for: that of `lmray ui`."""
POLICY = STRICT_POLICY | dict.fromkeys(("script-src", "style-src", "frame-src"), "'self'")
SHOWS_ROWS = ("/preview", "/preflight", "/held-out", "/report", "/prompts", "/answers", "/jobs/{id}/yaml")
"""The ends of the paths whose responses have users' own text. These routes redact the rest themselves."""


class _RedactedResponse(JSONResponse):
    """JSON without the credentials of URLs, which job files and other stored records may have."""

    def render(self, content: object) -> bytes:
        return super().render(redact_urls(content))


def add_console(
    gateway: GatewayParts, teams: Teams, jobs: FineTuningJobs, admin: TeamAdmin, cluster: Cluster | None
) -> None:
    """Adds `/console/` to a gateway that has the fine-tuning API; with a `cluster`, also the views for operators."""
    plan = gateway.plans[0]
    assert plan.fine_tuning is not None
    team = TeamRoutes(teams, jobs, plan.fine_tuning, plan.limits, gateway.router, can_operate=cluster is not None)
    downloads = DownloadRoutes(team, jobs.records, plan.limits)

    async def describe_endpoint(http: Request) -> dict[str, Any]:
        return await get_endpoint(http, gateway)

    routes = (
        ("GET", "/session", team.get_session),
        ("GET", "/files/{id}/preview", team.preview_file),
        ("POST", "/preflight", team.run_preflight),
        ("GET", "/jobs/{id}/held-out", team.get_held_out),
        ("GET", "/jobs/{id}/yaml", team.get_yaml),
        ("GET", "/jobs/{id}/report", team.get_report),
        ("GET", "/jobs/{id}/summary", team.get_summary),
        ("GET", "/models", team.list_models),
        ("POST", "/models/promote", team.promote),
        ("POST", "/models/rollback", team.roll_back),
        ("GET", "/models/export", downloads.export),
        ("GET", "/files/{id}/prompts", downloads.list_prompts),
        ("POST", "/files/{id}/answers", downloads.add_columns),
        ("GET", "/endpoint", describe_endpoint),
    )
    _add_routes(gateway.app, routes)

    store_routes = StoreRoutes(gateway.store, plan.endpoint)
    _add_store_routes(gateway.app, store_routes, plan.endpoint)
    add_assets(gateway.app)
    if cluster is not None:
        add_cluster_routes(gateway.app, ClusterRoutes(store_routes, cluster, admin))


def make_store_app(store: Store, key: ApiKey, cluster: Cluster | None = None, *, notice: str | None = None) -> FastAPI:
    """A console that only shows `store` and `cluster` to the holder of `key`, and has no model. Each view begins with
    `notice`."""
    app = FastAPI(docs_url=None, redoc_url=None, openapi_url=None)
    app.state.auth = Authenticator(())
    app.state.auth.add_admin_keys((key,))
    app.add_middleware(LoopbackGuard, auth=app.state.auth)
    add_error_handling(app, metrics=GatewayMetrics(), sends_request_id=False)

    async def get_session(http: Request) -> dict[str, Any]:
        authorize_admin(http)
        views = describe_views(can_operate=cluster is not None, has_models=False)
        return {"key": None, "can_train": False, "can_browse": True, "notice": notice, **views}

    async def redirect() -> Response:
        return RedirectResponse("console/")

    app.add_api_route("/", redirect, methods=["GET"])
    _add_routes(app, [("GET", "/session", get_session)])

    store_routes = StoreRoutes(store, STANDALONE_ENDPOINT)
    app.state.store_routes = store_routes  # `lmray ui` fills their index before the first request
    _add_store_routes(app, store_routes, STANDALONE_ENDPOINT)
    add_assets(app)
    if cluster is not None:
        add_cluster_routes(app, ClusterRoutes(store_routes, cluster, None))
    return app


def _add_store_routes(app: FastAPI, store: StoreRoutes, endpoint: str) -> None:
    recent = follow_audit_log(store.store)

    async def describe_history(http: Request) -> dict[str, Any]:
        return await get_history(http, store.store, endpoint, recent)

    routes = (
        ("GET", "/runs", store.list_runs),
        ("GET", "/runs/{name}", store.get_run),
        ("GET", "/runs/{name}/yaml", store.get_yaml),
        ("GET", "/runs/{name}/report", store.get_report),
        ("GET", "/curves", store.get_curves),
        ("GET", "/registry", store.list_artifacts),
        ("GET", "/history", describe_history),
    )
    _add_routes(app, routes)


def add_cluster_routes(app: FastAPI, cluster: ClusterRoutes) -> None:
    """Adds the views for operators to an app that has the console."""
    routes = (
        ("GET", "/sweeps/{name}", cluster.get_sweep),
        ("POST", "/sweeps/{name}/trials/{id}/promote", cluster.promote_trial),
        ("GET", "/cluster", cluster.get_cluster),
        ("GET", "/cluster/jobs/{id}/log", cluster.get_log),
        ("POST", "/cluster/jobs/{id}/{action}", cluster.act_on_job),
        ("GET", "/endpoints", cluster.list_endpoints),
    )
    _add_routes(app, routes)


def _add_routes(app: FastAPI, routes: Sequence[tuple[str, str, Callable[..., Any]]]) -> None:
    """`routes`: the method, the path below `API` and the handler of each."""
    for method, path, route in routes:
        response_class = JSONResponse if path.endswith(SHOWS_ROWS) else _RedactedResponse
        app.add_api_route(API + path, route, methods=[method], include_in_schema=False, response_class=response_class)


def add_assets(app: FastAPI) -> None:
    """Adds `/console/` and its files to `app`. Their content security policy allows only this server, and no HTML from
    text. A report is HTML, so it is shown in `frame.html`: a sandbox without an origin, network or scripts."""
    paths = [*FOLDER.iterdir(), *HELPERS]
    files = {path.name: path.read_text(encoding="utf-8") for path in paths if path.suffix in MEDIA_TYPES}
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
