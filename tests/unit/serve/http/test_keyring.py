"""A running gateway follows its keys files."""

from __future__ import annotations

import hashlib
import json
import pickle
from dataclasses import replace
from pathlib import Path

import pytest
from fastapi.testclient import TestClient

from lmray.serve.http import keyring as module
from lmray.serve.http.admin import add_admin_routes
from lmray.serve.http.auth import Authenticator
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.http.keyring import Keyring
from lmray.serve.keys import ADMIN_FIELD, hash_key, read_keys
from lmray.testing.waiting import wait_until
from tests.unit.serve.conftest import MAX_LENGTH
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.stores import SmallStore, plan_of

CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "hi"}]}


@pytest.fixture(autouse=True)
def _tests_poll_themselves(monkeypatch):
    monkeypatch.setattr(module, "POLL_S", 3600.0)


@pytest.fixture
def start(tokenizer, ids):
    """Starts a gateway whose keys are in `path`."""

    def start(path: Path) -> TestClient:
        settings = GatewaySettings("tiny", MAX_LENGTH, keys=read_keys(str(path)))
        return TestClient(make_app(FakeBackend(ids("x")), tokenizer, settings), base_url="http://127.0.0.1")

    return start


def write(path: Path, text: str) -> Path:
    path.write_text(text)
    return path


def format_yaml(**keys: dict) -> str:
    """Each key is its name unless it has a `secret`."""
    entries = [{"name": name, "secret": name, **fields} for name, fields in keys.items()]
    for entry in entries:
        entry["sha256"] = hashlib.sha256(entry.pop("secret").encode()).hexdigest()
    return json.dumps({"keys": entries})


def reload(keyring: Keyring) -> None:
    keyring.poll()
    keyring.poll()


def chat(client: TestClient, key: str | None) -> int:
    headers = {} if key is None else {"Authorization": f"Bearer {key}"}
    return client.post("/v1/chat/completions", json=CHAT, headers=headers).status_code


def mount_secret(folder: Path, version: str, text: str) -> Path:
    """Updates a volume as the kubelet does: a new folder, then `..data` is swapped to it."""
    (folder / version).mkdir()
    write(folder / version / "keys", text)
    (folder / "..data_tmp").symlink_to(version)
    (folder / "..data_tmp").replace(folder / "..data")
    if not (folder / "keys").is_symlink():
        (folder / "keys").symlink_to("..data/keys")
    return folder / "keys"


def test_a_swapped_secret_revokes_and_adds_keys_without_a_signal(start, tmp_path, monkeypatch):
    monkeypatch.setattr(module, "POLL_S", 0.01)
    client = start(mount_secret(tmp_path, "..1", "old\nstays\n"))
    assert [chat(client, key) for key in ("old", "stays", "new")] == [200, 200, 401]
    mount_secret(tmp_path, "..2", "stays\nnew\n")
    wait_until(lambda: chat(client, "old") == 401, "the removed key to be refused", timeout_s=30)
    assert [chat(client, key) for key in ("stays", "new")] == [200, 200]


@pytest.mark.parametrize(
    ("name", "empty"),
    [("keys", ""), ("keys", "# none\n"), ("keys.yaml", ""), ("keys.yaml", "keys:\n"), ("keys.yaml", "keys: []")],
)
def test_an_emptied_file_admits_nobody(start, tmp_path, name, empty):
    content = "a\n" if name == "keys" else format_yaml(a={})
    client = start(write(tmp_path / name, content))
    write(tmp_path / name, empty)
    reload(client.app.state.keyring)
    assert [chat(client, key) for key in ("a", "x", None)] == [401, 401, 401]
    assert client.get("/metrics").status_code == 401 and "models" not in client.get("/ready").json()
    write(tmp_path / name, content)
    reload(client.app.state.keyring)
    assert chat(client, "a") == 200


