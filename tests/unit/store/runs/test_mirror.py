"""The mirror of a run folder: only changes are synced, in an order that is safe under a kill."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from lmray.store.runs import mirror
from lmray.store.runs.mirror import RunMirror
from lmray.store.runs.owner import OWNER_FILE
from lmray.store.storage.bucket_store import BucketStore
from lmray.store.storage.retry import StoreUnavailableError


@pytest.fixture
def machine(bucket, tmp_path, monkeypatch):
    """Returns the run's mirror on the machine of a given name."""

    def copy(name: str) -> RunMirror:
        monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / name))
        return RunMirror(BucketStore(bucket, retry=None, retries=0), "runs/one")

    return copy


def write(copy: RunMirror, **files: str) -> None:
    for name, text in files.items():
        path = copy.folder / name.replace("__", "/").replace("_json", ".json")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")


def files(copy: RunMirror) -> dict[str, str]:
    found = (path for path in copy.folder.rglob("*") if path.is_file() and not path.name.startswith("."))
    return {path.relative_to(copy.folder).as_posix(): path.read_text(encoding="utf-8") for path in found}


def test_pull_gets_what_another_machine_pushed(machine):
    one, other = machine("one"), machine("other")
    write(one, plan_json="1", adapter__weights="a")
    one.push()
    other.pull()
    assert files(other) == {"plan.json": "1", "adapter/weights": "a"}
    write(one, plan_json="2")
    (one.folder / "adapter" / "weights").unlink()
    one.push()
    other.pull()
    assert files(other) == {"plan.json": "2"}


def test_push_uploads_only_changes(machine, bucket_server):
    one = machine("one")
    write(one, plan_json="1", events="1")
    one.push()
    bucket_server.requests.clear()
    one.push()
    assert bucket_server.requests == []
    write(one, events="12")
    one.push()
    assert [one.split("/")[-1] for one in bucket_server.requests if one.startswith("PUT")] == ["events"]


def test_completion_markers_are_uploaded_last(machine, bucket_server):
    one = machine("one")
    write(one, result_json="", answers__manifest_json="", answers__part="", zebra="")
    bucket_server.requests.clear()
    one.push()
    sent = [one.split("runs/one/")[1] for one in bucket_server.requests if one.startswith("PUT")]
    assert sent == ["answers/part", "zebra", "answers/manifest.json", "result.json"]


def test_background_push_skips_large_files_and_markers(machine, monkeypatch):
    monkeypatch.setattr(mirror, "MAX_BACKGROUND_BYTES", 3)
    one, other = machine("one"), machine("other")
    write(one, result_json="", events="123", weights="1234")
    one.push(background=True)
    other.pull()
    assert files(other) == {"events": "123"}
    one.push()
    other.pull()
    assert files(other) == files(one)


def test_hidden_files_and_checkpoints_are_not_synced(machine):
    one, other = machine("one"), machine("other")
    write(one, **{".lock": "", "checkpoint-00000001__weights": "", "ray-train__state": "", ".half.tmp": "", "a": ""})
    one.push()
    other.pull()
    assert files(other) == {"a": ""}
    other.pull(attempt="2")
    one.pull(attempt="2")
    assert (one.folder / "checkpoint-00000001" / "weights").is_file()


def test_pull_keeps_local_changes(machine):
    one, other = machine("one"), machine("other")
    write(one, events="1", told="1")
    one.push()
    other.pull()
    write(one, events="12")
    write(other, told="2")
    other.push()
    one.pull()
    assert files(one) == {"events": "12", "told": "2"}


def test_new_attempt_resets_mirror_to_bucket(machine):
    one, other = machine("one"), machine("other")
    write(one, events="1", plan_json="1")
    one.push()
    write(one, events="12", result_json="never sent")
    other.pull(attempt="2")
    write(other, plan_json="2")
    other.push()
    one.pull(attempt="3")
    assert files(one) == {"events": "1", "plan.json": "2"}
    write(one, events="123")
    one.pull(attempt="3")  # another process of the same attempt on this machine
    assert files(one)["events"] == "123"


def test_interrupted_reset_is_repeated(machine, bucket_server):
    one, other = machine("one"), machine("other")
    write(one, a="1", b="1")
    one.push()
    write(other, **{"trained.json": ""})
    bucket_server.inject_faults(503)
    with pytest.raises(StoreUnavailableError):
        other.pull(attempt="2")
    other.pull(attempt="2")
    assert files(other) == files(one)


def test_failed_push_can_be_retried(machine, bucket_server):
    one, other = machine("one"), machine("other")
    write(one, a="1", b="1")
    bucket_server.down = 503
    with pytest.raises(StoreUnavailableError):
        one.push()
    bucket_server.healthy()
    one.push()
    other.pull()
    assert files(other) == {"a": "1", "b": "1"}


def test_background_sync_skips_locked_mirror(machine, bucket_server):
    one = machine("one")
    write(one, a="1")
    with one._locked_index():
        bucket_server.requests.clear()
        one.push(background=True)
        one.pull(background=True)
        assert bucket_server.requests == []


def test_corrupt_index_is_rebuilt(machine):
    one = machine("one")
    write(one, a="1")
    one.push()
    Path(one.folder, mirror.INDEX).write_text("{", encoding="utf-8")
    os.utime(one.folder / "a")
    one.pull()
    one.push()
    assert files(one) == {"a": "1"}


def test_weights_are_downloaded_only_on_request_and_stay_in_the_bucket(machine):
    worker, head = machine("worker"), machine("head")
    write(worker, **{"model__config_json": "{}", "model__model.safetensors": "new", "quantized__model.gguf": ""})
    worker.push()
    write(head, **{"model__model.safetensors": "a leftover"})
    head.pull(attempt="2")
    head.push()
    assert files(head) == {"model/config.json": "{}"}
    head.pull(attempt="2", weights=True)
    assert files(head) == files(worker)


def test_a_job_file_never_arrives_without_its_owner(machine, monkeypatch):
    one = machine("one")
    write(one, **{"job.yaml": "kind: train", OWNER_FILE: "{}"})
    upload = one._upload

    def fail_for_the_owner(name):
        if name == OWNER_FILE:
            raise StoreUnavailableError("the bucket", "is down")
        return upload(name)

    monkeypatch.setattr(one, "_upload", fail_for_the_owner)
    with pytest.raises(StoreUnavailableError):
        one.push()

    other = machine("other")
    other.pull()
    assert files(other) == {}
