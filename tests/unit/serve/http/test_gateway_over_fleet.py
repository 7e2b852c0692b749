"""The gateway over a fleet: names, stages, permissions and metrics of versioned adapters."""

from __future__ import annotations

import asyncio
import logging

import httpx
import pytest

from lmray.inference.engines.base import Request, TokenEvent
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.http.admin import add_admin_routes
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from lmray.store.artifacts.served import Canary, ServedAdapter
from tests.unit.serve.http.test_middleware import api_key, metrics
from tests.unit.serve.stores import FIT, SmallStore, plan_of

KEYS = (api_key("all", metrics=True), api_key("few", models=("helper",)))


class Recording:
    """Records requests, and the key names that the fleet routed them by."""

    def __init__(self):
        self.requests: list[Request] = []
        self.keys: list[str] = []

    async def stream(self, request: Request):
        self.requests.append(request)
        yield TokenEvent(request.id, 67)
        yield TokenEvent(request.id, None, "stop")

    async def call_all(self, method, *arguments):
        return []


@pytest.fixture
def small(tmp_path) -> SmallStore:
    return SmallStore(tmp_path)


@pytest.fixture
def session(small, tokenizer):
    """Runs `(method, path, key, body)` requests in order; returns the responses and the replicas."""

    def run(
        *asked, canary: Canary | None = None, keys=KEYS, merged: tuple[str, ...] = ()
    ) -> tuple[list[httpx.Response], Recording]:
        served = [ServedAdapter(artifact="*", stage="production", canary=canary)]
        served += [ServedAdapter(artifact=name, stage="staging", merged=True) for name in merged]
        catalogue = AdapterCatalog(small.store, served, FIT, reserved="tiny")
        catalogue.refresh()
        replicas = Recording()
        own = {name: Recording() for name in merged}
        fleet = Fleet(replicas, catalogue, Canaries(small.store, "endpoint"), merged=own)
        stream = fleet.stream

        def record_key(request, group):
            replicas.keys.append(group.key)
            return stream(request, group)

        fleet.stream = record_key  # type: ignore[method-assign]
        told = {"aliases": lambda: catalogue.aliases, "keys": keys, "sends_request_id": False}
        app = make_app(fleet, tokenizer, GatewaySettings("tiny", 256, **told))
        add_admin_routes(app, [(fleet, plan_of(small, "*", admin_keys=("operator",)))], None)

        async def main():
            transport = httpx.ASGITransport(app, raise_app_exceptions=False)
            async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
                found = []
                for method, path, key, body in asked:
                    headers = {"Authorization": f"Bearer {key}"} if key else {}
                    found.append(await client.request(method, path, headers=headers, json=body))
                return found

        return asyncio.run(main()), replicas

    return run


def chat(key: str, model: str, **fields):
    body = {"model": model, "messages": [{"role": "user", "content": "hi"}], **fields}
    return ("POST", "/v1/chat/completions", key, body)


def test_permissions_apply_to_names_in_any_version(session, small):
    artifact = small.keep("helper", stage="production")
    other = small.keep("other", stage="production")
    small.keep("waits")
    few, all_, *answers = session(
        ("GET", "/v1/models", "few", None),
        ("GET", "/v1/models", "all", None),
        chat("few", "helper"),
        chat("few", "tiny:helper"),
        chat("few", "other"),
        chat("few", artifact.ref),
        chat("few", "other@production"),
        chat("few", other.ref),
        chat("all", "helper@staging"),
        chat("all", "waits"),
    )[0]
    assert [one["id"] for one in few.json()["data"]] == ["helper", "tiny:helper"]
    assert [one["id"] for one in all_.json()["data"]] == ["tiny", "helper", "tiny:helper", "other", "tiny:other"]
    assert [answer.status_code for answer in answers] == [200, 200, 403, 403, 403, 403, 404, 404]
    assert answers[0].json()["model"] == "helper"


def test_name_with_its_served_stage_is_an_alias(session, small):
    small.keep("helper", stage="production")
    card, *answers = session(
        ("GET", "/v1/models/helper@production", "few", None),
        chat("few", "helper@production"),
        chat("few", "tiny:helper@production"),
        chat("all", "tiny@production"),
    )[0]
    assert card.json()["parent"] == "tiny"
    assert [answer.status_code for answer in answers] == [200, 200, 404]
    assert answers[0].json()["model"] == "helper@production"


