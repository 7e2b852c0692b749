"""`/v1/fine_tuning/jobs` before anything trains: requests, permissions, quotas, paging and the OpenAPI document."""

from __future__ import annotations

import openai
import pytest
from fastapi.routing import APIRoute
from hypothesis import HealthCheck, given, settings
from hypothesis.strategies import just

from lmray.errors import ConfigError
from lmray.serve.prepare import prepare_models
from tests.unit.teams.endpoints import JOBS, make_job, serve_here
from tests.unit.teams.queues import FakeQueue

GRADER = {"type": "string_check", "name": "g", "input": "{{sample.output_text}}", "reference": "x", "operation": "eq"}


@pytest.fixture(scope="module")
def endpoint(tiny_model, tmp_path_factory):
    with serve_here(make_job(tiny_model, tmp_path_factory.mktemp("routes")), FakeQueue()) as one:
        yield one


def graded(**changes) -> dict:
    return {"method": {"type": "reinforcement", "reinforcement": {"grader": GRADER | changes}}}


def list_routes(endpoint) -> list[tuple[str, str]]:
    routes = [route for route in endpoint.app.routes if isinstance(route, APIRoute)]
    return [(method, one.path) for one in routes for method in one.methods if one.path.startswith("/v1/fi")]


def test_no_field_takes_code_a_path_or_a_component(endpoint):
    file, grader = endpoint.upload(), "method.reinforcement.grader"
    batch = endpoint.upload(purpose="batch")
    cases = [
        ("model", "cannot be fine-tuned", {"model": "/etc"}),
        ("model", "did you mean `tiny`", {"model": "tinny"}),
        ("training_file", "no such file", {"training_file": "/etc/hosts"}),
        ("training_file", "no such file", {"training_file": f"../team-support/files/{file}"}),
        ("validation_file", "no such file", {"validation_file": "https://example.invalid/a.jsonl"}),
        ("validation_file", "is the training file", {"validation_file": file}),
        ("training_file", "purpose `batch`", {"training_file": batch}),
        (None, "no field `trust_remote_code`", {"trust_remote_code": True}),
        ("lmray", "no field `mapping`", {"lmray": {"mapping": "os:system"}}),
        ("lmray.columns", "no field `name`", {"lmray": {"columns": {"name": "os:system"}}}),
        ("lmray.columns", "completion, prompt", {"lmray": {"columns": {"prompt": "a"}}}),
        ("lmray.encoding", "not an encoding", {"lmray": {"encoding": "zip"}}),
        ("method.type", "'supervised'", {"method": {"type": "os:system"}}),
        ("method", "settings for `dpo`", {"method": {"type": "supervised", "dpo": {}}}),
        ("method", "needs `reinforcement.grader`", {"method": {"type": "reinforcement"}}),
        (f"{grader}.type", "cannot run code", graded(type="python", source="def grade(): ...")),
        (f"{grader}.type", "refused", graded(type="multi")),
        (grader, "string_check", graded(type="regex")),
        (f"{grader}.input", "not a variable", graded(input="{{ sample.output_text.upper() }}")),
        (f"{grader}.reference", "outside a variable", graded(reference="{% import os %}")),
        (grader, "reads the completion", graded(input="{{ item.a }}")),
        (f"{grader}.operation", "is missing", graded(operation=None)),
        ("suffix", "up to 64 letters", {"suffix": "../x"}),
        ("integrations", "not supported", {"integrations": [{"type": "wandb", "wandb": {"project": "p"}}]}),
        ("seed", "less than", {"seed": 2**32}),
        ("hyperparameters.n_epochs", "'auto'", {"hyperparameters": {"n_epochs": True}}),
        ("hyperparameters", "did you mean `n_epochs`", {"hyperparameters": {"epochs": 1}}),
        (
            "hyperparameters.n_epochs",
            "one place",
            {"hyperparameters": {"n_epochs": 2}, "method": {"supervised": {"hyperparameters": {"n_epochs": 3}}}},
        ),
    ]
    before = endpoint.call("GET", JOBS).json()
    for param, text, fields in cases:
        response = endpoint.create(**{"training_file": file, **fields})
        error = response.json()["error"]
        assert response.status_code == (404 if "no such" in text else 400), fields
        assert error["param"] == param and text in error["message"], (fields, error)
    assert "not a JSON object" in endpoint.call("POST", JOBS, json=[]).text
    assert endpoint.call("GET", JOBS).json() == before


def test_every_route_hides_another_teams_objects(endpoint):
    job = endpoint.create().json()
    routes = [(method, path) for method, path in list_routes(endpoint) if "{id}" in path]
    assert len(routes) == 9
    for method, path in routes:
        id = job["training_file" if "files" in path else "id"]
        unknown = id[:-1] + ("0" if id[-1] != "0" else "1")
        foreign, missing = (endpoint.call(method, path.format(id=one), "eve") for one in (id, unknown))
        assert foreign.status_code == 404 and foreign.text.replace(id, unknown) == missing.text, path
    assert endpoint.create("eve", training_file=job["training_file"]).status_code == 404
    assert endpoint.create("eve", validation_file=job["training_file"]).status_code == 404
    assert endpoint.call("GET", JOBS, "eve").json()["data"] == []
    assert job["training_file"] not in endpoint.call("GET", "/v1/files", "eve").text
    assert endpoint.call("GET", f"{JOBS}/{job['id']}", "ben").json() == job


def test_every_route_needs_the_training_permission(endpoint):
    for method, path in list_routes(endpoint):
        statuses = [endpoint.call(method, path.format(id="x"), key).status_code for key in ("wrong", "reader")]
        assert statuses == [401, 403], path
    assert "no model, with this key" in endpoint.create("narrow").json()["error"]["message"]


