"""Batches through the `openai` client, from the upload to the output files."""

from __future__ import annotations

import json
import signal
from itertools import count

import openai
import pytest
from openai.types import Batch
from openai.types.chat import ChatCompletion

from lmray.config import Document, dump
from lmray.errors import RemoteError
from lmray.job import decode_job
from lmray.models.loading.source import find_model
from lmray.serve.http.routing import Route
from lmray.serve.prepare import prepare_models
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.audit.log import AuditLog
from lmray.store.audit.usage import Usage, read_usage
from lmray.store.storage.store import open_store
from lmray.teams.dispatcher import MAX_LOST_ATTEMPTS
from lmray.teams.fine_tuned import FineTunedModel
from lmray.teams.http.batches import make_batch_job
from lmray.teams.programs import batch as program
from lmray.testing.tiny import tiny_adapter_folder
from lmray.testing.waiting import wait_until
from tests.support.kills import Killed
from tests.unit.teams.batches.conftest import create_batch, make_request, read_file
from tests.unit.teams.endpoints import make_job, serve_here, to_jsonl
from tests.unit.teams.queues import SubprocessQueue

SHARD = 16


@pytest.fixture
def job(tiny_model, tmp_path):
    return make_job(tiny_model, tmp_path)


@pytest.fixture
def endpoint(job, queue):
    with serve_here(job, queue) as one:
        yield one


def finish(endpoint, queue, batch: Batch) -> Batch:
    """The batch after two attempts, validated by the client's own type."""
    for _ in range(2):
        endpoint.poll()
        queue.run_pending()
    return Batch.model_validate(endpoint.call("GET", f"/v1/batches/{batch.id}").json())


def get_counts(batch: Batch) -> tuple[int, ...]:
    assert batch.request_counts is not None
    return batch.request_counts.total, batch.request_counts.completed, batch.request_counts.failed


def get_content(row: dict) -> str:
    return row["response"]["body"]["choices"][0]["message"]["content"]


@pytest.mark.slow
def test_200_requests_with_three_bad_lines(job, queue):
    lines = [to_jsonl([make_request(number)]) for number in range(200)]
    lines[0], lines[77] = to_jsonl([make_request(0, "tinny")]), b'{"custom_id": "r77", "method"\n'
    lines[199] = to_jsonl([make_request(199, temperature="hot")])
    with serve_here(job, queue) as endpoint:
        expiry = {"anchor": "created_at", "seconds": 3600}
        created = create_batch(endpoint, b"".join(lines), metadata={"a": "<b>"}, output_expires_after=expiry)
        assert (created.status, created.model, created.output_file_id) == ("validating", "tiny", None)
        batch = finish(endpoint, queue, created)
        assert (batch.status, get_counts(batch), batch.metadata) == ("completed", (200, 197, 3), {"a": "<b>"})
        assert batch.in_progress_at and batch.finalizing_at and batch.completed_at and batch.errors is None
        output, errors = read_file(endpoint, batch.output_file_id), read_file(endpoint, batch.error_file_id)
        file = endpoint.client().files.retrieve(batch.output_file_id or "")
        live = endpoint.client("ben").chat.completions.create(**make_request(5)["body"])
    assert (file.purpose, file.expires_at) == ("batch_output", file.created_at + 3600)
    assert [row["custom_id"] for row in output] == [f"r{number}" for number in range(1, 199) if number != 77]
    assert [(row["line"], row["custom_id"], row["error"]["code"]) for row in errors] == [
        (1, "r0", "mismatched_model"),
        (78, None, "invalid_json_line"),
        (200, "r199", "invalid_value"),
    ]
    completions = [ChatCompletion.model_validate(row["response"]["body"]) for row in output]
    assert completions[4].choices == live.choices
    assert completions[4].usage.total_tokens == live.usage.total_tokens
    tokens = [sum(getattr(one.usage, name) for one in completions) for name in ("prompt_tokens", "completion_tokens")]
    assert batch.usage is not None and [batch.usage.input_tokens, batch.usage.output_tokens] == tokens
    num_cached = sum(one.usage.prompt_tokens_details.cached_tokens for one in completions)
    assert batch.usage.input_tokens_details.cached_tokens == num_cached
    store = open_store(job.storage)
    assert [one for one in read_usage(store).values() if one.key == "ana"] == [Usage("ana", "tiny", 198, 1, *tokens)]
    assert ("key:ana", "batch.create", batch.id) in [(e.actor, e.action, e.target) for e in AuditLog(store).read()]
    assert [(one.kind, one.name) for one in queue.submissions.values()] == [("generate", batch.id)]
    assert store.list("runs") == []


