"""What counts as a credential in a URL, and the errors, messages and audit entries that drop it."""

from __future__ import annotations

import html
import pickle
import re

import pytest

from lmray.common.logs import get_logger
from lmray.common.redaction import (
    has_secret,
    redact,
    redact_job_urls,
    redact_settings,
    redact_urls,
    shorten_url,
    shorten_urls,
)
from lmray.data.readers.encodings import COMPRESSION_SUFFIXES
from lmray.data.readers.files import SUFFIXES
from lmray.errors import ConfigError, RemoteError
from lmray.inference.protocol.failures import to_http_error
from lmray.job import TrainJob
from lmray.job.groups import list_validation_sources
from lmray.store.audit.log import AuditLog, record
from lmray.store.storage.store import open_store

URLS = (
    "https://{0}@host/v1",
    "hg+https://{0}@host/own@main",
    "sftp://me@corp:{0}@host/v1",
    "https://host/v1?X-Amz-Credential={0}&X-Amz-Expires=60&X-Amz-Security-Token={0}&X-Amz-Signature={0}",
    "https://host/v1?AWSAccessKeyId={0}&Signature={0}&Expires=60",
    "https://host/v1?X-Goog-Credential={0}&x-goog-signature={0}",
    "https://host/v1?GoogleAccessId={0}&Signature={0}",
    "https://host/v1?sv=2024-11-04&se=2027-01-01T00:00:00Z&sig={0}",
    "https://host/v1?sv=1\\u0026sig={0}",
    "https://host/v1?sv=1;sig={0}",
    "https://host/score?code={0}&access_token={0}&api-key={0}&auth={0}&__token__={0}",
)
URL = "https://me:hunter2@host/v1?v=1&sig=hunter2"
SHOWN = "https://[redacted]@host/v1?v=1&sig=[redacted]"


@pytest.mark.parametrize("url", URLS)
def test_a_credential_is_replaced_and_the_text_around_it_stays(url):
    for secret in ("hunter2", "a%2Fb+c==", "id:se.cr,et", "p@ss"):
        for text in ("{}", "source `{}`: empty", "{}:12: bad row", "({}), or", "url='{}'", "<td>{}</td>"):
            expected = text.format(url.format("[redacted]"))
            assert redact_urls(text.format(url.format(secret))) == expected
            assert redact_urls(expected) == expected
        assert secret not in redact(url.format(secret), {})


@pytest.mark.parametrize(
    "url",
    [
        "https://host/s/hunter2/a.jsonl",
        "https://host/a.jsonl?share=hunter2",
        "https://host/a.jsonl?hunter2#hunter2",
        "https://host/a.jsonl;session=hunter2",
        "https://me:hunter2/b@host/a.jsonl?sig=a/hunter2",
    ],
)
def test_a_source_keeps_its_host_its_file_name_and_a_digest(url):
    short = shorten_url(url)
    assert re.fullmatch(r"https://host/redacted-[0-9a-f]{16}/a\.jsonl", short)
    assert short != shorten_url(url.replace("hunter2", "hunter3"))
    for text in ("{}", "source `{}`: empty", "{}:12: bad row", "({}), or", "['{}']", "<td>{}</td>", "{{source: {}}}"):
        assert redact_urls(text.format(url)) == redact(text.format(url), {}) == text.format(short)
        assert redact_urls(text.format(short)) == text.format(short)
    assert "hunter2" not in redact_job_urls(html.escape(f"{url}:3"), f"source: {url}")


def test_every_type_of_data_file_is_recognized_in_a_text():
    for name in (f"a{suffix}{compression}" for suffix in SUFFIXES for compression in ("", *COMPRESSION_SUFFIXES)):
        assert "hunter2" not in redact_urls(f"reading https://host/hunter2/{name}.")


def test_a_job_loses_any_source_and_keeps_its_texts():
    sources = ["https://host/s/hunter2?dl=1", "https://host/hunter2/my rows.csv", "zip://a.csv::https://host/hunter2"]
    space = {"data.train.0.source": {"choice": sources}}
    assert "hunter2" not in str([shorten_urls(space), redact_urls([{"source": source} for source in sources])])

    kept = {"system": "See https://host/docs/a.md?key=1", "url": "https://host/api/v1", "source": "s3://bucket/a/b.csv"}
    assert shorten_urls(kept) == kept
    assert not has_secret("-r https://host/files/requirements.txt", {})


def test_a_password_with_slashes_is_told_from_a_port_and_a_path():
    assert redact_urls("s3://id:4a/b+c/d=@bucket/a@1") == "s3://id:[redacted]@bucket/a@1"
    urls = ["https://host:8443/own@main", "https://host:${PORT}/own@main", "local://C:/a@1", "zip://a::s3://b/a@1"]
    assert redact_urls(urls) == urls


@pytest.mark.parametrize("path", ["/swordfish/v1", "/api/swordfish", "/v1/swordfish/"])
def test_a_password_of_one_word_in_a_servers_path_is_hidden(path):
    job = {"engine": {"url": f"https://host{path}"}}
    assert "swordfish" not in str([shorten_urls(job), redact_urls(job)])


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


@pytest.mark.parametrize("url", ["ftp://host/hunter2/rows.csv", "https://host/o/hunter2%2Frows.csv"])
def test_short_form_has_no_folder_of_a_source(url):
    assert "hunter2" not in shorten_url(url) and shorten_url(url).endswith("/rows.csv")


def test_name_of_a_validation_source_with_a_space_has_no_secret():
    data = {"train": "rows.csv", "eval": {"sources": ["https://host/hunter2/my rows.csv?share=hunter2"]}}
    [name] = list_validation_sources(TrainJob.model_validate({"name": "a", "model": "m", "data": data}))
    assert "hunter2" not in name and name.endswith("/my rows.csv")


@pytest.mark.parametrize("tail", ["/Zx81-hunter2/v1", "/hunter2", "/v1?ticket=hunter2"])
def test_a_secret_anywhere_in_a_servers_url_is_hidden(tail):
    url = f"https://host:8443{tail}"
    job = {"engine": {"url": url}, "method": {"rewards": [{"url": url}]}, "evaluate.engine.url": url}
    found = {}
    stored = shorten_urls(job, found)
    assert found == {stored["engine"]["url"]: url} and shorten_urls(stored) == stored

    texts = [f"engine:\n  url: {url}\n", f"lmray run job.yaml engine.url={url}"]
    for shown in (stored, redact_urls(job), redact_settings(job), *map(redact_urls, texts), *map(redact, texts)):
        assert "hunter2" not in str(shown) and "https://host:8443/" in str(shown)


def test_plain_server_urls_and_an_endpoints_own_address_stay():
    job = {"engine": {"url": "http://host:8000"}, "server": {"url": "https://host/v1beta/openai/"}}
    assert shorten_urls(job) == redact_urls(job) == job
    assert redact_urls({"url": "http://host/team-2"}) == {"url": "http://host/team-2"}
