"""What only a bucket does: it is away for a while, refuses, and loses answers."""

from __future__ import annotations

import pytest

from lmray.config.places import cache_root
from lmray.errors import CapacityError, CheckpointError, ConfigError, RemoteError
from lmray.runs.storage import home_of
from lmray.storage.bucket_errors import explained
from lmray.storage.bucket_store import BucketStore, client_options
from lmray.storage.retry import Patience, StoreAwayError, passing
from lmray.storage.store import open_store
from tests.buckets import NO_CLOUD, NOWHERE


class Time:
    """A clock that only sleeping moves; `then` happens after the given number of pauses."""

    def __init__(self, then=None, after: int = 3):
        self.now, self.pauses, self.said, self._then, self._after = 0.0, 0, [], then, after

    def sleep(self, seconds: float) -> None:
        self.now, self.pauses = self.now + seconds, self.pauses + 1
        if self._then is not None and self.pauses == self._after:
            self._then()

    def store(self, url: str) -> BucketStore:
        patience = Patience(say=self.said.append, clock=lambda: self.now, sleep=self.sleep)
        return BucketStore(url, patience=patience, retries=0)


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
@pytest.mark.parametrize(("trouble", "words"), [(503, "503"), (429, "429"), ("drop", "does not answer")])
def test_every_verb_waits_for_a_bucket_that_is_away_and_says_so(verb, trouble, words, bucket, bucket_server, tmp_path):
    time = Time(then=bucket_server.healthy)
    store = time.store(bucket)
    store.put("a", b"1")
    store.check_writable()
    bucket_server.down = trouble
    assert VERBS[verb](store, tmp_path)
    first, last = time.said
    assert words in first and bucket in first and "10 min" in first and last.endswith("done, the run goes on")
    assert time.pauses == 3


def test_it_gives_up_after_the_time(bucket, bucket_server):
    time = Time()
    bucket_server.down = 503
    with pytest.raises(CheckpointError, match=r"reading s3://bucket-\d+/a: failed for 10 min") as caught:
        time.store(bucket).get("a")
    assert time.now == 600 and "goes on" in str(caught.value.hint)


def test_without_patience_it_is_an_error_at_once_of_the_kind_that_may_pass(bucket, bucket_server, monkeypatch):
    store = open_store(bucket, patience=None)
    bucket_server.down = 503
    with pytest.raises(StoreAwayError, match="answers 503") as caught:
        store.get("a")
    assert passing(caught.value) == str(caught.value)
    monkeypatch.setenv("AWS_ENDPOINT_URL", NOWHERE)
    with pytest.raises(StoreAwayError, match="Connection refused"):
        open_store(bucket, patience=None).get("a")


def test_tags_tell_of_all_keys_at_once_what_changed(bucket, bucket_server):
    store = BucketStore(bucket)
    for key in ("a/1", "a/2", "a/.hidden", "ab/3"):
        store.put(key, b"1")
    before, asked = store.tags("a"), len(bucket_server.requests)
    store.put("a/2", b"2")
    after = store.tags("a/")
    assert set(before) == {"a/1", "a/2"} and [key for key in after if after[key] != before[key]] == ["a/2"]
    assert len(bucket_server.requests) == asked + 2


def test_a_single_failure_is_not_worth_a_word(bucket, bucket_server):
    time = Time()
    store = time.store(bucket)
    store._retries = 2
    bucket_server.trouble(503, 503)
    assert store.get("a") is None and time.said == []


@pytest.mark.parametrize("expected", [None, b"1"])
def test_a_swap_whose_answer_was_lost_counts_once(expected, bucket, bucket_server):
    time = Time()
    store = time.store(bucket)
    store.check_writable()
    if expected:
        store.put("a", expected)
        bucket_server.trouble(None)  # it reads what is there first
    bucket_server.trouble("lost")
    assert store.compare_and_swap("a", expected, b"mine") and store.get("a") == b"mine"
    assert time.pauses == 1, "the answer was lost"


@pytest.mark.parametrize(
    ("status", "found", "hint"),
    [
        (403, "access is refused: 403", "AWS_ACCESS_KEY_ID"),
        (401, "refused: 401", "AWS_"),
        (501, "cannot do", "If-Match"),
    ],
)
def test_what_no_waiting_mends_is_told_at_once(status, found, hint, bucket, bucket_server):
    time = Time()
    bucket_server.down = status
    for verb in ("check", "put", "list"):
        with pytest.raises(CapacityError, match=found) as caught:
            VERBS[verb](time.store(bucket), None)
        assert hint in str(caught.value.hint) and caught.value.where == bucket
        assert "not-to-be-seen" not in repr(caught.value.__dict__) + str(caught.value)
    assert time.said == []


def test_a_bucket_in_another_region_is_told(bucket, bucket_server):
    bucket_server.down = 301
    with pytest.raises(CapacityError, match="in another region\n  hint: set AWS_REGION"):
        Time().store(bucket).get("a")


