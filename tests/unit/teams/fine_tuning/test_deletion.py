"""What a team deletes is gone, and what it has stays with its endpoint."""

from __future__ import annotations

import hashlib
import json
from functools import partial

import openai
import pytest

from lmray.config.places import DATA_CACHE_VARIABLE, cache_root
from lmray.launcher.job_files import save_log
from lmray.launcher.state import JobRecord
from lmray.store.audit.log import AuditLog
from lmray.store.metrics.events import read_events
from lmray.teams.batch_record import BatchRecord
from lmray.teams.programs import fine_tune
from lmray.teams.records import Records
from tests.unit.teams.batches.conftest import CHAT, make_request
from tests.unit.teams.endpoints import chat_rows, make_job, serve_here, to_jsonl, write_keys
from tests.unit.teams.queues import FakeQueue, InlineQueue

MARKER = "Customer 4711"
TEMPLATE = {"adapter": {"r": 4}, "train": {"learning_rate": 0.02, "max_steps": 4, "warmup_ratio": 0}}


def train(endpoint, file, model="tiny", **fields):
    id = endpoint.client().fine_tuning.jobs.create(model=model, training_file=file, **fields).id
    endpoint.poll()
    queue = endpoint.app.state.teams.queue
    with pytest.MonkeyPatch.context() as patch:  # as the job's processes have it, and a killed one leaves it
        patch.setenv(DATA_CACHE_VARIABLE, queue.submissions[id].data_cache)
        queue.run_pending()
    endpoint.poll()
    job = endpoint.client().fine_tuning.jobs.retrieve(id)
    assert job.status == "succeeded", job.error
    return job


def find_marker(*folders):
    files = (path for folder in folders for path in folder.rglob("*") if path.is_file())
    return [path for path in files if MARKER.encode() in path.read_bytes()]


@pytest.mark.integration
def test_the_names_of_groups_are_deleted_with_their_file(tiny_model, tmp_path):
    job = make_job(tiny_model, tmp_path, job={"train": {"max_steps": 1}, "evaluate": {"group_by": ["customer"]}})
    rows = [row | {"customer": MARKER} for row in chat_rows()]
    with serve_here(job, InlineQueue()) as endpoint:
        file = endpoint.upload(to_jsonl(rows))
        result = tmp_path / "store" / "runs" / train(endpoint, file).id / "result.json"
        before = json.loads(result.read_bytes())
        assert MARKER in json.dumps(before["details"]["groups"])

        endpoint.client().files.delete(file)
        assert find_marker(tmp_path / "store") == []
        assert json.loads(result.read_bytes())["metrics"] == before["metrics"]


def test_model_is_trained_on_stays_at_its_endpoint_and_is_deleted_with_its_rows(tiny_model, tmp_path):
    job, store = make_job(tiny_model, tmp_path, job=TEMPLATE), tmp_path / "store"
    rows = chat_rows()
    for row in rows:
        row["messages"][0]["content"] += f" {MARKER}"
    with serve_here(job, InlineQueue()) as endpoint:
        client, file = endpoint.client(), endpoint.upload(to_jsonl(rows))
        first = train(endpoint, file)
        for record in (next(store.glob("artifacts/*/versions/*.json")), next(store.rglob(f"{first.id}.json"))):
            intact = record.read_bytes()
            record.write_bytes(intact[:9])
            with pytest.raises(openai.InternalServerError, match="record"):
                client.fine_tuning.jobs.create(model=first.fine_tuned_model, training_file=file)
            record.write_bytes(intact)
        with pytest.raises(openai.BadRequestError):
            client.fine_tuning.jobs.create(model=first.fine_tuned_model[:-12] + "0" * 12, training_file=file)

        second = train(endpoint, file, first.fine_tuned_model)
        losses = [read_events(store / "runs" / one.id / "events.jsonl")[0]["train.loss"] for one in (first, second)]
        assert losses[1] < losses[0] - 0.05, "it starts where the first ended"
        with serve_here(job.changed({"name": "other"}), InlineQueue()) as other:
            assert [model.id for model in other.client().models.list()] == ["tiny"]
            with pytest.raises(openai.NotFoundError):
                other.client().models.delete(second.fine_tuned_model)

        save_log(endpoint.app.state.teams.store, JobRecord(f"{first.id}-2", 0.0), f"a bad row: {MARKER}")
        assert len(find_marker(store)) > 2 and not find_marker(cache_root())
        assert {"errors-tuned.csv", "errors-tuned.json"} <= {path.name for path in find_marker(store)}
        client.files.delete(file)
        assert find_marker(store, cache_root()) == [] and not [*store.rglob("tokenised")]
        assert endpoint.call("GET", f"/console/api/jobs/{first.id}/held-out").json()["rows"] == []
        client.chat.completions.create(model=first.fine_tuned_model, messages=rows[0]["messages"][:1], max_tokens=1)

        with pytest.raises(openai.ConflictError, match="was trained on from it"):
            client.models.delete(first.fine_tuned_model)
        with pytest.raises(openai.NotFoundError):
            endpoint.client("eve").models.delete(second.fine_tuned_model)
        assert client.models.delete(second.fine_tuned_model).deleted
        assert [path.name for path in (store / "runs").iterdir()] == [first.id]
        assert second.fine_tuned_model not in [model.id for model in client.models.list()]
        promote = partial(endpoint.call, "POST", json={"model": first.fine_tuned_model})
        assert promote("/console/api/models/promote").json()["error"]["code"] == "promotion_refused"  # a tiny model
        promote("/console/api/models/promote?force=true").raise_for_status()
        with pytest.raises(openai.ConflictError, match="is in production"):
            client.models.delete(first.fine_tuned_model)
        with pytest.raises(openai.BadRequestError, match="not a fine-tuned model"):
            client.models.delete("tiny")
        (promotion,) = [one for one in AuditLog(endpoint.app.state.teams.store).read() if "promote" in one.action]
        assert promotion.details.items() >= {"team": "support", "model": "ft:tiny:support::production"}.items()


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and not path.name.startswith(".")}


