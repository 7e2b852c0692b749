"""Every route of an endpoint and of `lmray ui`: without a key, with the command's key, and from another web site."""

from __future__ import annotations

import re
import shlex
from contextlib import closing

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from lmray.cli import main
from lmray.on_ray.console import RayCluster
from lmray.store.storage.store import open_store
from tests.unit.teams.console.endpoints import build_console_app
from tests.unit.teams.console.views import SECRET, connect_views
from tests.unit.teams.endpoints import chat_rows, to_jsonl
from tests.unit.teams.queues import FakeQueue

pytestmark = pytest.mark.integration

PAGES = {"GET /", "GET /console", "GET /console/", "GET /console/x"}
INFERENCE = {
    *(f"GET /{path}" for path in ("health", "ready", "openapi.json", "metrics", "load", "v1/models", "v1/models/x")),
    *(f"POST /v1/{path}" for path in ("chat/completions", "completions", "responses", "decisions", "embeddings")),
    *(f"POST /{path}" for path in ("v1/rerank", "v2/rerank", "rerank", "tokenize", "detokenize")),
}
"""A new route needs a key unless it is added here."""
FOREIGN = (
    {"Origin": "http://pages.example"},
    {"Host": "pages.example"},
    {"Host": "pages.example", "Origin": "http://pages.example"},
)
UPLOAD = {"files": {"file": ("rows.jsonl", to_jsonl(chat_rows()))}, "data": {"purpose": "fine-tune"}}


@pytest.fixture
def start(tiny_model, tmp_path, request):
    """Starts the endpoint of `lmray ui`, or with `has_key=False` one that a job file describes."""

    def start(*overrides: str, has_key: bool = True) -> FastAPI:
        cluster = RayCluster(lambda: None)
        app = build_console_app(tiny_model, tmp_path, FakeQueue(), *overrides, cluster=cluster, has_key=has_key)
        request.addfinalizer(app.state.teams.close)
        request.addfinalizer(app.state.auth.close)
        return app

    return start


def connect(app: FastAPI, key: str | None = None) -> TestClient:
    headers = {} if key is None else {"Authorization": f"Bearer {key}"}
    return TestClient(app, base_url="http://127.0.0.1", headers=headers)


def list_routes(app: FastAPI) -> set[str]:
    return {f"{method} {re.sub(r'{.*?}', 'x', route.path)}" for route in app.routes for method in route.methods}


def walk(client: TestClient, routes: set[str], headers: dict[str, str] | None = None) -> dict[str, int]:
    with client:  # one event loop for all requests
        return {route: client.request(*route.split(), headers=headers).status_code for route in sorted(routes)}


@pytest.mark.parametrize("server", ["endpoint", "ui", "views"])
def test_without_a_key_only_pages_and_inference_answer_and_other_sites_get_nothing(start, tmp_path, server):
    if server == "views":
        app = connect_views(open_store(str(tmp_path))).app
    else:
        app = start(has_key=server == "ui")
    routes = list_routes(app)
    assert "POST /console/api/cluster/jobs/x/x" in routes

    for route, status in walk(connect(app), routes).items():
        if route in PAGES | INFERENCE:
            assert status not in (401, 403), route
        elif " /admin/" in route and server == "endpoint":
            assert status == 404, route
        else:
            assert status == 401, route

    secret = SECRET if server == "views" else app.state.secret
    for headers in FOREIGN:
        assert set(walk(connect(app, secret), routes, headers).values()) == {403}, headers
    assert connect(app, "wrong").get("/console/api/runs").status_code == 401


def test_a_job_can_open_its_routes_to_the_machine_but_not_to_other_sites(start):
    app = start("http.require_api_key=false")
    assert app.state.secret is None
    assert connect(app).post("/v1/files", **UPLOAD).is_success and connect(app).get("/console/api/runs").is_success
    assert set(walk(connect(app), list_routes(app), FOREIGN[0]).values()) == {403}


def test_files_that_were_made_without_keys_stay_reachable(start, capsys):
    before = start("http.require_api_key=false")
    with closing(before.state.teams):
        path = f"/v1/files/{connect(before).post('/v1/files', **UPLOAD).json()['id']}"

    first = start()
    second = start()
    assert connect(second, second.state.secret).get(path).is_success
    assert connect(second, first.state.secret).get(path).status_code == 401

    endpoint = start(has_key=False)
    message = connect(endpoint).get(path).json()["error"]["message"]
    [command] = re.findall(r"`lmray (keys create .*?)`", message)
    capsys.readouterr()
    with pytest.raises(SystemExit, match="0"):
        main(shlex.split(command))
    endpoint.state.auth.stored_keyring.poll()
    assert connect(endpoint, capsys.readouterr().out.strip()).get(path, headers=FOREIGN[2]).is_success

    with pytest.raises(SystemExit, match="0"):
        main(shlex.split(command.replace("create app", "create other").replace("--team local", "")))
    assert "--team local" in capsys.readouterr().err
