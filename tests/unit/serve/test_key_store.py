"""Keys in the store: conflicts, concurrent changes and the audit log."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

from lmray.errors import ArtifactError, ConfigError
from lmray.serve.key_store import KeyStore
from lmray.serve.keys import hash_key
from lmray.store.audit.log import AuditLog
from lmray.store.storage.store import open_store
from tests.unit.serve.stored_keys import make_key


@pytest.fixture
def keys() -> KeyStore:
    return KeyStore(open_store(), "faq")


def list_statuses(keys: KeyStore) -> list[tuple[str, str]]:
    return [(key.name, key.get_status(datetime.now(UTC))) for key in keys.read()]


def list_actions(keys: KeyStore) -> list[tuple[str, str]]:
    return [(entry.action, entry.target) for entry in AuditLog(keys.store).read()]


def test_a_change_between_the_read_and_the_write_of_another_is_kept(keys, monkeypatch):
    keys.add(make_key("a"))
    other = KeyStore(open_store(), "faq")
    swap = keys.store.compare_and_swap
    interruptions = []

    def interrupted_swap(*arguments):
        if interruptions:
            interruptions.pop()()
        return swap(*arguments)

    monkeypatch.setattr(keys.store, "compare_and_swap", interrupted_swap)
    interruptions.append(lambda: other.revoke("a"))
    keys.add(make_key("b"))
    interruptions.append(lambda: other.add(make_key("c")))
    keys.revoke("b")
    interruptions.append(lambda: other.add(make_key("d")))
    with pytest.raises(ConfigError, match="exists already"):
        keys.add(make_key("d", secret="another"))

    assert list_statuses(keys) == [("a", "revoked"), ("b", "revoked"), ("c", "active"), ("d", "active")]


def test_a_write_whose_response_was_lost_counts_once(keys, monkeypatch):
    swap = keys.store.compare_and_swap

    def swap_and_deny(path, *arguments):
        return swap(path, *arguments) and not path.startswith("keys/")

    monkeypatch.setattr(keys.store, "compare_and_swap", swap_and_deny)
    keys.add(make_key("a", training=True, models=["tiny"]))
    keys.revoke("a")
    keys.revoke("a")

    assert list_statuses(keys) == [("a", "revoked")]
    assert list_actions(keys) == [("keys.create", "a"), ("keys.revoke", "a")]


def test_concurrent_changes_on_a_bucket_lose_nothing(bucket):
    def add(name: str) -> None:
        KeyStore(open_store(bucket), "faq").add(make_key(name))

    keys = KeyStore(open_store(bucket), "faq")
    assert keys.stamp() is None
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, "abcd"))
    stamp = keys.stamp()
    keys.revoke("c")

    assert sorted(list_statuses(keys)) == [("a", "active"), ("b", "active"), ("c", "revoked"), ("d", "active")]
    assert keys.stamp() != stamp


def test_a_name_is_free_again_once_its_key_has_ended_but_a_hash_never(keys):
    keys.add(make_key("a", expires=datetime.now(UTC) - timedelta(seconds=1)))
    keys.add(make_key("a", secret="second"))
    keys.revoke("a")
    keys.add(make_key("a", secret="third"))

    assert list_statuses(keys) == [("a", "expired"), ("a", "revoked"), ("a", "active")]
    with pytest.raises(ConfigError, match="hash of the key `a`, which is revoked"):
        keys.add(make_key("b", secret="second"))
    with pytest.raises(ConfigError, match="empty key"):
        keys.add(make_key("b", secret=""))


def test_a_key_joins_a_team_only_on_purpose(keys):
    keys.add(make_key("ana", team="support"))
    with pytest.raises(ConfigError, match="--team support"):
        keys.add(make_key("support"))

    keys.add(make_key("bo"))
    keys.add(make_key("bo-2", team="bo"))
    keys.revoke("bo")
    keys.add(make_key("bo", secret="rotated"))
    assert [key.team for key in keys.read()] == ["support", "bo", "bo", "bo"]


def test_the_audit_log_has_the_settings_but_no_hash(keys):
    keys.add(make_key("ana", team="support", tokens_per_day=5, training={"max_active_jobs": 2}))

    [entry] = AuditLog(keys.store).read()
    expected = {"endpoint": "faq", "team": "support", "tokens_per_day": 5, "training": {"max_active_jobs": 2}}
    assert entry.details == expected
    assert hash_key("ana").encode() not in entry.encode()


@pytest.mark.parametrize("content", [b"", b"\xff", b"[]", b'{"keys": [{"name": "a", "sha256": "pasted-secret"}]}'])
def test_a_corrupt_document_is_neither_quoted_nor_overwritten(keys, content):
    keys.store.put("keys/faq/keys.json", content)

    with pytest.raises(ArtifactError, match=r"keys/faq/keys\.json: is corrupt") as raised:
        keys.add(make_key("b"))
    assert "pasted-secret" not in str(raised.value)
    assert keys.store.get("keys/faq/keys.json") == content
