"""What an endpoint's preflight makes of its keys."""

from __future__ import annotations

import pytest

from lmray.errors import ConfigError, RemoteError
from lmray.serve.access import check_access
from lmray.serve.key_store import KeyStore
from lmray.serve.keys import count_keys, requires_key
from lmray.store.storage.store import open_store
from tests.unit.serve.stored_keys import make_job, make_key


def check(**http):
    keys, _ = check_access(make_job(**http), is_running=True)
    return keys


def test_a_public_address_needs_a_key_of_this_endpoint_if_only_a_revoked_one(caplog):
    KeyStore(open_store(), "other").add(make_key("a"))
    with pytest.raises(ConfigError, match=r"http\.host: (?s:.*)lmray keys create app --endpoint faq --store /"):
        check(host="0.0.0.0")

    keys = KeyStore(open_store(), "faq")
    keys.add(make_key("a"))
    assert count_keys(check(host="0.0.0.0")) == 1
    assert not caplog.messages

    keys.revoke("a")
    assert requires_key(check(host="0.0.0.0"))
    assert "admits no client" in caplog.text


def test_a_job_can_require_keys_before_there_are_any():
    assert not requires_key(check())
    assert requires_key(check(host="0.0.0.0", require_api_key=True))


def test_an_open_endpoint_warns_of_keys_that_no_endpoint_has_used(caplog):
    used = KeyStore(open_store(), "other")
    used.add(make_key("a"))
    used.mark_followed()
    open_store().put("keys/corrupt/keys.json", b"{")
    check()
    assert not caplog.messages

    KeyStore(open_store(), "fqa").add(make_key("a"))
    check()
    [message] = caplog.messages
    assert "`fqa`" in message and "--endpoint faq" in message


def test_an_unreadable_store_does_not_pass_for_one_without_keys():
    (open_store().root / "keys" / "faq" / "keys.json").mkdir(parents=True)
    with pytest.raises(RemoteError, match=r"keys\.json: cannot be read"):
        check()


@pytest.mark.parametrize(("field", "command"), [("api_keys_file", "app"), ("admin_keys_file", "admin --admin")])
def test_a_keys_file_that_ray_has_uploaded_is_refused(tmp_path, monkeypatch, field, command):
    upload = tmp_path / "session" / "runtime_resources" / "working_dir_files" / "_ray_pkg_0123"
    upload.mkdir(parents=True)
    for folder in (upload, tmp_path):
        (folder / "keys.txt").write_text("a key\n")
    monkeypatch.chdir(upload)

    for path in ("keys.txt", str(upload / "keys.txt"), "ignored-by-git.txt"):
        with pytest.raises(ConfigError, match="uploaded") as raised:
            check(**{field: path})
        assert raised.value.where == f"http.{field}"
        assert f"lmray keys create {command} --endpoint faq" in raised.value.hint
    check(**{field: str(tmp_path / "keys.txt")})
