"""What counts as a credential in a URL, and the errors, messages and audit entries that drop it."""

from __future__ import annotations

import html
import pickle

import pytest

from lmray.common.logs import get_logger
from lmray.common.redaction import redact, redact_job_urls, redact_urls
from lmray.errors import ConfigError, RemoteError
from lmray.inference.protocol.failures import to_http_error
from lmray.store.audit.log import AuditLog, record
from lmray.store.storage.store import open_store

URLS = (
    "https://{0}@host/a.jsonl",
    "hg+https://{0}@host/own@main",
    "sftp://me@corp:{0}@host/a.jsonl",
    "https://host/a.jsonl?X-Amz-Credential={0}&X-Amz-Expires=60&X-Amz-Security-Token={0}&X-Amz-Signature={0}",
    "https://host/a.jsonl?AWSAccessKeyId={0}&Signature={0}&Expires=60",
    "https://host/a.jsonl?X-Goog-Credential={0}&x-goog-signature={0}",
    "https://host/a.jsonl?GoogleAccessId={0}&Signature={0}",
    "https://host/a.jsonl?sv=2024-11-04&se=2027-01-01T00:00:00Z&sig={0}",
    "https://host/a.jsonl?sv=1\\u0026sig={0}",
    "https://host/a.jsonl?sv=1;sig={0}",
    "https://host/score?code={0}&access_token={0}&api-key={0}&auth={0}&__token__={0}",
)
URL = "https://me:hunter2@host/a.jsonl?v=1&sig=hunter2"
SHOWN = "https://[redacted]@host/a.jsonl?v=1&sig=[redacted]"


@pytest.mark.parametrize("url", URLS)
def test_a_credential_is_replaced_and_the_text_around_it_stays(url):
    for secret in ("hunter2", "a%2Fb+c==", "id:se.cr,et", "p@ss"):
        for text in ("{}", "source `{}`: empty", "{}:12: bad row", "({}), or", "url='{}'", "<td>{}</td>"):
            expected = text.format(url.format("[redacted]"))
            assert redact_urls(text.format(url.format(secret))) == expected
            assert redact_urls(expected) == expected
        assert secret not in redact(url.format(secret), {})


def test_a_password_with_slashes_is_told_from_a_port_and_a_path():
    assert redact_urls("s3://id:4a/b+c/d=@bucket/a@1") == "s3://id:[redacted]@bucket/a@1"
    urls = ["https://host:8443/own@main", "https://host:${PORT}/own@main", "local://C:/a@1", "zip://a::s3://b/a@1"]
    assert redact_urls(urls) == urls


def test_names_and_other_urls_stay(monkeypatch):
    monkeypatch.setenv("DB_PASSWORD", "production")
    urls = ["http://host:80/v1?max_tokens=5", "abfss://container@account/a", "https://${LOGIN}@host", "s3://b/a@1"]
    tree = {"artifact": "sk-a-long-name-of-a-model@production", "urls": urls, "others": (1, None, 0.5)}
    assert redact_urls(tree) == tree


def test_a_tree_is_copied_without_credentials_in_keys_and_values():
    tree = {URL: [(URL,)]}
    assert redact_urls(tree) == {SHOWN: [(SHOWN,)]}
    assert tree == {URL: [(URL,)]}


def test_a_page_loses_only_the_credentials_of_its_job():
    row = "open https://host/?token=example"
    assert redact_job_urls(html.escape(f"{URL}:3 {row}"), f"source: {URL}") == html.escape(f"{SHOWN}:3 {row}")


def test_errors_and_an_endpoints_responses_have_no_credentials():
    for kind in (RemoteError, ConfigError):
        error = pickle.loads(pickle.dumps(kind(URL, URL, allowed=URL, hint=URL)))
        assert str(error).count(SHOWN) == 4
        assert "hunter2" not in f"{error!r} {to_http_error(error).body}"


def test_messages_have_no_credentials(caplog):
    get_logger("lmray.example").warning("%s is 100%% down", URL)
    assert caplog.messages == [f"{SHOWN} is 100% down"]


def test_audit_entries_have_no_credentials():
    record(open_store(), "artifact.register", URL, sources=[URL])
    [entry] = AuditLog(open_store()).read()
    assert (entry.target, entry.details) == (SHOWN, {"sources": [SHOWN]})
