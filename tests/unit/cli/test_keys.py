"""`lmray keys`."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta

import pytest

from lmray.cli import keys as module
from lmray.serve.key_store import KeyStore
from lmray.serve.keys import ApiKey, hash_key
from lmray.store.storage.store import open_store

CREATE = ("keys", "create", "app", "--endpoint", "faq")
OPTIONS = (
    "--team support --model a --model b --requests-per-minute 1 --max-concurrent-requests 2 --tokens-per-minute 3 "
    "--tokens-per-day 4 --metrics --max-active-jobs 5 --max-stored-bytes 6 --expires 2100-01-31"
)
SETTINGS = {
    "team": "support",
    "models": ["a", "b"],
    "requests_per_minute": 1,
    "max_concurrent_requests": 2,
    "tokens_per_minute": 3,
    "tokens_per_day": 4,
    "metrics": True,
    "training": {"max_active_jobs": 5, "max_stored_bytes": 6},
    "expires": "2100-02-01T00:00:00Z",
}


def list_keys(cli, *options: str) -> list[dict]:
    return json.loads(cli("keys", "list", "--json", *options).out)["keys"]


def test_a_key_is_printed_once_and_has_every_setting_of_a_keys_file(cli):
    created = cli(*CREATE, *OPTIONS.split())
    [secret] = created.out.split()

    [key] = KeyStore(open_store(), "faq").read()
    assert key.sha256 == hash_key(secret)
    [listed] = list_keys(cli)
    assert SETTINGS.items() <= listed.items()
    assert set(ApiKey.model_fields) - set(SETTINGS) == {"name", "sha256"}

    shown = created.err + cli("keys", "list").out + cli("audit", "--json").out + json.dumps(listed)
    assert "tokens-per-day=4" in shown and "keys.create" in shown
    assert secret not in shown and key.sha256 not in shown
    assert not any(secret.encode() in open_store().get(path) for path in open_store().list(""))


@pytest.mark.parametrize("options", [OPTIONS, "--admin", "--training"])
def test_only_the_hash_goes_to_a_cluster(cli, tmp_path, monkeypatch, options):
    sent = []

    def call_on_cluster(arguments, address):
        sent.extend(arguments)
        return cli(*arguments).out

    monkeypatch.setattr(module, "call_on_cluster", call_on_cluster)
    store = str(tmp_path / "cluster")
    created = cli(*CREATE, *options.split(), "--store", store, "--address", "http://127.0.0.1:1", "--json")
    secret = json.loads(created.out)["key"]

    assert secret not in " ".join(sent)
    assert KeyStore(open_store(store), "faq").read()[0].sha256 == hash_key(secret)
    cli(*CREATE, *options.split())
    [there] = list_keys(cli, "--store", store)
    [here] = list_keys(cli)
    assert there | {"created": None} == here | {"created": None}


def test_a_key_for_an_endpoint_that_the_store_has_not_seen_comes_with_a_warning(cli):
    KeyStore(open_store(), "helpdesk").mark_followed()

    for name in ("first", "second"):
        misspelled = cli("keys", "create", name, "--endpoint", "helpdsk")
        assert "warning" in misspelled.err and "`helpdesk`" in misspelled.err
    assert "warning" not in cli("keys", "create", "app", "--endpoint", "helpdesk").err


def test_revoke_finds_the_endpoint_only_if_there_is_one(cli):
    cli(*CREATE, "--expires", "90d")
    cli("keys", "create", "app", "--endpoint", "other")
    cli("keys", "create", "root", "--endpoint", "other", "--sha256", hash_key("old").upper())

    ambiguous = cli("keys", "revoke", "app")
    assert ambiguous.code == 2 and "faq, other" in ambiguous.err
    for options in ((), ("--endpoint", "other")):
        assert "did you mean `root`" in cli("keys", "revoke", "roots", *options).err
    assert cli("keys", "revoke", "root").code == 0
    assert json.loads(cli("keys", "revoke", "app", "--endpoint", "other", "--json").out)["status"] == "revoked"

    assert [key["status"] for key in list_keys(cli)] == ["active", "revoked", "revoked"]
    [key] = list_keys(cli, "--endpoint", "faq")
    assert datetime.fromisoformat(key["expires"]) - datetime.fromisoformat(key["created"]) == timedelta(days=90)


def test_bad_input_stores_nothing(cli):
    cases = [
        ("--expires", ["--expires", "soon"]),
        ("--expires", ["--expires", "9" * 20 + "d"]),
        ("future", ["--expires", datetime(2020, 1, 1, tzinfo=UTC).isoformat()]),
        ("--sha256", ["--sha256", "pasted-secret"]),
        ("--sha256", ["--sha256", ""]),
        ("--endpoint", ["--endpoint", "../faq"]),
        ("team", ["--team", "a/b"]),
        ("tokens_per_day", ["--admin", "--tokens-per-day", "5"]),
        ("relative", ["--store", "store", "--address", "http://127.0.0.1:1"]),
    ]
    for fact, options in cases:
        result = cli(*CREATE, *options)
        assert (result.code, result.out) == (2, ""), options
        assert fact in result.err and "pasted-secret" not in result.err, options
    assert open_store().list("") == []
