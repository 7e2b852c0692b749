"""A run's files here and in a bucket: what changed goes over, in an order that a kill may cut anywhere."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from lmray.runs import mirror
from lmray.runs.mirror import RunCopy
from lmray.storage.bucket_store import BucketStore
from lmray.storage.retry import StoreAwayError


@pytest.fixture
def machine(bucket, tmp_path, monkeypatch):
    """The copy of one run on a machine of that name."""

    def copy(name: str) -> RunCopy:
        monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / name))
        return RunCopy(BucketStore(bucket, patience=None, retries=0), "runs/one")

    return copy


def write(copy: RunCopy, **files: str) -> None:
    for name, text in files.items():
        path = copy.folder / name.replace("__", "/").replace("_json", ".json")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")


def files(copy: RunCopy) -> dict[str, str]:
    found = (path for path in copy.folder.rglob("*") if path.is_file() and not path.name.startswith("."))
    return {path.relative_to(copy.folder).as_posix(): path.read_text(encoding="utf-8") for path in found}


def test_what_one_machine_sends_another_brings(machine):
    one, other = machine("one"), machine("other")
    write(one, plan_json="1", adapter__weights="a")
    one.send()
    other.bring()
    assert files(other) == {"plan.json": "1", "adapter/weights": "a"}
    write(one, plan_json="2")
    (one.folder / "adapter" / "weights").unlink()
    one.send()
    other.bring()
    assert files(other) == {"plan.json": "2"}


def test_only_what_changed_is_sent(machine, bucket_server):
    one = machine("one")
    write(one, plan_json="1", events="1")
    one.send()
    bucket_server.requests.clear()
    one.send()
    assert bucket_server.requests == []
    write(one, events="12")
    one.send()
    assert [one.split("/")[-1] for one in bucket_server.requests if one.startswith("PUT")] == ["events"]


def test_what_says_that_others_are_whole_is_sent_after_them(machine, bucket_server):
    one = machine("one")
    write(one, result_json="", answers__manifest_json="", answers__part="", zebra="")
    bucket_server.requests.clear()
    one.send()
    sent = [one.split("runs/one/")[1] for one in bucket_server.requests if one.startswith("PUT")]
    assert sent == ["answers/part", "zebra", "answers/manifest.json", "result.json"]


def test_in_passing_only_what_is_small_and_settles_nothing_is_sent(machine, monkeypatch):
    monkeypatch.setattr(mirror, "SMALL_BYTES", 3)
    one, other = machine("one"), machine("other")
    write(one, result_json="", events="123", weights="1234")
    one.send(passing=True)
    other.bring()
    assert files(other) == {"events": "123"}
    one.send()
    other.bring()
    assert files(other) == files(one)


def test_what_belongs_to_a_machine_or_is_a_checkpoint_stays(machine):
    one, other = machine("one"), machine("other")
    write(one, **{".lock": "", "checkpoint-00000001__weights": "", "ray-train__state": "", ".half.tmp": "", "a": ""})
    one.send()
    other.bring()
    assert files(other) == {"a": ""}
    other.bring(attempt="2")
    one.bring(attempt="2")
    assert (one.folder / "checkpoint-00000001" / "weights").is_file()


def test_changes_here_stay_while_others_are_brought(machine):
    one, other = machine("one"), machine("other")
    write(one, events="1", told="1")
    one.send()
    other.bring()
    write(one, events="12")
    write(other, told="2")
    other.send()
    one.bring()
    assert files(one) == {"events": "12", "told": "2"}


def test_who_takes_a_run_up_finds_exactly_what_the_bucket_holds(machine):
    one, other = machine("one"), machine("other")
    write(one, events="1", plan_json="1")
    one.send()
    write(one, events="12", result_json="never sent")
    other.bring(attempt="2")
    write(other, plan_json="2")
    other.send()
    one.bring(attempt="3")
    assert files(one) == {"events": "1", "plan.json": "2"}
    write(one, events="123")
    one.bring(attempt="3")  # another process of this machine, which works on it too
    assert files(one)["events"] == "123"


def test_taking_up_that_failed_half_way_is_done_again(machine, bucket_server):
    one, other = machine("one"), machine("other")
    write(one, a="1", b="1")
    one.send()
    write(other, stale="")
    bucket_server.trouble(503)
    with pytest.raises(StoreAwayError):
        other.bring(attempt="2")
    other.bring(attempt="2")
    assert files(other) == files(one)


def test_a_send_that_failed_half_way_goes_on(machine, bucket_server):
    one, other = machine("one"), machine("other")
    write(one, a="1", b="1")
    bucket_server.down = 503
    with pytest.raises(StoreAwayError):
        one.send()
    bucket_server.healthy()
    one.send()
    other.bring()
    assert files(other) == {"a": "1", "b": "1"}


def test_one_process_a_machine_is_at_it_and_who_comes_by_does_not_wait(machine, bucket_server):
    one = machine("one")
    write(one, a="1")
    with one._alone():
        bucket_server.requests.clear()
        one.send(passing=True)
        one.bring(passing=True)
        assert bucket_server.requests == []


def test_a_lost_index_costs_a_look_at_all_files(machine):
    one = machine("one")
    write(one, a="1")
    one.send()
    Path(one.folder, mirror.INDEX).write_text("{", encoding="utf-8")
    os.utime(one.folder / "a")
    one.bring()
    one.send()
    assert files(one) == {"a": "1"}