def test_merged_model_accepts_only_its_own_stage(session, small):
    small.keep("fast", stage="production")
    small.keep("fast", "two", stage="staging")
    answers, replicas = session(
        *[chat("all", name) for name in ("fast", "fast@staging", "tiny:fast@staging", "fast@production")],
        chat("few", "fast@staging"),
        merged=("fast",),
    )
    assert [answer.status_code for answer in answers] == [200, 200, 200, 404, 403]
    assert replicas.requests == [], "its own replicas answer"


def test_canary_is_counted_under_the_adapters_name(session, small):
    small.keep("helper", "one", stage="production")
    new = small.keep("helper", "two", stage="staging")
    canary = Canary(share=1.0)
    (_, page), replicas = session(chat("few", "helper"), ("GET", "/metrics", "all", None), canary=canary)
    assert replicas.requests[0].adapter == new.ref
    found = metrics(page.text)
    labels = '{key="few",model="helper",path="/v1/chat/completions",status="200"}'
    assert found[f"lmray_serve_requests_total{labels}"] == 1
    assert found['lmray_serve_generated_tokens_total{key="few",model="helper"}'] == 2
    assert not any("@" in name for name in found)


@pytest.mark.parametrize("share", [0.0, 1.0])
def test_explicit_stage_bypasses_the_canary_split(session, small, share):
    old = small.keep("helper", "one", stage="production")
    new = small.keep("helper", "two", stage="staging")
    names = ("helper@production", "helper@staging", "tiny:helper@staging", "helper", "helper@candidate")
    answers, replicas = session(*[chat("few", name) for name in names], canary=Canary(share=share))
    assert [answer.status_code for answer in answers] == [200, 200, 200, 200, 403]
    drawn = new.ref if share else old.ref
    assert [request.adapter for request in replicas.requests] == [old.ref, new.ref, new.ref, drawn]


@pytest.mark.parametrize("fields", [{}, {"stream": True}, {"n": 3}], ids=str)
def test_key_name_reaches_routing_for_every_completion(session, small, fields):
    small.keep("helper", stage="production")
    (one, two), replicas = session(chat("few", "helper", **fields), chat("all", "helper", **fields))
    assert (one.status_code, two.status_code) == (200, 200)
    num = fields.get("n", 1)
    assert replicas.keys == ["few"] * num + ["all"] * num


def test_routing_key_ignores_whitespace_and_is_empty_without_keys(session, small):
    small.keep("helper", stage="production")
    _, replicas = session(chat("few", "helper"), chat(" few", "helper"))
    assert replicas.keys == ["few", "few"]
    (one, _), replicas = session(chat("dummy", "helper"), chat("other", "helper"), keys=())
    assert one.status_code == 200 and replicas.keys == ["", ""]


def test_keys_share_no_prefix_cache(session, small):
    _, replicas = session(chat("all", "tiny"), chat("all", "tiny"))
    assert [request.cache_salt for request in replicas.requests] == ["all", "all"]
    small.keep("helper", stage="production")
    _, replicas = session(chat("all", "helper"), chat("few", "helper"))
    assert [request.cache_salt for request in replicas.requests] == ["all", "few"]


def test_admin_calls_are_counted_and_logged_with_their_keys_name(session, small, caplog):
    small.keep("helper", stage="production")
    with caplog.at_level(logging.INFO, logger="lmray.serve.access"):
        *_, page = session(
            ("POST", "/admin/adapters/helper/load", "operator", None),
            ("POST", "/admin/adapters/helper/load", "few", None),
            ("GET", "/metrics", "all", None),
        )[0]
    name = 'lmray_serve_requests_total{{key="{}",model="",path="/admin/adapters/{{reference}}/{{action}}",status="{}"}}'
    assert metrics(page.text)[name.format("admin-0", 409)] == 1  # no replica is running
    assert metrics(page.text)[name.format("", 401)] == 1
    assert "path=/admin/adapters/{reference}/{action} model=- key=admin-0 status=409" in caplog.text
    assert "operator" not in caplog.text
