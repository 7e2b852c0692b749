"""Failure modes of a bucket: outages, denied requests and lost responses."""

from __future__ import annotations

import pytest

from lmray.config.places import cache_root
from lmray.errors import CapacityError, CheckpointError, ConfigError, RemoteError
from lmray.store.runs.storage import make_run_storage
from lmray.store.storage.bucket_errors import translate_error
from lmray.store.storage.bucket_store import BucketStore, client_options
from lmray.store.storage.retry import Retry, StoreUnavailableError, transient_reason
from lmray.store.storage.store import open_store
from tests.buckets import NO_CLOUD, NOWHERE


class Time:
    """A fake clock that only `sleep` advances; calls `then` after `after` sleeps."""

    def __init__(self, then=None, after: int = 3):
        self.now, self.pauses, self.messages, self._then, self._after = 0.0, 0, [], then, after

    def sleep(self, seconds: float) -> None:
        self.now, self.pauses = self.now + seconds, self.pauses + 1
        if self._then is not None and self.pauses == self._after:
            self._then()

    def store(self, url: str) -> BucketStore:
        patience = Retry(log=self.messages.append, clock=lambda: self.now, sleep=self.sleep)
        return BucketStore(url, retry=patience, retries=0)


VERBS = {
    "get": lambda store, path: store.get("a") == b"1",
    "put": lambda store, path: store.put("a", b"2") is None,
    "list": lambda store, path: store.list("") == ["a"],
    "folders": lambda store, path: store.folders("") == [],
    "stamp": lambda store, path: store.stamp("a")[-1] == 1,
    "digest": lambda store, path: len(store.digest("a")) == 64,
    "fetch": lambda store, path: store.fetch("a", path / "a"),
    "create": lambda store, path: store.compare_and_swap("b", None, b"1"),
    "swap": lambda store, path: store.compare_and_swap("a", b"1", b"2"),
    "remove": lambda store, path: store.remove("a") is None,
    "check": lambda store, path: store.check_writable() is None,
}


@pytest.mark.parametrize("verb", VERBS)
@pytest.mark.parametrize(("fault", "words"), [(503, "503"), (429, "429"), ("drop", "not responding")])
def test_operation_retries_through_outage_and_logs_it(verb, fault, words, bucket, bucket_server, tmp_path):
    time = Time(then=bucket_server.healthy)
    store = time.store(bucket)
    store.put("a", b"1")
    store.check_writable()
    bucket_server.down = fault
    assert VERBS[verb](store, tmp_path)
    first, last = time.messages
    assert words in first and bucket in first and "10 min" in first and "succeeded" in last
    assert time.pauses == 3


def test_retries_stop_after_timeout(bucket, bucket_server):
    time = Time()
    bucket_server.down = 503
    with pytest.raises(CheckpointError, match=r"reading s3://bucket-\d+/a: failed for 10 min") as caught:
        time.store(bucket).get("a")
    assert time.now == 600 and "rerun" in str(caught.value.hint)


def test_without_retry_outage_raises_transient_error(bucket, bucket_server, monkeypatch):
    store = open_store(bucket, retry=None)
    bucket_server.down = 503
    with pytest.raises(StoreUnavailableError, match="503") as caught:
        store.get("a")
    assert transient_reason(caught.value) == str(caught.value)
    monkeypatch.setenv("AWS_ENDPOINT_URL", NOWHERE)
    with pytest.raises(StoreUnavailableError, match="Connection refused"):
        open_store(bucket, retry=None).get("a")


def test_etags_show_changes_in_one_request(bucket, bucket_server):
    store = BucketStore(bucket)
    for key in ("a/1", "a/2", "a/.hidden", "ab/3"):
        store.put(key, b"1")
    before, num_requests = store.etags("a"), len(bucket_server.requests)
    store.put("a/2", b"2")
    after = store.etags("a/")
    assert set(before) == {"a/1", "a/2"} and [key for key in after if after[key] != before[key]] == ["a/2"]
    assert len(bucket_server.requests) == num_requests + 2


def test_brief_failure_is_not_logged(bucket, bucket_server):
    time = Time()
    store = time.store(bucket)
    store._retries = 2
    bucket_server.inject_faults(503, 503)
    assert store.get("a") is None and time.messages == []


@pytest.mark.parametrize("expected", [None, b"1"])
def test_swap_with_lost_response_applies_once(expected, bucket, bucket_server):
    time = Time()
    store = time.store(bucket)
    store.check_writable()
    if expected:
        store.put("a", expected)
        bucket_server.inject_faults(None)  # the swap reads the current content first
    bucket_server.inject_faults("lost")
    assert store.compare_and_swap("a", expected, b"mine") and store.get("a") == b"mine"
    assert time.pauses == 1, "the response was lost"


@pytest.mark.parametrize(
    ("status", "found", "hint"),
    [
        (403, "access denied: 403", "AWS_ACCESS_KEY_ID"),
        (401, "denied: 401", "AWS_"),
        (501, "does not support", "If-Match"),
    ],
)
def test_permanent_errors_are_raised_at_once(status, found, hint, bucket, bucket_server):
    time = Time()
    bucket_server.down = status
    for verb in ("check", "put", "list"):
        with pytest.raises(CapacityError, match=found) as caught:
            VERBS[verb](time.store(bucket), None)
        assert hint in str(caught.value.hint) and caught.value.where == bucket
        assert "not-to-be-seen" not in repr(caught.value.__dict__) + str(caught.value)
    assert time.messages == []


def test_wrong_region_is_reported(bucket, bucket_server):
    bucket_server.down = 301
    with pytest.raises(CapacityError, match="in another region\n  hint: set AWS_REGION"):
        Time().store(bucket).get("a")


