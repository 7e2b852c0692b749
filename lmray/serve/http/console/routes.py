"""Adds the console to an endpoint's app."""

from __future__ import annotations

from fastapi import FastAPI

from lmray.serve.http.console.assets import add_assets
from lmray.serve.http.console.guard import LoopbackGuard
from lmray.serve.http.console.store_routes import StoreRoutes
from lmray.serve.http.console.team_routes import TeamRoutes
from lmray.serve.plan import ServePlan

API = "/console/api"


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
    store = StoreRoutes(app.state.teams)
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
        ("GET", "/runs", store.list_runs),
        ("GET", "/runs/{name}", store.get_run),
        ("GET", "/runs/{name}/yaml", store.get_yaml),
        ("GET", "/runs/{name}/report", store.get_report),
        ("GET", "/registry", store.list_artifacts),
    )
    for method, path, route in routes:
        app.add_api_route(API + path, route, methods=[method], include_in_schema=False)
    add_assets(app)
    app.state.has_console = True
