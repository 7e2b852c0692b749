"""What a gateway records: usage, admin actions and reloaded keys, without prompts and without waiting."""

from __future__ import annotations

import hashlib
import json
import threading

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from lmray.serve.http.audit import ADMIN_ACTIONS, add_audit
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.keys import read_keys
from lmray.store.audit.log import AuditLog
from lmray.store.audit.usage import USAGE_ACTION, Usage, read_usage
from lmray.store.storage.store import open_store
from tests.unit.serve.fakes import LETTER_A, FakeBackend
from tests.unit.teams.endpoints import make_job, serve_here
from tests.unit.teams.queues import FakeQueue

PROMPT = "a confidential prompt"


def write_keys(path, **keys: dict) -> None:
    hashed = [{"name": name, "sha256": hashlib.sha256(f"secret-{name}".encode()).hexdigest()} for name in keys]
    path.write_text(json.dumps({"keys": [key | keys[key["name"]] for key in hashed]}))


@pytest.fixture
def store():
    return open_store()


@pytest.fixture
def app(tmp_path, tokenizer, store) -> FastAPI:
    write_keys(tmp_path / "keys.json", a={}, b={})
    settings = GatewaySettings("tiny", 256, keys=read_keys(str(tmp_path / "keys.json")))
    app = make_app(FakeBackend([LETTER_A] * 3, finish_reason="length"), tokenizer, settings)
    add_audit(app, store, "chat")
    return app


def ask(client: TestClient, key: str, model: str = "tiny", prompt: str = PROMPT, **fields):
    body = {"model": model, "prompt": prompt, **fields}
    return client.post("/v1/completions", json=body, headers={"Authorization": f"Bearer secret-{key}"})


def test_usage_is_what_the_responses_reported_and_is_closed_at_shutdown(app, store):
    with TestClient(app, base_url="http://127.0.0.1") as client:
        tokens = ask(client, "a").json()["usage"]["prompt_tokens"]
        others = [ask(client, "a", stream=True), ask(client, "b", "helper"), ask(client, "b", "helper", "x" * 999)]
        others += [ask(client, "b", "no-such-model"), ask(client, "stranger")]
        assert [response.status_code for response in others] == [200, 200, 400, 404, 401]
    expected = [Usage("a", "tiny", 2, 0, 2 * tokens, 6), Usage("b", "helper", 2, 1, tokens, 3)]
    assert list(read_usage(store).values()) == expected
    assert [entry.action for entry in AuditLog(store).read()] == [USAGE_ACTION]
    stored = b"".join(store.get(key) for key in store.list("audit"))
    assert b"confidential" not in stored and b"secret" not in stored


def test_requests_are_answered_while_the_store_hangs(app, store, monkeypatch):
    is_hanging, is_released, put = threading.Event(), threading.Event(), store.put
    monkeypatch.setattr(store, "put", lambda *arguments: (is_hanging.set(), is_released.wait(30), put(*arguments)))
    with TestClient(app, base_url="http://127.0.0.1") as client:
        ask(client, "a")
        app.state.audit._wake.set()
        assert is_hanging.wait(30)
        assert ask(client, "a").status_code == 200 and store.list("audit") == []
        is_released.set()
    assert [usage.requests for usage in read_usage(store).values()] == [2]


def test_admin_actions_and_reloaded_keys_bear_names_only(tiny_model, tmp_path):
    job = make_job(tiny_model, tmp_path)
    write_keys(tmp_path / "keys.json", a={}, b={}, c={})
    write_keys(admin_file := tmp_path / "admin.json", ops={})
    job = job.model_copy(update={"http": job.http.model_copy(update={"admin_keys_file": str(admin_file)})})
    with serve_here(job, FakeQueue()) as endpoint:
        calls = [("calls/unpin", "secret-ops"), ("calls/unpin", "secret-a"), ("unknown/pin", "secret-ops")]
        statuses = [endpoint.call("POST", f"/admin/adapters/{path}", key).status_code for path, key in calls]
        write_keys(tmp_path / "keys.json", b={"requests_per_minute": 1}, c={}, d={})
        write_keys(admin_file, root={})
        for keyring in (endpoint.app.state.keyring, endpoint.app.state.admin_keyring):
            keyring.poll()
            keyring.poll()
    entries = [(entry.actor, entry.action, entry.target) for entry in AuditLog(open_store(job.storage)).read()]
    changing = {route.path for route in endpoint.app.routes if "POST" in getattr(route, "methods", ())}
    others = ("/admin/canaries/scores", "/admin/jobs/{id}/{action}")  # the latter writes its own entries
    assert {path for path in changing if path.startswith("/admin")} == {*ADMIN_ACTIONS, *others}
    assert statuses == [200, 401, 404]
    assert entries == [("key:ops", "adapter.unpin", "calls"), *[("endpoint:studio", "keys.reload", "studio")] * 2]
    assert [entry.details for entry in AuditLog(open_store(job.storage)).read()][1:] == [
        {"file": "http.api_keys_file", "added": ["d"], "removed": ["a"], "changed": ["b"]},
        {"file": "http.admin_keys_file", "added": ["root"], "removed": ["ops"], "changed": []},
    ]
