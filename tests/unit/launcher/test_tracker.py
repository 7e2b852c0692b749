"""The record of a running job reaches the store, and a store that fails does not end the job."""

from __future__ import annotations

import errno

import pytest

from lmray.common.logs import get_logger
from lmray.errors import DataError
from lmray.launcher import tracker as module
from lmray.launcher.job_files import read_log, restore_job_files
from lmray.launcher.listing import read_stored_jobs
from lmray.launcher.state import JobFiles, Resolved, Returned, Waiting
from lmray.launcher.tracker import JobTracker, describe_job, track_unless_supervised
from lmray.scheduling.queue import ResourceRequest
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.store import open_store
from lmray.testing.waiting import wait_until

DONE = Returned({"status": "succeeded", "run": ""})


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(module, "POLL_S", 0.01)
    monkeypatch.setattr(module, "RETRY_S", 0.01)


def describe(location):
    return describe_job("train", "n", ResourceRequest(1, 1, 2), str(location))


def read_states(location):
    return [record.state for record in read_stored_jobs(open_store(str(location)), limit=None)[0]]


def test_error_ends_the_job_and_is_recorded(tmp_path):
    with pytest.raises(DataError), JobTracker() as tracker:
        tracker.apply(describe(tmp_path))
        raise DataError("rows.jsonl:3", "bad row")
    (record,), _ = read_stored_jobs(open_store(str(tmp_path)), limit=None)
    assert (record.state, record.outcome["error"], record.name) == ("failed", "rows.jsonl:3: bad row", "n")


@pytest.mark.parametrize("submission_id", [None, "submitted"])
def test_only_a_submitted_job_creates_its_store(tmp_path, submission_id):
    with JobTracker(submission_id) as tracker:
        tracker.apply(describe(tmp_path / "new"))
    assert (tmp_path / "new").exists() is (submission_id is not None)


def test_record_catches_up_after_a_full_disk(tmp_path, monkeypatch):
    refused = []

    def refuse(*_):
        refused.append(1)
        raise OSError(errno.ENOSPC, "No space left on device")

    with JobTracker() as tracker:
        with monkeypatch.context() as patch:
            patch.setattr(FileStore, "put", refuse)
            tracker.apply(describe(tmp_path))
            tracker.apply(Waiting("waits"))
            wait_until(lambda: len(refused) > 2, "retries")
        wait_until(lambda: read_states(tmp_path) == ["waiting"], "the record")
        tracker.apply(DONE)
    assert read_states(tmp_path) == ["succeeded"]


def test_job_that_ends_in_an_outage_waits_for_its_bucket(bucket, bucket_server, monkeypatch):
    save = module.save_record

    def recover_after_a_refusal(record, *given, **options):
        try:
            return save(record, *given, **options)
        except OSError:
            if record.has_ended:
                bucket_server.healthy()
            raise

    monkeypatch.setattr(module, "save_record", recover_after_a_refusal)
    with JobTracker() as tracker:
        tracker.apply(describe(bucket))
        wait_until(lambda: read_states(bucket) == ["running"], "the record")
        bucket_server.down = 503
        tracker.apply(DONE)
    assert read_states(bucket) == ["succeeded"]


def test_a_local_job_keeps_its_messages_and_its_error_without_secrets(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HF_TOKEN", "hunter2-hunter2")
    with pytest.raises(DataError), track_unless_supervised() as report:
        report(describe(tmp_path))
        get_logger("lmray.example").warning("refused %s", "hunter2-hunter2")
        raise DataError("rows.jsonl:3", "bad row")
    get_logger("lmray.example").warning("later")

    store = FileStore(tmp_path)
    (record,), _ = read_stored_jobs(store, limit=None)
    assert read_log(store, record) == "warning: refused [redacted]\nerror: rows.jsonl:3: bad row\n"
    assert "warning: refused" in capsys.readouterr().err, "it is still printed"


def test_an_endpoint_is_kept_as_last_updated(tmp_path):
    with JobTracker("submitted") as tracker:
        tracker.apply(describe(tmp_path))
        tracker.apply(Resolved(JobFiles("first", runtime_env={"pip": ["own"]})))
        tracker.apply(Resolved(JobFiles("updated"), is_update=True))
        tracker.apply(Resolved(JobFiles("first")))  # from a restarted driver

    store = FileStore(tmp_path)
    (record,), _ = read_stored_jobs(store, limit=None)
    restored = restore_job_files(store, record, tmp_path / "next")
    assert record.has_job_file and (restored.text, restored.runtime_env) == ("updated", {"pip": ["own"]})