def test_repeated_create_makes_one_job_also_at_the_quota(endpoint):
    client, file = endpoint.client("small"), endpoint.upload(key="small")
    job = client.fine_tuning.jobs.create(model="tiny", training_file=file)
    openai.types.fine_tuning.FineTuningJob.model_validate(job.to_dict())
    assert client.fine_tuning.jobs.create(model="tiny", training_file=file, hyperparameters=None) == job
    with pytest.raises(openai.RateLimitError, match="quota is 1"):
        client.fine_tuning.jobs.create(model="tiny", training_file=file, seed=1)
    with pytest.raises(openai.ConflictError, match=job.id):
        client.files.delete(file)
    assert [client.fine_tuning.jobs.cancel(job.id).status for _ in range(2)] == ["cancelled"] * 2
    for action in (client.fine_tuning.jobs.pause, client.fine_tuning.jobs.resume):
        with pytest.raises(openai.BadRequestError, match="already ended"):
            action(job.id)
    assert client.fine_tuning.jobs.create(model="tiny", training_file=file).id != job.id


def test_jobs_are_paged_newest_first_and_filtered(endpoint):
    jobs, file = endpoint.client().fine_tuning.jobs, endpoint.upload()
    ids = [jobs.create(model="tiny", training_file=file, seed=n, metadata={"odd": str(n % 2)}).id for n in range(5)]
    assert [job.id for job in jobs.list(limit=2)][:5] == ids[::-1]
    assert [job.id for job in jobs.list(limit=1, metadata={"odd": "1"})] == [ids[3], ids[1]]
    assert not {job.id for job in jobs.list(extra_query={"metadata": "null"})} & {*ids}
    assert endpoint.call("GET", f"{JOBS}?metadata=x").json()["error"]["param"] == "metadata"
    assert jobs.checkpoints.list(ids[0]).data == []


def test_job_is_submitted_with_the_templates_resources_and_paused_by_an_administrator(tiny_model, tmp_path):
    queue, template = FakeQueue(), {"resources": {"workers": 2, "cpus_per_worker": 3}}
    with serve_here(make_job(tiny_model, tmp_path, job=template), queue) as endpoint:
        id = endpoint.create().json()["id"]
        endpoint.poll()
        submission, queue.states[id] = queue.submissions[id], "stopped"
        endpoint.poll()
        assert endpoint.call("GET", f"{JOBS}/{id}").json()["lmray"]["paused"] and len(queue.submissions) == 1
    assert (submission.kind, submission.name, submission.actor) == ("train", id, "key:ana")
    assert (submission.request.workers, submission.request.cpus) == (2, 3)


def test_wrong_section_is_refused_before_the_endpoint_starts(tiny_model, tmp_path):
    cases = {
        "did you mean `tiny`": {"base_models": ["tinny"]},
        "did you mean `learning_rate`": {"job": {"train": {"learning_rat": 1}}},
        "allowed: lora": {"job": {"adapter": "full"}},
        "model.trust_remote_code": {"job": {"model": {"trust_remote_code": True}}},
        "allowed: a mapping": {"job": {"model": ["other"]}},
        "allowed: dpo": {"by_method": {"dpo": {"method": "orpo"}}},
        "relative path": {"job": {"data": {"replay": {"source": "general.jsonl"}}}},
        "is a training job": {"job": {"kind": "sweep"}},
    }
    for text, section in cases.items():
        with pytest.raises(ConfigError, match=text):
            prepare_models(make_job(tiny_model, tmp_path, **section), is_running=True)
    with pytest.raises(ConfigError, match="takes no adapters"):
        prepare_models(make_job(tiny_model, tmp_path).changed({"engine.max_adapters": 0}), is_running=True)


def test_every_route_is_in_the_document(endpoint):
    paths = endpoint.call("GET", "/openapi.json").json()["paths"]
    assert all(method.lower() in paths[path] for method, path in list_routes(endpoint))


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["positive", "negative"])
def test_schemathesis_finds_no_server_error(endpoint, mode):
    """Each case runs as generated, and again with ids and a model that exist."""
    schemathesis = pytest.importorskip("schemathesis")
    schema = schemathesis.openapi.from_url(f"{endpoint.url}/openapi.json").include(path_regex="^/v1/fi")
    names = ("not_a_server_error", "status_code_conformance", "response_schema_conformance")
    checks = [check for check in schemathesis.checks.CHECKS.get_all() if check.__name__ in names]
    operations, statuses = [result.ok() for result in schema.get_all_operations()], set()

    def run(case, known):
        statuses.add(case.call_and_validate(headers={"Authorization": "Bearer ben"}, checks=checks).status_code)
        if "id" in (case.path_parameters or {}):
            case.path_parameters["id"] = known["training_file" if "files" in case.path else "id"]
        if case.path == JOBS and isinstance(case.body, dict):
            case.body = case.body | {"model": "tiny", "training_file": known["training_file"], "validation_file": None}
        statuses.add(case.call_and_validate(headers={"Authorization": "Bearer ben"}, checks=checks).status_code)

    for operation in operations:
        cases = operation.as_strategy(generation_mode=schemathesis.GenerationMode(mode))
        count = 10 if "{id}" in operation.path else 60
        few = settings(max_examples=count, suppress_health_check=list(HealthCheck), database=None)
        few(given(case=cases, known=just(endpoint.create("ben").json()))(run))()
    assert len(operations) == len(list_routes(endpoint)) and {200, 400, 404} <= statuses