def test_deletion_is_refused_or_done_whole_and_takes_nothing_of_another_job(tiny_model, tmp_path):
    store, queue = tmp_path / "store", InlineQueue()
    with serve_here(make_job(tiny_model, tmp_path, job=TEMPLATE), queue) as endpoint:
        client, file = endpoint.client(), endpoint.upload()
        cancelled = client.fine_tuning.jobs.create(model="tiny", training_file=file, suffix="test")
        endpoint.poll()
        queue.before_step = lambda: (client.fine_tuning.jobs.cancel(cancelled.id), endpoint.poll())
        queue.run_pending()
        queue.before_step = bool
        endpoint.poll()
        test, live = (train(endpoint, file, suffix=suffix) for suffix in ("test", "live"))
        assert test.fine_tuned_model[-12:] == live.fine_tuned_model[-12:], "else the two models share nothing"
        assert (store / "runs" / cancelled.id / "plan.json").is_file(), "else no other run has the run key"

        operators = store / "runs" / "operators" / "result.json"
        operators.parent.mkdir()
        operators.write_bytes((store / "runs" / test.id / "result.json").read_bytes())
        before = read_files(store / "runs") | read_files(store / "artifacts")
        with pytest.raises(openai.ConflictError, match="ask an administrator"):
            client.models.delete(test.fine_tuned_model)
        assert read_files(store / "runs") | read_files(store / "artifacts") == before

        operators.unlink()
        client.chat.completions.create(model=live.fine_tuned_model, messages=chat_rows()[0]["messages"], max_tokens=1)
        cached = read_files(cache_root() / "artifacts")
        others = read_files(store / "runs" / live.id) | read_files(store / "runs" / cancelled.id)
        assert client.models.delete(test.fine_tuned_model).deleted
        assert read_files(store / "runs") == others
        assert [path.parent.name for path in read_files(store) if test.id in str(path)] == ["fine-tuning"], "its record"
        assert endpoint.call("GET", f"/console/api/jobs/{live.id}/held-out").json()["rows"]
        assert cached and read_files(cache_root() / "artifacts") == cached, "an engine may load `live` from there again"


def test_ended_work_that_used_a_version_does_not_hold_it(tiny_model, tmp_path, monkeypatch):
    store, queue = tmp_path / "store", InlineQueue()
    with serve_here(make_job(tiny_model, tmp_path, job=TEMPLATE), queue) as endpoint:
        client, file = endpoint.client(), endpoint.upload()
        parent = train(endpoint, file)

        # Cancelled after it has registered its version, which its team never sees.
        successor = client.fine_tuning.jobs.create(model=parent.fine_tuned_model, training_file=file, suffix="next")
        monkeypatch.setattr(fine_tune, "_record_result", lambda *_, **__: client.fine_tuning.jobs.cancel(successor.id))
        endpoint.poll()
        queue.run_pending()
        refused = endpoint.call("DELETE", f"/v1/models/{parent.fine_tuned_model}")
        assert (refused.status_code, refused.headers["x-should-retry"]) == (409, "true"), "it is still stopping"
        endpoint.poll()
        assert len(list((store / "artifacts").iterdir())) == 2

        # Failed by the gateway, so that it has not removed its run.
        requests = endpoint.upload(to_jsonl([make_request(0, model=parent.fine_tuned_model)]), purpose="batch")
        batch = client.batches.create(input_file_id=requests, endpoint=CHAT, completion_window="24h")
        records = Records(endpoint.app.state.teams.store, "studio", BatchRecord)
        failed = records.update("support", batch.id, lambda record: record.fail("lost"))
        records.store.put(f"runs/{batch.id}/job.yaml", json.dumps(failed.job).encode())

        assert client.models.delete(parent.fine_tuned_model).deleted
        assert not read_files(store / "artifacts") and not read_files(store / "objects")
        assert [path.name for path in (store / "runs").iterdir()] == [batch.id]
        client.files.delete(requests)
        assert not read_files(store / "runs")


