"""The endpoint conforms to its OpenAPI document, checked by schemathesis with valid and invalid requests."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import httpx
import pytest
from fastapi.routing import APIRoute
from hypothesis import HealthCheck, settings

from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.openapi import openapi_document
from lmray.testing.tiny import tiny_tokenizer
from tests.unit.serve.conftest import MAX_LENGTH
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.servers import key

pytestmark = pytest.mark.integration

schemathesis = pytest.importorskip("schemathesis")
NUM_EXAMPLES = 40
LOOPBACK = {"Host": "127.0.0.1"}
UNKNOWABLE = ("positive_data_acceptance",)
"""A schema cannot express which models are served or which fields contradict each other."""


def app_with(keys=()):
    tokenizer = tiny_tokenizer()
    backend = FakeBackend(tokenizer("日本🙂", add_special_tokens=False)["input_ids"])
    return make_app(backend, tokenizer, GatewaySettings("tiny", MAX_LENGTH, keys=keys))


OPEN, LOCKED = app_with(), app_with((key("mine", metrics=True),))
schema = schemathesis.openapi.from_asgi("/openapi.json", OPEN, headers=LOOPBACK)
locked = schemathesis.openapi.from_asgi("/openapi.json", LOCKED)
few = settings(
    max_examples=NUM_EXAMPLES, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck), database=None
)


def excluded() -> list[Any]:
    return [check for check in schemathesis.checks.CHECKS.get_all() if check.__name__ in UNKNOWABLE]


# Without a parameter of pytest's own, pytest 9.2 leaves the route out of the test's id.
@pytest.mark.parametrize("headers", [LOOPBACK], ids=["anonymous"])
@pytest.mark.slow  # differs from the next test only in authentication
@schema.parametrize()
@few
def test_endpoint_without_keys_conforms(case, headers):
    case.call_and_validate(headers=headers, excluded_checks=excluded())


@pytest.mark.parametrize("headers", [{"Authorization": "Bearer mine"}], ids=["key"])
@locked.parametrize()
@few
def test_endpoint_with_keys_conforms(case, headers):
    case.call_and_validate(headers=headers, excluded_checks=excluded())


def test_every_route_has_its_own_test_id(request):
    """xdist's `loadscope` runs only one of the tests that share an id."""
    counts = Counter(item.nodeid for item in request.session.items)
    assert [node_id for node_id, count in counts.items() if count > 1] == []


def document(app) -> dict[str, Any]:
    async def ask() -> httpx.Response:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as client:
            return await client.get("/openapi.json")

    return asyncio.run(ask()).json()


def test_every_route_of_the_protocol_is_in_the_document():
    told = document(OPEN)
    routes = [route for route in OPEN.routes if isinstance(route, APIRoute) and route.include_in_schema]
    assert set(told["paths"]) == {route.path.replace(":path", "") for route in routes} - {"/openapi.json"}


def test_document_declares_authentication():
    assert "security" not in document(OPEN)["paths"]["/v1/models"]["get"]
    told = document(LOCKED)
    assert told["paths"]["/v1/models"]["get"]["security"] == [{"key": []}]
    assert told["components"]["securitySchemes"]["key"] == {"type": "http", "scheme": "bearer"}
    assert "security" not in told["paths"]["/health"]["get"]


def test_document_has_no_external_references():
    assert "http://" not in str(openapi_document(version="0", has_keys=True))
    assert "https://" not in str(openapi_document(version="0", has_keys=True))
