"""Admin routes over two in-process replicas: authentication and actions."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import httpx
import pytest
from fastapi import FastAPI

from lmray.serve.fleet.fleet import Fleet, Replicas
from lmray.serve.http.admin import add_admin_routes
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.models import catalog as module
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.models.pins import Pins
from lmray.serve.replica.live import LiveEngine
from lmray.store.artifacts.served import ServedAdapter
from tests.unit.serve.stores import FakeEngine, SmallStore, plan_of

KEY = "an operator's key"


class HereReplicas:
    """Engines of this process."""

    def __init__(self, *engines: LiveEngine):
        self.engines = engines

    async def call_all(self, method: str, *arguments):
        found = [getattr(engine, method)(*arguments) for engine in self.engines]
        return [await one if asyncio.iscoroutine(one) else one for one in found]


class Merged:
    """Replicas of a merged model that serve `versions`."""

    def __init__(self, *versions: str):
        self.versions = versions

    async def call_all(self, method: str, *arguments):
        assert method == "stats", "it has no adapters"
        return [{"version": version} for version in self.versions]


@pytest.fixture
def small(tmp_path, monkeypatch) -> SmallStore:
    monkeypatch.setattr(module, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(module, "MAX_WAIT_S", 10.0)
    return SmallStore(tmp_path)


@pytest.fixture
def visit(small, tokenizer):
    """Makes calls in order on an endpoint with two replicas."""

    def calls(
        *told: tuple,
        key: str = KEY,
        admin_keys: tuple[str, ...] = (KEY,),
        merged: dict[str, list[str]] | None = None,
        num_replicas: int = 2,
    ) -> list[httpx.Response]:
        """`merged`: name -> versions that its replicas report."""
        names = merged or {}

        async def main():
            plan = plan_of(small, "*", admin_keys=admin_keys)
            own = tuple(ServedAdapter(artifact=name, stage="production", merged=True) for name in names)
            plan = replace(plan, served=(*plan.served, *own), merged=dict.fromkeys(names, plan))
            engines = [LiveEngine(FakeEngine(), plan) for _ in range(num_replicas)]
            for engine in engines:
                await engine.start()
            catalogue = AdapterCatalog(small.store, plan.served, plan.adapter_requirements, reserved="tiny")
            catalogue.refresh()
            told_by: dict[str, Replicas] = {name: Merged(*versions) for name, versions in names.items()}
            fleet = Fleet(HereReplicas(*engines), catalogue, Canaries(small.store, "endpoint"), merged=told_by)
            app: FastAPI = make_app(fleet, tokenizer, GatewaySettings("tiny", 64))
            add_admin_routes(app, [(fleet, plan)], None)
            transport = httpx.ASGITransport(app, raise_app_exceptions=False)
            headers = {"Authorization": f"Bearer {key}"} if key else {}
            async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1", headers=headers) as client:
                return [
                    await client.request(method, f"/admin{path}", json=body[0] if body else None)
                    for method, path, *body in told
                ]

        return asyncio.run(main())

    return calls


def held(response: httpx.Response) -> list[list[str]]:
    """Handles that each replica holds."""
    return [[one["handle"] for one in replica["held"]] for replica in response.json()["replicas"]]


def test_routes_do_not_exist_without_admin_keys(visit):
    (response,) = visit(("GET", "/adapters"), admin_keys=())
    assert response.status_code == 404


@pytest.mark.parametrize(("key", "found"), [("", "no admin key"), ("another", "wrong admin key")])
def test_request_without_an_admin_key_is_rejected(visit, small, key, found):
    small.keep("helper", stage="production")
    for response in visit(
        ("GET", "/adapters"), ("POST", "/adapters/helper/load"), ("POST", "/adapters/helper/pin"), key=key
    ):
        assert response.status_code == 401 and found in response.json()["error"]["message"]
    assert Pins(small.store, "endpoint").names() == ()


def test_adapters_are_listed_with_their_errors(visit, small):
    good = small.keep("good", stage="production")
    small.keep("other-base", base={"source": "other", "digest": "e" * 64}, stage="production")
    (response,) = visit(("GET", "/adapters"))
    good_one, bad = response.json()["adapters"]
    assert good_one.pop("model") == "tiny"
    assert good_one == {"name": "good", "version": good.ref, "pinned": False, "refused": None, "merged": False}
    assert bad["version"] is None and "was trained on `other`" in bad["refused"]
    assert held(response) == [[], []]


def test_merged_model_is_listed_by_version_and_cannot_be_loaded(visit, small):
    for name in ("fast", "helper"):
        small.keep(name, stage="production")
    Pins(small.store, "endpoint").change("fast", pinned=True)
    listed, loaded, pinned, unpinned = visit(
        ("GET", "/adapters"),
        ("POST", "/adapters/fast@production/load"),
        ("POST", "/adapters/fast/pin"),
        ("POST", "/adapters/fast/unpin"),
        merged={"fast": ["fast@1", "fast@2"], "none": []},
    )
    found = [(one["name"], one["version"], one["merged"]) for one in listed.json()["adapters"]][1:]
    assert found == [("fast", "fast@1", True), ("fast", "fast@2", True), ("none", None, True)]
    assert held(listed) == [[], []], "not even what was pinned before it was merged"
    for refused in (loaded, pinned):
        assert refused.status_code == 409
        assert "`fast` is merged: its replicas serve nothing else" in refused.json()["error"]["message"]
    assert unpinned.json()["pinned"] == []


def test_a_version_is_loaded_on_every_replica_ahead_of_its_promotion_and_unloaded(visit, small):
    now = small.keep("helper", "one", stage="production")
    coming = small.keep("helper", "two")
    loaded, ahead, gone, again = visit(
        ("POST", "/adapters/helper/load"),
        ("POST", f"/adapters/{coming.ref}/load"),
        ("POST", "/adapters/helper@production/unload"),
        ("POST", "/adapters/helper/unload"),
    )
    assert held(loaded) == [[now.ref]] * 2
    assert held(ahead) == [[coming.ref, now.ref]] * 2
    assert gone.json()["version"] == now.ref and held(gone) == [[coming.ref]] * 2
    assert again.status_code == 409 and "is not loaded" in again.json()["error"]["message"]


def test_prewarm_returns_before_the_adapter_is_loaded(visit, small):
    small.keep("helper", stage="production")
    begun, done = visit(("POST", "/adapters/helper/prewarm"), ("POST", "/adapters/helper/load"))
    assert [replica["held"][0]["state"] for replica in begun.json()["replicas"]] == ["waiting", "waiting"]
    assert [replica["held"][0]["state"] for replica in done.json()["replicas"]] == ["ready", "ready"]


def test_pins_apply_to_current_and_later_replicas(visit, small):
    artifact = small.keep("helper", stage="production")
    pinned, loaded, refused, listed = visit(
        ("POST", "/adapters/helper/pin"),
        ("POST", "/adapters/helper/load"),
        ("POST", "/adapters/helper/unload"),
        ("GET", "/adapters"),
    )
    assert pinned.json()["pinned"] == ["helper"]
    assert [replica["held"][0]["pinned"] for replica in loaded.json()["replicas"]] == [True, True]
    assert refused.status_code == 409 and "is pinned" in refused.json()["error"]["message"]
    assert listed.json()["adapters"][0]["pinned"]
    (later,) = visit(("GET", "/adapters"))
    assert held(later) == [[artifact.ref]] * 2
    _, unloaded = visit(("POST", "/adapters/helper/unpin"), ("POST", "/adapters/helper/unload"))
    assert unloaded.status_code == 200


@pytest.mark.parametrize(
    ("path", "found"),
    [
        ("/helpr/load", "`helpr`: is not served\n  hint: did you mean `helper`?"),
        ("/helpr/pin", "did you mean `helper`?"),
        ("/helper@staging/load", "no version or stage `staging`"),
        ("/helper/lode", "unknown action `lode`; available: load, prewarm, unload, pin, unpin; did you mean `load`?"),
        ("/..%2F..%2Fetc/load", "Not Found"),
        ("/..@production/load", "valid reference"),
    ],
)
def test_unknown_action_or_adapter_is_reported(visit, small, path, found):
    small.keep("helper", stage="production")
    (response,) = visit(("POST", f"/adapters{path}"))
    assert response.status_code == 404 and found in response.json()["error"]["message"]


@pytest.mark.parametrize(
    ("body", "found"),
    [
        ({"id": "x", "score": 1}, "response `x`: "),
        ({"id": "x"}, "Field required"),
        ({"id": "x", "score": 1, "version": "y"}, "Extra inputs"),
        ([], "Input should be an object"),
    ],
)
def test_invalid_scores_are_rejected(visit, body, found):
    listed, refused = visit(("GET", "/canaries"), ("POST", "/canaries/scores", body))
    assert listed.json() == {"canaries": []}
    assert refused.status_code == 400 and found in refused.json()["error"]["message"]


@pytest.mark.parametrize("action", ["load", "prewarm", "unload"])
def test_action_fails_without_replicas(visit, small, action):
    small.keep("helper", stage="production")
    (response,) = visit(("POST", f"/adapters/helper/{action}"), num_replicas=0)
    assert response.status_code == 409 and "no replica is running" in response.json()["error"]["message"]
