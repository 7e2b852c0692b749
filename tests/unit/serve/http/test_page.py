"""The chat page at `/` and its load route: content, access and content security policy."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import re

import httpx
import pytest

from lmray.errors import RemoteError
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.http import page
from lmray.serve.http.gateway import GatewaySettings, make_app
from tests.unit.serve.conftest import MAX_LENGTH
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.http.test_middleware import KEYS

HTML = page.read_page()
IDLE = {
    "replicas": 2,
    "running": 3,
    "waiting": 1,
    "generated_tokens": 34,
    "adapters": ["helper@1", "other@1"],
    "free_blocks": 6,
    "num_blocks": 8,
}


def bearer(key: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {key}"}


def rules(response: httpx.Response) -> dict[str, str]:
    """The content security policy: name -> what is allowed."""
    policy = response.headers["content-security-policy"].split("; ")
    return {name: allowed for name, _, allowed in (rule.partition(" ") for rule in policy)}


@pytest.mark.parametrize("settings", [{}, {"keys": KEYS}])
def test_page_needs_no_key(call, settings):
    response = call(FakeBackend(), "GET", "/", settings=settings)
    assert response.status_code == 200
    assert response.headers["content-type"] == "text/html; charset=utf-8"
    assert response.headers["x-content-type-options"] == "nosniff"
    assert response.text == HTML


def test_policy_allows_only_the_pages_own_script_and_style(call):
    found = rules(call(FakeBackend(), "GET", "/"))
    assert found["default-src"] == found["frame-ancestors"] == found["base-uri"] == "'none'"
    assert found["connect-src"] == "'self'" and found["require-trusted-types-for"] == "'script'"
    for name in ("script", "style"):
        [text] = re.findall(rf"<{name}>(.*?)</{name}>", HTML, re.DOTALL)
        digest = base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
        assert found[f"{name}-src"] == f"'sha256-{digest}'"
    assert not re.search(r"<(?:script|style)\s|\sstyle=|\son\w+=", HTML), "what no hash allows"


def test_page_has_no_external_resources_and_no_html_injection():
    without_svg = HTML.replace("http://www.w3.org/2000/svg", "")
    assert not re.search(r"https?:|//\w+\.|@import|url\(|<link (?!rel=\"icon\" href=\"data:,\")", without_svg)
    assert not re.search(r"(inner|outer)HTML|insertAdjacent|document\.write|\beval\b|localStorage", HTML)
    assert len(page.FILE.read_text(encoding="utf-8").splitlines()) <= 450


def test_page_can_be_disabled(call):
    for path in ("/", "/load"):
        response = call(FakeBackend(), "GET", path, settings={"page": False})
        assert response.status_code == 404 and "message" in response.json()["error"]


def test_load_sums_all_replicas(call):
    response = call(FakeBackend(), "GET", "/load")
    load = response.json()
    assert load.pop("seen_s") > 0
    assert load == IDLE
    assert response.headers["cache-control"] == "no-store"


@pytest.mark.parametrize(("key", "status"), [(None, 401), ("wrong", 401), ("few", 403), ("all", 200)])
def test_load_needs_the_metrics_permission(call, key, status):
    headers = bearer(key) if key else {}
    response = call(FakeBackend(), "GET", "/load", settings={"keys": KEYS}, headers=headers)
    assert response.status_code == status
    assert (
        response.status_code
        == call(FakeBackend(), "GET", "/metrics", settings={"keys": KEYS}, headers=headers).status_code
    )


def test_unresponsive_replicas_are_an_error(call):
    backend = FakeBackend()
    backend.down = RemoteError("endpoint", "no replica answered")
    assert call(backend, "GET", "/load").status_code == 503


def test_load_has_the_time_of_its_poll():
    told = {"running": 1, "seen_s": 100.0}
    assert page.summarize_load([told, told], num_requests=2)["seen_s"] == 100.0


def test_load_counts_requests_queued_in_the_gateway():
    assert page.summarize_load([], num_requests=3)["waiting"] == 3
    running = {"waiting": 0, "running": 2, "generated_tokens": 5, "adapters": []}
    assert page.summarize_load([running], num_requests=5)["waiting"] == 3
    several = {**running, "running": 8, "waiting": 2}  # one HTTP request may be several engine requests
    assert page.summarize_load([several], num_requests=1)["waiting"] == 2


def test_a_running_request_is_in_the_load(tokenizer, ids, monkeypatch):
    """It counts as waiting while no replica is running."""
    backend = FakeBackend(ids("ab"))
    backend.hangs_after = 1
    app = make_app(backend, tokenizer, GatewaySettings("tiny", MAX_LENGTH))

    async def none_runs() -> list:
        return []

    async def main() -> list[int]:
        monkeypatch.setattr(backend, "stats", none_runs)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as client:
            waiting = [(await client.get("/load")).json()["waiting"]]
            body = {"model": "tiny", "messages": [{"role": "user", "content": "hi"}]}
            asking = asyncio.ensure_future(client.post("/v1/chat/completions", json=body))
            await backend.hanging.wait()
            waiting.append((await client.get("/load")).json()["waiting"])
            asking.cancel()
            await asyncio.wait({asking})
            return waiting

    assert asyncio.run(main()) == [0, 1]


def test_concurrent_callers_share_one_stats_poll():
    asked = []

    class Replicas:
        async def call_all(self, method, *arguments):
            asked.append((method, *arguments))
            return [{"running": 1}, {"running": 2}]

    fleet = Fleet(Replicas(), None, None, clock=lambda: 100.0)  # type: ignore[arg-type]  # neither is used

    async def main() -> list[list[dict]]:
        await fleet.ready()
        return await asyncio.gather(*(fleet.stats() for _ in range(5)))

    assert asyncio.run(main()) == [[{"running": 1, "seen_s": 100.0}, {"running": 2, "seen_s": 100.0}]] * 5
    assert asked == [("stats",)]
