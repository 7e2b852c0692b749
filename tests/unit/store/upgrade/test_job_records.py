"""Job records and their lists of files, as earlier releases stored them."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from lmray.errors import ArtifactError
from lmray.launcher.records import decode_record, encode_record, get_record_key, read_records, replace_record
from lmray.launcher.state import JobRecord
from lmray.scheduling.queue import ResourceRequest, parse_request
from lmray.store.storage.file_store import FileStore
from lmray.store.upgrade.formats import FORMAT, with_format
from lmray.store.upgrade.job_records import upgrade_job_manifest

RECORD_0_2 = {
    "id": "run-4eae1b0e",
    "created_at": 10.0,
    "updated_at": 20.0,
    "kind": "train",
    "name": "faq",
    "resources": {
        "lmray.workers": "1",
        "lmray.most": "1",
        "lmray.cpus": "shared",
        "lmray.gpus": "0",
        "lmray.parts": "0",
    },
    "state": "succeeded",
    "attempts": [{"started_at": 11.0, "ended_at": 19.0, "cause": ""}],
    "progress": None,
}
STOP_WAIT = "RAY_JOB_STOP_WAIT_TIME_S"


def make_manifest(**variables):
    return {"files": {}, "folder": ".", "runtime_env": {"pip": ["own"], "env_vars": variables}}


def test_a_record_of_0_2_has_no_origin_version_or_priority():
    record = decode_record(RECORD_0_2)

    assert (record.name, record.origin, record.lmray_version, record.has_job_file) == ("faq", "", "", False)
    assert record.attempts[0].ended_at == 19.0
    assert parse_request(record.resources) == ResourceRequest(1, 1, None)


def test_a_new_record_has_the_format_number():
    record = JobRecord("faq", 10.0)

    assert json.loads(encode_record(record))["format"] == FORMAT
    assert decode_record(encode_record(record)) == record


def test_a_record_of_a_later_format_is_listed_but_not_rewritten(tmp_path):
    store = FileStore(tmp_path)
    content = json.dumps(RECORD_0_2 | {"format": FORMAT + 1, "new_field": 1}).encode()
    key = get_record_key(decode_record(content))
    store.put(key, content)

    (record,) = read_records(store, [key])
    with pytest.raises(ArtifactError, match="format"):
        replace_record(store, record, replace(record, resumed_as="faq-2"))
    assert store.get(key) == content


def test_the_fixed_time_to_stop_of_0_4_is_dropped_and_a_users_time_stays():
    assert upgrade_job_manifest(make_manifest(**{STOP_WAIT: "120"}, MODE="a"), "here") == make_manifest(MODE="a")
    assert upgrade_job_manifest(make_manifest(**{STOP_WAIT: "900"}), "here") == make_manifest(**{STOP_WAIT: "900"})

    chosen = make_manifest(**{STOP_WAIT: "120"})
    assert upgrade_job_manifest(with_format(chosen), "here") == chosen