@pytest.mark.parametrize(
    ("broken", "cause"),
    [
        ("keys: [{name: second, sha256: SECOND}  # not THIRD\n# sha256: THIRD", "is invalid"),
        ("keys: [{name: second, sha256: SECOND}, {name: b, sha256: pasted-secret}]", "is invalid"),
    ],
)
def test_a_broken_file_keeps_only_the_keys_that_it_still_lists_and_is_logged_once(tmp_path, caplog, broken, cause):
    path = write(tmp_path / "keys.yaml", format_yaml(first={}))
    at_start = read_keys(str(path))
    keyring = Keyring(at_start)
    write(path, format_yaml(second={}, third={}))
    reload(keyring)
    caplog.clear()
    write(path, broken.replace("SECOND", hash_key("second")).replace("THIRD", hash_key("third")))
    reload(keyring)
    reload(keyring)
    assert [key.name for key in keyring.keys] == ["second"]
    (message,) = [message for message in caplog.messages if "reloaded" not in message]
    assert not Keyring(at_start).find("first"), "a restarted gateway must not revive it"
    assert f"{path} {cause}" in message and "pasted-secret" not in message


def test_the_keys_of_a_deleted_file_are_refused_until_it_is_back(tmp_path, caplog):
    path = write(tmp_path / "keys", "secret\n")
    keys = read_keys(str(path))
    auth = Authenticator(keys)
    path.unlink()
    reload(auth.keyring)
    restarted = Authenticator(keys)
    assert [(one.has_keys, one.keyring.find("secret")) for one in (auth, restarted)] == [(True, None)] * 2
    assert f"{path} is missing" in caplog.text

    write(path, "secret\n")
    reload(auth.keyring)
    assert auth.keyring.find("secret")


def test_a_half_written_file_is_not_applied(tmp_path):
    path = write(tmp_path / "keys", "long-secret\n")
    keyring = Keyring(read_keys(str(path)))
    for written in ("", "l", "long-secret\n"):
        write(path, written)
        keyring.poll()
        assert keyring.find("long-secret") and not keyring.find("l")


def test_a_restarted_gateway_does_not_revive_a_revoked_key(tmp_path):
    path = write(tmp_path / "keys", "revoked\nstays\n")
    planned = pickle.loads(pickle.dumps(read_keys(str(path))))  # as Ray Serve sends them
    write(path, "stays\n")
    keyring = Keyring(planned)
    assert keyring.find("stays") and not keyring.find("revoked")


def test_keys_of_a_text_file_keep_their_names_when_lines_move(tmp_path):
    path = write(tmp_path / "keys", "a\nb\n")
    keyring = Keyring(read_keys(str(path)))
    write(path, "c\nd\nb\n")
    reload(keyring)
    assert [keyring.find(key).name for key in "bcd"] == ["key-2", "key-3", "key-4"]


def test_usage_outlasts_a_reload_a_rotation_and_a_changed_limit(start, tmp_path):
    path = write(tmp_path / "keys.yaml", format_yaml(a={"requests_per_minute": 1}))
    client = start(path)
    assert [chat(client, "a") for _ in range(2)] == [200, 429]
    write(path, format_yaml(b={"requests_per_minute": 1}, a={"requests_per_minute": 1}))
    reload(client.app.state.keyring)
    assert [chat(client, key) for key in "abb"] == [429, 200, 429]
    write(path, format_yaml(a={"secret": "rotated", "requests_per_minute": 2}))
    reload(client.app.state.keyring)
    assert [chat(client, key) for key in ("a", "rotated", "rotated")] == [401, 200, 429]


def test_admin_keys_are_reloaded_and_a_clients_key_is_none(start, tmp_path, monkeypatch):
    monkeypatch.setattr(module, "POLL_S", 0.01)
    client, path = start(write(tmp_path / "keys", "client\n")), write(tmp_path / "admin", "old\n")
    plan = replace(plan_of(SmallStore(tmp_path), "*"), admin_keys=read_keys(str(path), field=ADMIN_FIELD))
    add_admin_routes(client.app, [(None, plan)], None)

    def is_admitted(key: str) -> bool:
        return client.get("/admin/drift", headers={"Authorization": f"Bearer {key}"}).status_code != 401

    assert is_admitted("old")
    write(path, "new\nclient\n")
    wait_until(lambda: is_admitted("new"), "the new admin key", timeout_s=30)
    assert not is_admitted("old") and not is_admitted("client")
