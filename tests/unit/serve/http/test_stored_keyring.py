"""A running gateway follows its endpoint's keys in the store."""

from __future__ import annotations

import json
import pickle
import shutil
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from fastapi.testclient import TestClient

from lmray.errors import ArtifactError, ConfigError, RemoteError
from lmray.serve.access import check_access, refresh_keys
from lmray.serve.http import auth, keyring
from lmray.serve.http.admin import add_admin_routes
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.key_store import KeyStore, StoredKey
from lmray.serve.keys import hash_key
from lmray.store.storage.store import open_store
from lmray.testing.waiting import wait_until
from tests.unit.serve.conftest import MAX_LENGTH
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.flaky import FlakyStore
from tests.unit.serve.http.test_keyring import chat
from tests.unit.serve.stored_keys import make_job, make_key
from tests.unit.serve.stores import SmallStore, plan_of


@pytest.fixture(autouse=True)
def _tests_poll_themselves(monkeypatch):
    monkeypatch.setattr(keyring, "POLL_S", 3600.0)


@pytest.fixture
def keys() -> KeyStore:
    return KeyStore(open_store(), "faq")


@pytest.fixture
def start(tokenizer, ids, request):
    """Starts a gateway with the keys of a preflight."""

    def start(planned) -> TestClient:
        settings = GatewaySettings("tiny", MAX_LENGTH, keys=planned)
        app = make_app(FakeBackend(ids("x")), tokenizer, settings)
        request.addfinalizer(app.state.auth.close)
        return TestClient(app, base_url="http://127.0.0.1")

    return start


def plan(**http):
    planned, _ = check_access(make_job(**http), is_running=True)
    return pickle.loads(pickle.dumps(planned))  # as Ray Serve sends them


def poll(client: TestClient) -> None:
    client.app.state.auth.stored_keyring.poll()


def test_the_first_key_closes_every_running_gateway_and_its_revocation_opens_none(start, keys, monkeypatch):
    monkeypatch.setattr(keyring, "POLL_S", 0.01)
    planned = plan()
    gateways = [start(planned), start(planned)]
    KeyStore(open_store(), "other").add(make_key("stranger"))
    assert keys.is_followed()
    assert chat(gateways[0], None) == 200

    keys.add(make_key("a"))
    wait_until(lambda: all(chat(one, None) == 401 for one in gateways), "the endpoint to close", timeout_s=30)
    assert [chat(gateways[0], key) for key in ("a", "stranger")] == [200, 401]

    keys.revoke("a")
    wait_until(lambda: all(chat(one, "a") == 401 for one in gateways), "the revocation", timeout_s=30)
    restarted = start(planned)
    assert [chat(one, key) for one in (gateways[0], restarted) for key in ("a", None)] == [401] * 4


def test_a_required_key_closes_an_endpoint_that_has_none(start, keys):
    client = start(plan(require_api_key=True))
    assert chat(client, None) == 401
    assert "models" not in client.get("/ready").json()

    keys.add(make_key("a", requests_per_minute=1))
    keys.add(make_key("narrow", models=["other"]))
    poll(client)
    assert [chat(client, key) for key in ("a", "a", "narrow")] == [200, 429, 403]


def test_a_key_expires_without_a_poll(start, keys, monkeypatch):
    expires = datetime.now(UTC) + timedelta(days=1)
    keys.add(make_key("a", expires=expires))
    client = start(plan())
    assert chat(client, "a") == 200

    monkeypatch.setattr(auth, "datetime", SimpleNamespace(now=lambda zone: expires))
    response = client.get("/v1/models", headers={"Authorization": "Bearer a"})
    assert response.status_code == 401 and "expired" in response.text
    assert chat(client, None) == 401


def test_requests_and_idle_polls_do_not_read_the_keys(start, keys, monkeypatch):
    store = FlakyStore(keys.store.root)
    monkeypatch.setattr(keyring, "open_store", lambda *_, **__: store)
    keys.add(make_key("a"))
    client = start(plan())

    for key in ("a", "wrong", None):
        chat(client, key)
        poll(client)
    assert store.num_reads == 1

    # A read that fails is repeated, although the document does not change again.
    keys.revoke("a")
    store.is_down = True
    poll(client)
    assert [chat(client, key) for key in ("a", None)] == [200, 401]
    store.is_down = False
    poll(client)
    assert chat(client, "a") == 401


