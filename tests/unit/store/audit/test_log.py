"""The hash chain: concurrent writers, kills, outages and tampering."""

from __future__ import annotations

import getpass
import hashlib
import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial

import pytest

from lmray.store.audit import log as module
from lmray.store.audit.log import HEAD, LOG, Anchor, AuditLog, Entry, get_default_actor, record, to_key
from lmray.store.storage.store import open_store
from tests.support.kills import Killed, file_operations


@pytest.fixture
def log() -> AuditLog:
    """Five entries, whose targets are their numbers."""
    log = AuditLog(open_store())
    for number in range(1, 6):
        record(log.store, "run.remove", str(number))
    return log


def targets(log: AuditLog, **options) -> str:
    return "".join(entry.target for entry in log.read(**options))


@pytest.mark.parametrize("kind", ["folder", "bucket"])
def test_concurrent_writers_make_one_chain(kind, request, monkeypatch):
    location = request.getfixturevalue("bucket") if kind == "bucket" else None
    monkeypatch.setattr(module, "ENTRIES_PER_FOLDER", 5)
    monkeypatch.setattr(module, "ENTRIES_PER_READ", 7)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda number: record(open_store(location), "run.remove", str(number)), range(16)))
    store = open_store(location)
    assert sorted(int(entry.target) for entry in AuditLog(store).read()) == list(range(16))
    digest = "0" * 64
    for key in store.list(LOG):  # the format that the docs promise to other tools
        content = store.get(key) or b""
        assert json.loads(content)["previous"] == digest
        digest = hashlib.sha256(content).hexdigest()
    assert AuditLog(store).verify() == (Anchor(16, digest), [])


def test_an_empty_store_is_intact_and_stays_empty():
    log = AuditLog(open_store())
    assert (list(log.read()), log.verify([Anchor()])) == ([], (Anchor(), [])) and not log.store.root.exists()


def test_appending_to_a_bucket_takes_three_requests(bucket, bucket_server):
    store = open_store(bucket)
    record(store, "run.remove", "first")
    bucket_server.requests.clear()
    record(store, "run.remove", "second")
    assert [request.split()[0] for request in bucket_server.requests] == ["GET", "PUT", "PUT"]


@pytest.mark.parametrize("head", [None, b"{", b"[]", b'{"sequence": "x", "digest": 1}', "stale"])
def test_the_head_is_only_a_hint(log, head):
    stale = json.dumps(vars(Anchor.of(2, log.store.get(to_key(2))))).encode()
    log.store.remove(HEAD) if head is None else log.store.put(HEAD, stale if head == "stale" else head)
    record(log.store, "run.remove", "6")
    assert (targets(log), targets(log, newest_first=True), log.verify()[1]) == ("123456", "654321", [])


def test_a_killed_writer_leaves_the_chain_intact(log):
    write = partial(record, log.store, "run.remove", "x")
    for kill_at in range(1, len(file_operations(log.store.root, write)) + 1):
        with pytest.raises(Killed):
            file_operations(log.store.root, write, kill_at=kill_at)
        record(log.store, "run.remove", "y")
        assert log.verify()[1] == [] and targets(log).count("y") == kill_at


def test_an_entry_that_was_appended_twice_is_read_once(log):
    entry = Entry("run.remove", "6")
    log.append(entry)
    log.append(entry)
    assert targets(log) == "123456"


def change(store, number: int) -> None:
    store.put(to_key(number), store.get(to_key(number)).replace(b"run.remove", b"run.harmless"))


@pytest.mark.parametrize(
    ("tamper", "problem"),
    [
        (lambda store: change(store, 2), "entry 3 does not follow entry 2"),
        (lambda store: change(store, 5), f"up to 5 do not match {HEAD}"),
        (lambda store: store.remove(to_key(1)), "entry 1 is missing"),
        (lambda store: store.remove(to_key(2), to_key(3)), "entries 2 to 3 are missing"),
        (lambda store: store.remove(to_key(5)), "entry 5"),
        (lambda store: store.put(to_key(3), b"{}"), "entry 3 is corrupt"),
        (lambda store: store.put(to_key(3), store.get(to_key(4))), "entry 3 is corrupt or was moved"),
    ],
)
def test_tampering_is_found_even_after_more_entries(log, tamper, problem):
    tamper(log.store)
    assert problem in "\n".join(log.verify()[1])
    record(log.store, "run.remove", "6")
    assert log.verify()[1] and targets(log).endswith("6")


@pytest.mark.parametrize(("num_kept", "problem"), [(5, "do not match the anchor"), (3, "entry 5, which the anchor")])
def test_only_an_anchor_finds_a_rewritten_log(log, num_kept, problem):
    (anchor, _), entries = log.verify(), list(log.read())
    assert log.verify([Anchor.parse(f"{anchor}\n")])[1] == []
    log.store.remove("audit/")
    for entry in entries[:num_kept]:
        log.append(replace(entry, actor="user:nobody"))
    assert log.verify()[1] == [] and problem in log.verify([anchor])[1][0]


def test_a_corrupt_entry_is_named_and_hides_no_other(log, caplog):
    log.store.put(to_key(2), log.store.get(to_key(2)).replace(b'"2"', b"2"))
    assert targets(log) == "1345" and to_key(2) in caplog.text


def test_a_failing_store_turns_the_entry_into_a_warning(tmp_path, caplog):
    (tmp_path / "file").write_text("")
    record(open_store(str(tmp_path / "file")), "artifact.export", "calls@1", format="hf")
    assert "may lack" in caplog.text and '"target": "calls@1"' in caplog.text


def test_the_default_actor(monkeypatch):
    monkeypatch.setenv("LOGNAME", "alice")
    assert get_default_actor() == "user:alice"
    monkeypatch.setattr(getpass, "getuser", lambda: {}["no such uid"])
    assert get_default_actor().removeprefix("user:").isdigit()
    monkeypatch.setenv("LMRAY_ACTOR", "key:team-a")
    assert get_default_actor() == "key:team-a"