@pytest.mark.parametrize("inside", ["UnknownIssuer", "Other(\n OtherError(\n CaUsedAsEndEntity,"])
def test_untrusted_certificate_is_reported(inside):
    error = Exception(f"HTTP error: error sending request\n\nDebug source:\n InvalidCertificate(\n {inside}\n)")
    message = str(translate_error(error, "s3://b"))
    assert "not trusted: " in message and inside.rpartition(" ")[2].strip(",") in message and "AWS_CA_BUNDLE" in message


def test_other_errors_include_the_response_status(bucket, bucket_server):
    bucket_server.down = 400
    with pytest.raises(RemoteError, match="a request failed: 400"):
        Time().store(bucket).put("a", b"")


def test_missing_bucket_is_reported(bucket, tmp_path):
    store = Time().store("s3://no-such-bucket/path")
    for verb in ("check", "get", "put", "list", "folders", "digest", "fetch", "create", "swap"):
        with pytest.raises(CapacityError, match="no such bucket"):
            VERBS[verb](store, tmp_path)
    assert list(tmp_path.glob("a")) == []


def test_missing_credentials_are_reported(bucket, monkeypatch):
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    with pytest.raises(CapacityError, match="environment: Missing SecretAccessKey"):
        Time().store(bucket).check_writable()
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")  # the credential service's address is a closed port
    with pytest.raises(CapacityError, match="no credentials"):
        Time().store(bucket).check_writable()


@pytest.mark.parametrize(
    ("url", "name", "value", "found"),
    [
        (
            "gs://b",
            "GOOGLE_APPLICATION_CREDENTIALS",
            "/nowhere.json",
            "service account file from /nowhere.json: No such",
        ),
        ("az://b", "AZURE_STORAGE_ACCOUNT_KEY", "no base64", "Invalid Access Key"),
        ("az://b", "AZURE_STORAGE_ACCOUNT_NAME", "", "Account must be specified"),
    ],
)
def test_invalid_credentials_are_reported_before_any_request(url, name, value, found, monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
    monkeypatch.setenv(name, value) if value else monkeypatch.delenv(name)
    time = Time()
    with pytest.raises(CapacityError, match=found) as caught:
        time.store(url).check_writable()
    assert name in str(caught.value.hint) and time.messages == []


def test_write_check_needs_few_requests_and_is_repeatable(bucket, bucket_server):
    store = Time().store(bucket)
    for num_requests in (3, 2):
        before = len(bucket_server.requests)
        store.check_writable()
        assert len(bucket_server.requests) == before + num_requests
    assert store.list("") == []


@pytest.mark.parametrize("header", ["If-None-Match", "If-Match"])
def test_server_that_ignores_preconditions_is_rejected(header, bucket, bucket_server):
    bucket_server.ignored_headers = [header]
    store = Time().store(bucket)
    for _ in range(2):  # without and with the probe object
        with pytest.raises(CapacityError, match=f"ignores `{header}`"):
            store.check_writable()
    with pytest.raises(CapacityError, match=f"ignores `{header}`"), make_run_storage(store, "runs/r").write_lock():
        pass
    with pytest.raises(CapacityError, match=f"ignores `{header}`"):
        store.compare_and_swap("artifacts/a/stages.json", None, b"[]")
    assert store.list_all("") == [".lmray"]


@pytest.mark.parametrize("verb", ["put", "create", "get"])
def test_a_request_timeout_with_status_400_is_retried(verb, bucket, bucket_server, tmp_path):
    time = Time(then=bucket_server.healthy)
    store = time.store(bucket)
    assert store.compare_and_swap("a", None, b"1")
    bucket_server.down = (400, "RequestTimeout")
    assert VERBS[verb](store, tmp_path)
    assert "400 Bad Request (RequestTimeout)" in time.messages[0] and time.pauses == 3


@pytest.mark.parametrize(
    ("url", "found"),
    [
        ("ftp://host/path", "scheme `ftp://`"),
        ("s3a://bucket", "did you mean `s3`"),
        ("s3://", "names no bucket"),
        ("s3:///path", "names no bucket"),
        ("s3://bucket/../other", "names no bucket"),
        ("s3://key:hush@bucket/path", "more than a bucket and a path"),
        ("az://container/path?sig=hush", "more than a bucket and a path"),
    ],
)
def test_invalid_url_is_rejected_without_leaking_secrets(url, found):
    with pytest.raises(ConfigError, match=found) as caught:
        open_store(url)
    assert "hush" not in str(caught.value)


def test_each_url_has_its_own_cache_folder(monkeypatch):
    one, same, other = (open_store(url) for url in ("s3://bucket/a", "s3://bucket/a/", "gs://bucket/a"))
    assert one.root == same.root != other.root and one.root.parent == cache_root() / "buckets"
    monkeypatch.setenv("LMRAY_STORE", "az://container/b")
    assert open_store().location == "az://container/b"


def test_each_scheme_uses_its_own_client(monkeypatch):
    """The clients are constructed, but send no request."""
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
    kinds = {url: type(BucketStore(url)._client).__name__ for url in ("s3://b", "gs://b/a", "az://b/a")}
    assert kinds == {"s3://b": "S3Store", "gs://b/a": "GCSStore", "az://b/a": "AzureStore"}


def test_http_is_allowed_only_for_an_http_endpoint():
    assert client_options({})["allow_http"] is False
    assert client_options({"AWS_ENDPOINT_URL": "https://minio"})["allow_http"] is False
    assert client_options({"AWS_ENDPOINT_URL": "http://minio:9000"})["allow_http"] is True
    with pytest.raises(ConfigError, match="AWS_ENDPOINT_URL: is not a URL"):
        client_options({**NO_CLOUD, "AWS_ENDPOINT_URL": "user:hush@minio"})
