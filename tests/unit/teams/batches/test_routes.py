"""`/v1/batches` before anything runs: ownership, bad requests, repeats, quotas, paging and the OpenAPI document."""

from __future__ import annotations

import openai
import pytest
from hypothesis import HealthCheck, given, settings

from tests.unit.teams.batches.conftest import BATCHES, CHAT, create_batch, make_request
from tests.unit.teams.endpoints import make_job, serve_here, to_jsonl
from tests.unit.teams.queues import FakeQueue


@pytest.fixture(scope="module")
def endpoint(tiny_model, tmp_path_factory):
    with serve_here(make_job(tiny_model, tmp_path_factory.mktemp("batches")), FakeQueue()) as one:
        yield one


def make_body(file: str, **changes) -> dict:
    return {"input_file_id": file, "endpoint": CHAT, "completion_window": "24h"} | changes


def test_a_batch_and_its_file_belong_to_their_team(endpoint):
    batch = create_batch(endpoint)
    calls = [("GET", f"{BATCHES}/{batch.id}"), ("POST", f"{BATCHES}/{batch.id}/cancel"), ("POST", BATCHES)]
    for key, status in (("eve", 404), ("reader", 403), ("stranger", 401)):
        responses = [endpoint.call(*call, key, json=make_body(batch.input_file_id)) for call in calls]
        assert [response.status_code for response in responses] == [status] * 3, key
    assert batch.id not in [one.id for one in endpoint.client("eve").batches.list()]
    assert endpoint.client("ben").batches.retrieve(batch.id).status == "validating"
    assert endpoint.call("DELETE", f"/v1/files/{batch.input_file_id}").status_code == 409
    with pytest.raises(openai.PermissionDeniedError, match="may not use `tiny`"):
        create_batch(endpoint, key="narrow")


def test_bad_requests_name_their_field(endpoint):
    def upload(content: bytes) -> str:
        return endpoint.upload(content, purpose="batch")

    file, before = upload(to_jsonl([make_request(0)])), len(endpoint.client().batches.list().data)
    cases = [
        (404, "input_file_id", "no such file", make_body("/etc/hosts")),
        (404, "input_file_id", "no such file", make_body("https://example.invalid/a.jsonl")),
        (400, "input_file_id", "purpose `fine-tune`", make_body(endpoint.upload())),
        (400, "input_file_id", "line 1: the line is not JSON", make_body(upload(b"prompt,completion\n"))),
        (400, "input_file_id", "the batch's is /v1/responses", make_body(file, endpoint="/v1/responses")),
        (404, "model", "unknown model", make_body(upload(to_jsonl([make_request(0, "/srv/model")])))),
        (400, "endpoint", "/v1/chat/completions", make_body(file, endpoint="/v1/moderations")),
        (400, "completion_window", "24h", make_body(file, completion_window="1h")),
        (400, None, "no field `adapter`", make_body(file, adapter="/tmp")),
        (
            400,
            "output_expires_after.seconds",
            "3600",
            make_body(file, output_expires_after={"anchor": "created_at", "seconds": 1}),
        ),
    ]
    for status, param, text, body in cases:
        response = endpoint.call("POST", BATCHES, json=body)
        error = response.json()["error"]
        assert (response.status_code, error["param"]) == (status, param) and text in error["message"], error
        assert endpoint.app.state.teams.store.location not in error["message"]
    assert len(endpoint.client().batches.list().data) == before


def test_a_repeated_create_makes_one_batch_and_lists_are_paged(endpoint):
    client = endpoint.client("eve")
    ids = [create_batch(endpoint, key="eve").id for _ in range(5)]
    body = make_body(client.batches.retrieve(ids[-1]).input_file_id)
    assert endpoint.call("POST", BATCHES, "eve", json=body).json()["id"] == ids[-1]
    assert [batch.id for batch in client.batches.list(limit=2)] == ids[::-1]


def test_quotas(endpoint, tmp_path):
    file = create_batch(endpoint, key="small").input_file_id
    with pytest.raises(openai.RateLimitError, match="1 unfinished batch"):
        create_batch(endpoint, key="small")
    (output := tmp_path / "output").write_bytes(b"x" * 3000)
    endpoint.app.state.teams.files.add("small", output, filename="output.jsonl", purpose="batch_output")
    response = endpoint.call("POST", BATCHES, "small", json=make_body(file, metadata={"again": ""}))
    assert response.status_code == 429 and "3000 bytes" in response.text


def test_the_document_describes_the_batch_object(endpoint):
    document, batch = endpoint.call("GET", "/openapi.json").json(), create_batch(endpoint)
    assert set(document["components"]["schemas"]["BatchObject"]["required"]) == set(batch.to_dict())
    assert set(batch.to_dict()) == set(openai.types.Batch.model_fields)
    assert len([path for path in document["paths"] if path.startswith(BATCHES)]) == 3


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["positive", "negative"])
def test_schemathesis_finds_no_server_error(endpoint, mode):
    """Each case runs as generated, and again with ids that exist."""
    schemathesis = pytest.importorskip("schemathesis")
    schema = schemathesis.openapi.from_url(f"{endpoint.url}/openapi.json").include(path_regex=f"^{BATCHES}")
    names = ("not_a_server_error", "status_code_conformance", "response_schema_conformance")
    checks = [check for check in schemathesis.checks.CHECKS.get_all() if check.__name__ in names]
    known, statuses = create_batch(endpoint, key="ben"), set()

    def run(case):
        statuses.add(case.call_and_validate(headers={"Authorization": "Bearer ben"}, checks=checks).status_code)
        if "id" in (case.path_parameters or {}):
            case.path_parameters["id"] = known.id
        if isinstance(case.body, dict):
            case.body = case.body | {"input_file_id": known.input_file_id, "endpoint": CHAT}
        statuses.add(case.call_and_validate(headers={"Authorization": "Bearer ben"}, checks=checks).status_code)

    for operation in (result.ok() for result in schema.get_all_operations()):
        cases = operation.as_strategy(generation_mode=schemathesis.GenerationMode(mode))
        settings(max_examples=15, suppress_health_check=list(HealthCheck), database=None)(given(case=cases)(run))()
    assert {200, 404} <= statuses