@pytest.mark.parametrize("kind", ["folder", pytest.param("bucket", marks=pytest.mark.slow)])
def test_cancel_keeps_the_responses_so_far(kind, request, tiny_model, tmp_path, queue):
    storage = request.getfixturevalue("bucket") if kind == "bucket" else ""
    with serve_here(make_job(tiny_model, tmp_path, storage=storage), queue) as endpoint:
        created, client = create_batch(endpoint, 2 * SHARD + 1), endpoint.client()

        def cancel():
            assert client.batches.cancel(created.id).status == "cancelling"
            endpoint.poll()

        queue.before_step = cancel
        batch = finish(endpoint, queue, created)
        assert (batch.status, get_counts(batch)) == ("cancelled", (33, SHARD, 17)) and batch.cancelled_at
        output, errors = read_file(endpoint, batch.output_file_id), read_file(endpoint, batch.error_file_id)
        assert [row["custom_id"] for row in output + errors] == [f"r{number}" for number in range(33)]
        assert {row["error"]["code"] for row in errors} == {"batch_cancelled"}
        assert client.batches.cancel(created.id).status == "cancelled"


def test_cancel_before_the_start_and_an_administrators_stop_run_nothing(endpoint, queue):
    first, second = create_batch(endpoint, 2), create_batch(endpoint, 3)
    endpoint.client().batches.cancel(first.id)
    endpoint.poll()
    queue.states[second.id], queue.before_step = "stopped", pytest.fail
    for batch, total in ((finish(endpoint, queue, first), 2), (finish(endpoint, queue, second), 3)):
        assert (batch.status, get_counts(batch), batch.output_file_id) == ("cancelled", (total, 0, total), None)


def test_killed_attempts_resume_and_count_once(job, endpoint, queue, monkeypatch):
    created, shards, close_job_usage = create_batch(endpoint, 2 * SHARD + 1), count(), program.close_job_usage
    monkeypatch.setattr(program, "PROGRESS_INTERVAL_S", 0.01)

    def kill_after_the_first_shard():
        if next(shards) == 0:
            wait_until(lambda: get_counts(endpoint.client().batches.retrieve(created.id))[1] == SHARD, "progress")
            raise Killed

    def kill_before_the_final_status(*arguments):
        close_job_usage(*arguments)
        monkeypatch.setattr(program, "close_job_usage", close_job_usage)
        raise Killed

    queue.before_step = kill_after_the_first_shard
    monkeypatch.setattr(program, "close_job_usage", kill_before_the_final_status)
    for status in ("in_progress", "finalizing"):
        with pytest.raises(Killed):
            finish(endpoint, queue, created)
        assert endpoint.client().batches.retrieve(created.id).status == status
    batch = finish(endpoint, queue, created)
    assert (batch.status, get_counts(batch), batch.error_file_id, next(shards)) == ("completed", (33, 33, 0), None, 3)
    assert len(read_file(endpoint, batch.output_file_id)) == 33 and len(endpoint.client().files.list().data) == 2
    assert [usage.requests for usage in read_usage(open_store(job.storage)).values()] == [33]
    with pytest.raises(openai.BadRequestError, match="already ended"):
        endpoint.client().batches.cancel(batch.id)


def test_a_failed_job_keeps_its_responses_and_names_no_path(endpoint, queue):
    def fail():
        raise RemoteError("/srv/secret", "is away")

    queue.before_step = fail
    batch = finish(endpoint, queue, create_batch(endpoint, SHARD + 1))
    assert (batch.status, get_counts(batch)) == ("failed", (17, SHARD, 1))
    assert "lmray jobs logs" in str(batch.errors) and "secret" not in batch.to_json()
    assert read_file(endpoint, batch.error_file_id)[0]["error"]["code"] == "batch_failed"


def test_batch_whose_attempts_all_die_delivers_its_responses(endpoint, queue):
    def kill():
        raise Killed

    created, queue.before_step = create_batch(endpoint, 4 * SHARD), kill
    for _ in range(MAX_LOST_ATTEMPTS):
        with pytest.raises(Killed):
            finish(endpoint, queue, created)
    batch = finish(endpoint, queue, created)
    assert (batch.status, get_counts(batch)) == ("failed", (4 * SHARD, 3 * SHARD, SHARD))
    assert len(read_file(endpoint, batch.output_file_id)) == 3 * SHARD and "without a result" in str(batch.errors)
    assert {row["error"]["code"] for row in read_file(endpoint, batch.error_file_id)} == {"batch_failed"}