@pytest.mark.parametrize("inside", ["UnknownIssuer", "Other(\n OtherError(\n CaUsedAsEndEntity,"])
def test_a_certificate_that_nobody_trusts_is_told(inside):
    error = Exception(f"HTTP error: error sending request\n\nDebug source:\n InvalidCertificate(\n {inside}\n)")
    told = str(explained(error, "s3://b"))
    assert "not trusted: " in told and inside.rpartition(" ")[2].strip(",") in told and "AWS_CA_BUNDLE" in told


def test_other_refusals_say_what_the_server_said(bucket, bucket_server):
    bucket_server.down = 400
    with pytest.raises(RemoteError, match="a request failed: 400"):
        Time().store(bucket).put("a", b"")


def test_a_missing_bucket_is_told_by_every_verb_that_can_tell(bucket, tmp_path):
    store = Time().store("s3://no-such-bucket/path")
    for verb in ("check", "get", "put", "list", "folders", "digest", "fetch", "create", "swap"):
        with pytest.raises(CapacityError, match="there is no such bucket"):
            VERBS[verb](store, tmp_path)
    assert list(tmp_path.glob("a")) == []


def test_missing_credentials_are_told(bucket, monkeypatch):
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    with pytest.raises(CapacityError, match="the environment does not lead there: Missing SecretAccessKey"):
        Time().store(bucket).check_writable()
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")  # the address that would hand some out is a closed port
    with pytest.raises(CapacityError, match="no credentials for it were found"):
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
def test_credentials_that_cannot_be_used_are_told_before_anything_is_asked(url, name, value, found, monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
    monkeypatch.setenv(name, value) if value else monkeypatch.delenv(name)
    time = Time()
    with pytest.raises(CapacityError, match=found) as caught:
        time.store(url).check_writable()
    assert name in str(caught.value.hint) and time.said == []


def test_a_check_costs_few_requests_and_is_right_the_second_time(bucket, bucket_server):
    store = Time().store(bucket)
    for num_requests in (3, 2):
        before = len(bucket_server.requests)
        store.check_writable()
        assert len(bucket_server.requests) == before + num_requests
    assert store.list("") == []


@pytest.mark.parametrize("header", ["If-None-Match", "If-Match"])
def test_a_server_that_ignores_a_condition_is_refused_before_a_lease_is_taken(header, bucket, bucket_server):
    bucket_server.ignored_headers = [header]
    store = Time().store(bucket)
    for _ in range(2):  # without the mark and with it
        with pytest.raises(CapacityError, match=f"ignores `{header}`"):
            store.check_writable()
    with pytest.raises(CapacityError, match=f"ignores `{header}`"), home_of(store, "runs/r").only_writer():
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
    assert "400 Bad Request (RequestTimeout)" in time.said[0] and time.pauses == 3


@pytest.mark.parametrize(
    ("url", "found"),
    [
        ("ftp://host/path", "`ftp://` is no store"),
        ("s3a://bucket", "did you mean `s3`"),
        ("s3://", "names no bucket"),
        ("s3:///path", "names no bucket"),
        ("s3://bucket/../other", "names no bucket"),
        ("s3://key:hush@bucket/path", "holds more than a place"),
        ("az://container/path?sig=hush", "holds more than a place"),
    ],
)
def test_a_url_of_no_bucket_is_refused_without_telling_secrets(url, found):
    with pytest.raises(ConfigError, match=found) as caught:
        open_store(url)
    assert "hush" not in str(caught.value)


def test_each_url_has_a_folder_of_its_own_in_the_cache(monkeypatch):
    one, same, other = (open_store(url) for url in ("s3://bucket/a", "s3://bucket/a/", "gs://bucket/a"))
    assert one.root == same.root != other.root and one.root.parent == cache_root() / "buckets"
    monkeypatch.setenv("LMRAY_STORE", "az://container/b")
    assert open_store().place == "az://container/b"


def test_google_and_azure_are_reached_through_stores_of_their_own(monkeypatch):
    """Constructed, and never asked."""
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
    kinds = {url: type(BucketStore(url)._bucket).__name__ for url in ("s3://b", "gs://b/a", "az://b/a")}
    assert kinds == {"s3://b": "S3Store", "gs://b/a": "GCSStore", "az://b/a": "AzureStore"}


def test_connections_are_encrypted_unless_the_endpoint_says_otherwise():
    assert client_options({})["allow_http"] is False
    assert client_options({"AWS_ENDPOINT_URL": "https://minio"})["allow_http"] is False
    assert client_options({"AWS_ENDPOINT_URL": "http://minio:9000"})["allow_http"] is True
    with pytest.raises(ConfigError, match="AWS_ENDPOINT_URL: is no URL"):
        client_options({**NO_CLOUD, "AWS_ENDPOINT_URL": "user:hush@minio"})