@pytest.mark.parametrize("is_corrupt", [False, True])
def test_lost_keys_keep_a_gateway_closed_and_let_no_other_start(start, keys, caplog, is_corrupt):
    keys.add(make_key("a"))
    planned = plan()
    client = start(planned)
    shutil.rmtree(keys.store.root)
    if is_corrupt:
        keys.store.put("keys/faq/keys.json", b"{")

    poll(client)
    poll(client)
    assert [chat(client, key) for key in ("a", None)] == [200 if is_corrupt else 401, 401]
    [message] = caplog.messages
    assert "keys/faq/keys.json" in message
    with pytest.raises(ArtifactError if is_corrupt else RemoteError):
        start(planned)


def test_keys_that_were_moved_away_revive_no_revoked_key_and_work_once_they_are_back(start, keys, tmp_path):
    (tmp_path / "keys.txt").write_text("revoked\n")
    keys.add(make_key("a"))
    keys.add(make_key("revoked"))
    keys.revoke("revoked")
    client = start(plan(api_keys_file=str(tmp_path / "keys.txt")))

    folder = keys.store.root / "keys"
    away = folder.rename(folder.with_name("away"))
    poll(client)
    assert [chat(client, key) for key in ("a", "revoked")] == [401, 401]
    away.rename(folder)
    poll(client)
    assert [chat(client, key) for key in ("a", "revoked")] == [200, 401]


def test_a_key_that_is_revoked_in_the_store_is_refused_although_a_file_lists_it(start, keys, tmp_path):
    (tmp_path / "keys.txt").write_text("moved\nstays\n")
    client = start(plan(api_keys_file=str(tmp_path / "keys.txt")))
    keys.add(make_key("moved"))
    keys.add(make_key("new"))
    keys.revoke("moved")

    poll(client)
    assert [chat(client, key) for key in ("moved", "stays", "new")] == [401, 200, 200]


def test_admin_routes_appear_with_the_first_admin_key_which_opens_only_them(start, keys, tmp_path):
    keys.add(make_key("client"))
    client = start(plan())
    add_admin_routes(client.app, [(None, plan_of(SmallStore(tmp_path), "*"))], None)

    def get_drift(key: str) -> int:
        return client.get("/admin/drift", headers={"Authorization": f"Bearer {key}"}).status_code

    assert get_drift("root") == 404
    keys.add(make_key("root", admin=True))
    poll(client)
    assert [get_drift("root"), get_drift("client"), chat(client, "root")] == [200, 401, 401]
    keys.revoke("root")
    poll(client)
    assert get_drift("root") == 401


@pytest.mark.parametrize(
    ("name", "secret", "settings", "refusal"),
    [
        ("support", "new", {}, "a team of its name"),
        ("support", "new", {"team": "support"}, None),
        ("app", "new", {}, "has its name"),
        ("app", "new", {"team": "other"}, "has its name"),
        ("app", "app", {}, None),
        ("helpdesk", "new", {"team": "support"}, None),
    ],
)
def test_a_stored_key_takes_no_name_or_team_of_the_file_by_accident(
    start, keys, tmp_path, name, secret, settings, refusal
):
    listed = [{"name": "ana", "sha256": hash_key("ana"), "team": "support"}, {"name": "app", "sha256": hash_key("app")}]
    (tmp_path / "keys.json").write_text(json.dumps({"keys": listed}))
    keys.add(StoredKey(name=name, sha256=hash_key(secret), created=datetime.now(UTC), **settings))
    keys.add(make_key("later"))  # writes the first one again
    client = start(plan(api_keys_file=str(tmp_path / "keys.json")))

    response = client.get("/v1/models", headers={"Authorization": f"Bearer {secret}"})
    assert response.status_code == (401 if refusal else 200)
    assert (refusal or "") in response.text
    assert [chat(client, key) for key in ("ana", "app")] == [200, 200]


def test_an_emptied_keys_file_keeps_new_gateways_closed_and_is_still_followed(start, keys, tmp_path):
    file = tmp_path / "keys.txt"
    file.write_text("old\n")
    job = make_job(api_keys_file=str(file))
    running = check_access(job, is_running=True)
    file.write_text("")
    promoted = start(pickle.loads(pickle.dumps(refresh_keys(job, *running)[0])))
    assert [chat(promoted, key) for key in (None, "old")] == [401, 401]
    with pytest.raises(ConfigError, match="contains no key"):
        check_access(job, is_running=True)

    keys.add(make_key("a"))
    resumed = start(plan(api_keys_file=str(file), admin_keys_file=str(file)))
    assert [chat(resumed, key) for key in (None, "old", "a")] == [401, 401, 200]
    file.write_text("new\n")
    assert chat(resumed, "new") == 401
    resumed.app.state.auth.keyring.poll()
    resumed.app.state.auth.keyring.poll()
    assert chat(resumed, "new") == 200
