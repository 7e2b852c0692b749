"""What a gateway records: usage, admin actions and reloaded keys, without prompts and without waiting."""

from __future__ import annotations

import hashlib
import json
import threading

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from lmray.audit.log import AuditLog
from lmray.audit.usage import USAGE_ACTION, Usage, read_usage
from lmray.serve.http.audit import add_audit
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.keys import read_keys
from lmray.storage.store import open_store
from tests.unit.serve.fakes import LETTER_A, FakeBackend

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
    with TestClient(app) as client:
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
    with TestClient(app) as client:
        ask(client, "a")
        app.state.audit._wake.set()
        assert is_hanging.wait(30)
        assert ask(client, "a").status_code == 200 and store.list("audit") == []
        is_released.set()
    assert [usage.requests for usage in read_usage(store).values()] == [2]