def test_too_many_requests_fail_the_batch(endpoint, queue, monkeypatch):
    monkeypatch.setattr(program, "MAX_REQUESTS", 2)
    batch = finish(endpoint, queue, create_batch(endpoint, 5))
    assert batch.status == "failed" and batch.errors and batch.errors.data and batch.errors.data[0].line == 3


@pytest.mark.slow
def test_served_versions_and_filters_apply(job, queue, tiny_model, tmp_path):
    """Each name is answered as the endpoint answered it at the batch's creation."""
    registry, tuned = Artifacts(open_store(job.storage)), FineTunedModel("tiny", "support")
    base = {"source": str(tiny_model), "digest": find_model(str(tiny_model)).digest}

    def register(name: str, seed: int, stage: str) -> str:
        folder = tiny_adapter_folder(tiny_model, tmp_path / f"adapter-{seed}", seed=seed)
        return registry.promote(registry.register(name, folder, base=base).ref, stage).ref

    tuned.save(registry.store)
    register("calls", 1, "production"), register("calls", 2, "staging"), register(tuned.artifact, 3, "production")
    merged = register("whole", 4, "production")
    tree = dump(job) | {"filters": [{"name": "regex", "pattern": "数 1", "on": "prompts"}]}
    tree["resources"]["gpus_per_worker"] = 0  # a runner would resolve `auto`
    tree["models"][0]["adapters"] = [
        {"artifact": "calls", "stage": "production", "canary": {"share": 0.0}},
        {"artifact": "whole", "stage": "production", "merged": True},
    ]
    job = decode_job(Document("job", tree))
    names = ["tiny", "calls", "calls@staging", tuned.format_name("production")]
    with serve_here(job, queue) as endpoint:
        live = [endpoint.client().chat.completions.create(**make_request(0, name)["body"]) for name in names]
        batches = [create_batch(endpoint, 2, model=name) for name in names]
        with pytest.raises(openai.NotFoundError, match="unknown model"):
            create_batch(endpoint, key="eve", model=names[-1])
        register("calls", 5, "production"), register(tuned.artifact, 6, "production")
        batches = [finish(endpoint, queue, batch) for batch in batches]
        contents = [get_content(read_file(endpoint, batch.output_file_id)[0]) for batch in batches]
        assert contents == [one.choices[0].message.content for one in live] and len(set(contents)) == 4
        assert read_file(endpoint, batches[0].error_file_id)[0]["error"]["code"] == "content_filter"
        plan = prepare_models(job, is_running=True)["tiny"]
        route = Route(endpoint.app.state.router.models[0], "whole")
    tree = make_batch_job(route, plan, "/v1/completions") | {"name": "merged", "storage": job.storage}
    tree["requests"]["source"] = "requests.jsonl"
    assert decode_job(Document("job", tree)).model.source == f"artifact:{merged}" and "adapter" not in tree


@pytest.mark.slow
def test_a_batch_in_real_processes_survives_a_kill_and_a_new_gateway(job):
    """The program as the queue starts it, with `lmray run` as its child."""
    queue = SubprocessQueue()
    try:
        with serve_here(job, queue) as endpoint:
            created = create_batch(endpoint, 200)
            endpoint.poll()
        run = open_store(job.storage).root / "runs" / created.id
        wait_until((run / "shards" / "000000.json").is_file, "the first shard")
        queue.send_signal(created.id, signal.SIGKILL)
        first = json.loads((run / "answers" / "part-000000.jsonl").read_bytes().splitlines()[0])
        with serve_here(job, queue, follows=True) as endpoint:
            client = endpoint.client()
            wait_until(lambda: client.batches.retrieve(created.id).status in ("completed", "failed"), "the end")
            batch = client.batches.retrieve(created.id)
            assert (batch.status, get_counts(batch), len(queue.submissions)) == ("completed", (200, 200, 0), 2)
            rows = read_file(endpoint, batch.output_file_id)
            assert [row["line"] for row in rows] == list(range(1, 201)) and rows[0]["id"] == first["id"]
    finally:
        queue.close()
