from __future__ import annotations

import json

from lmray.launcher.listing import merge_jobs
from lmray.on_ray.private import JOB_CONFIG_VARIABLE
from lmray.store.artifacts.artifact import Artifacts, record_key
from lmray.store.audit.log import get_default_actor
from lmray.store.audit.owners import format_owner, is_colleague
from lmray.store.storage.store import open_store
from tests.support.job_records import make_info
from tests.support.owners import add_version


def test_who_is_a_colleague():
    assert is_colleague("user:ann", "bob") and is_colleague("key:bob", "user:bob")
    assert not is_colleague("user:bob", "bob") and not is_colleague(None, "bob")
    assert format_owner("user:ann\n\x1b[2K").isprintable()


def test_a_plain_submission_is_no_person(monkeypatch):
    monkeypatch.setenv(JOB_CONFIG_VARIABLE, json.dumps({"metadata": {"job_submission_id": "raysubmit_1"}}))
    assert get_default_actor() == "job:raysubmit_1"
    monkeypatch.setenv("LMRAY_ACTOR", "user:ann")
    assert get_default_actor() == "user:ann"


def test_a_job_without_a_record_shows_its_submitter():
    info = make_info("new", 0, "PENDING")
    info.runtime_env = {"env_vars": {"LMRAY_ACTOR": "user:ann"}}
    rows = merge_jobs([info, make_info("plain", 0, "PENDING")], {}, [])
    assert [row["owner"] for row in rows] == ["user:ann", None]


def test_the_owner_changes_neither_the_id_nor_the_fields_of_a_record(tmp_path):
    store = open_store()
    version = add_version(store, tmp_path, "user:ann")
    again = Artifacts(store, actor="user:bob").register("faq", tmp_path / "adapter", base=version.base)
    assert (again.id, again.owner, again.origin) == (version.id, "user:ann", {})

    key = record_key("faq", version.id)
    stored = json.loads(store.get(key))
    assert "owner" not in stored, "a running endpoint of an earlier release would refuse the record"
    del stored["origin"]
    store.put(key, json.dumps(stored).encode())
    assert Artifacts(store).find("faq").owner is None