def test_file_of_a_cancelled_job_stays_until_its_process_has_ended(tiny_model, tmp_path):
    queue = FakeQueue()
    with serve_here(make_job(tiny_model, tmp_path), queue) as endpoint:
        file = endpoint.upload()
        id = endpoint.create(training_file=file).json()["id"]
        endpoint.poll()
        endpoint.client().fine_tuning.jobs.cancel(id)
        endpoint.poll()
        refused = endpoint.call("DELETE", f"/v1/files/{file}")
        assert (refused.status_code, refused.headers["x-should-retry"]) == (409, "true")

        checkpoint = tmp_path / "store" / "runs" / id / "checkpoint-00000001" / "weights.safetensors"
        checkpoint.parent.mkdir(parents=True)
        checkpoint.touch()
        queue.states[id] = "stopped"
        endpoint.poll()
        assert endpoint.client().files.delete(file).deleted and not checkpoint.exists()


@pytest.fixture(scope="module")
def endpoint(tiny_model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("teams")
    job = make_job(tiny_model, folder).changed(
        {"http.admin_keys_file": write_keys(folder / "admins.json", {"root": {}})}
    )
    with serve_here(job, InlineQueue()) as one:
        yield one


def test_file_arrives_in_parts(endpoint):
    client, content = endpoint.client(), to_jsonl(chat_rows())
    fields = {"bytes": len(content), "filename": "a.jsonl", "mime_type": "text/jsonl", "purpose": "fine-tune"}
    upload, before = client.uploads.create(**fields), client.files.list().data
    last, first = (client.uploads.parts.create(upload.id, data=part).id for part in (content[100:], content[:100]))
    assert client.files.list().data == before, "parts are hidden"
    for part_ids, more, text in (([first], {}, "have 100 bytes"), ([first, last], {"md5": "0"}, "md5")):
        with pytest.raises(openai.BadRequestError, match=text):
            client.uploads.complete(upload.id, part_ids=part_ids, **more)
    with pytest.raises(openai.NotFoundError):
        endpoint.client("eve").uploads.complete(upload.id, part_ids=[first, last])
    done = client.uploads.complete(upload.id, part_ids=[first, last], md5=hashlib.md5(content).hexdigest())
    assert done.status == "completed" and client.files.content(done.file.id).content == content
    assert client.uploads.complete(upload.id, part_ids=[first, last]) == done
    client.files.delete(done.file.id)
    cancelled = client.uploads.create(**fields)
    client.uploads.parts.create(cancelled.id, data=content)
    assert client.uploads.cancel(cancelled.id).status == "cancelled"
    assert endpoint.app.state.teams.files.count_bytes("support") == sum(file.bytes for file in before)


def test_admin_lists_and_cancels_jobs_and_a_paused_one_is_not_returned_again(endpoint):
    file = endpoint.upload()
    id = endpoint.create(training_file=file).json()["id"]
    assert endpoint.call("GET", "/admin/jobs").status_code == 401
    assert [(job["id"], job["team"]) for job in endpoint.call("GET", "/admin/jobs", "root").json()["data"]] == [
        (id, "support")
    ]
    assert endpoint.call("POST", f"/admin/jobs/{id}/pause", "root").json()["paused"]
    assert endpoint.create(training_file=file).json()["id"] != id
    assert endpoint.call("POST", f"/admin/jobs/{id}/cancel", "root").json()["status"] == "cancelled"
    endpoint.client().fine_tuning.jobs.cancel(id)
    endpoint.app.state.audit.close()
    entries = [one for one in AuditLog(endpoint.app.state.teams.store).read() if one.target == id]
    assert [one.action.partition(".")[2] for one in entries] == ["create", "pause", "cancel"]
    assert entries[-1].actor == "key:root"
