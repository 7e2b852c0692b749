"""Endpoints and the team service read each old form of their records, and refuse a newer one."""

from __future__ import annotations

import json
import time

import pytest

from lmray.errors import ArtifactError, CheckpointError
from lmray.serve.key_store import KeyStore
from lmray.serve.stage_followers import list_followers
from lmray.store.artifacts.leases import list_served_versions
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import sha256_json
from lmray.store.upgrade.formats import FORMAT
from lmray.store.upgrade.jobs import upgrade_job
from lmray.teams.batch_record import PROGRAM, BatchRecord
from lmray.teams.dispatcher import Dispatcher
from lmray.teams.fine_tuned import FineTunedModel, list_fine_tuned
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.records import Records
from tests.unit.teams.queues import FakeQueue

TEAM = "endpoints/chat/teams/team-a"
BATCH = {
    "id": f"batch_{'0' * 28}",
    "team": "a",
    "request": {"input_file_id": "file-1", "endpoint": "/v1/chat/completions", "completion_window": "24h"},
    "model": "tiny",
    "usage_model": "tiny",
    "job": {"resources": {"workers": 2, "answer_workers": 0}},
}
TRAINING = {
    "resources": {"answer_workers": 1},
    "method": {"name": "grpo", "num_questions": 4, "rewards": [{"name": "mine:Quiz", "num_questions": 3}]},
    "model": {"chat_template_kwargs": {"num_questions": 2}},
}
FINE_TUNING = {
    "id": f"ftjob-{'0' * 28}",
    "team": "a",
    "request": {"model": "tiny", "training_file": "file-1"},
    "template": TRAINING,
    "max_adapter_bytes": 100,
}


@pytest.fixture
def store(tmp_path) -> FileStore:
    return FileStore(tmp_path)


def put(store: FileStore, key: str, document: object) -> None:
    store.put(key, json.dumps(document).encode())


@pytest.mark.parametrize("following", [{}, {"follows": [{"model": "tiny", "stage": "faq@production"}]}])
def test_a_lease_that_says_too_little_of_its_stages_still_holds_its_versions(following, store):
    lease = {"endpoint": "chat", "holder": "gateway", "versions": ["faq@aaaaaaaaaaaa"], "stages": []}
    put(store, "served/chat/gateway-0.json", lease | {"renewed_at": time.time()} | following)

    assert list_served_versions(store) == {"faq@aaaaaaaaaaaa": ["chat"]}
    assert list_followers(store, "faq", "production") == []


def test_an_unfinished_batch_is_submitted_from_the_list_alone(store):
    put(store, "endpoints/chat/active-batches.json", {"written": 1, "records": [BATCH]})
    queue = FakeQueue()
    records = Records(store, "chat", BatchRecord)
    Dispatcher(records, queue).reconcile_all()

    assert queue.submissions[BATCH["id"]].arguments[:2] == ("-m", PROGRAM)
    assert records.get("a", BATCH["id"]).job == {"resources": {"workers": 2, "rollout_workers": 0}}


def test_the_jobs_of_a_fine_tuning_record_get_todays_names_but_keep_the_users_own_keys(store):
    put(store, f"{TEAM}/fine-tuning/{FINE_TUNING['id']}.json", FINE_TUNING)
    put(store, f"{TEAM}/validations/{FINE_TUNING['id']}.json", {"job": TRAINING})
    record = Records(store, "chat", FineTuningRecord).get("a", FINE_TUNING["id"])
    validation = record.read_validation(store, "chat")

    method = {"name": "grpo", "num_prompts": 4, "rewards": TRAINING["method"]["rewards"]}
    assert validation is not None
    assert record.template == validation.job == TRAINING | {"resources": {"rollout_workers": 1}, "method": method}


def test_a_model_without_an_endpoint_keeps_its_artifact_at_every_endpoint(store):
    artifact = f"ft-{sha256_json(['tiny', 'a', ''])[:24]}"
    put(store, f"fine-tuned/{sha256_json('a')[:24]}/{artifact}.json", {"base": "tiny", "team": "a", "suffix": ""})

    assert [model.artifact for model in list_fine_tuned(store, "a", "chat")] == [artifact]
    assert FineTunedModel("tiny", "a").locate(store, "chat").artifact == artifact
    assert FineTuningRecord.from_record(FINE_TUNING, "test").model_ref.artifact == artifact


def test_a_team_record_is_numbered_when_it_changes_and_refused_in_a_newer_format(store):
    key = f"{TEAM}/batches/{BATCH['id']}.json"
    put(store, key, BATCH)
    records = Records(store, "chat", BatchRecord)
    records.update("a", BATCH["id"], lambda batch: batch.advance("in_progress"))
    assert json.loads(store.get(key) or b"")["format"] == FORMAT

    put(store, key, BATCH | {"format": FORMAT + 1})
    with pytest.raises(CheckpointError, match="upgrade lmray"):
        records.get("a", BATCH["id"])


def test_keys_of_a_newer_format_are_refused(store):
    put(store, "keys/chat/keys.json", {"format": FORMAT + 1, "keys": []})
    with pytest.raises(ArtifactError, match="upgrade lmray"):
        KeyStore(store, "chat").read()


@pytest.mark.parametrize(("stored", "upgraded"), [(False, None), (True, True)])
def test_an_old_default_does_not_open_a_resumed_endpoints_files(stored, upgraded):
    values, written = upgrade_job({"kind": "serve", "http": {"require_api_key": stored}}, "job.yaml")
    assert values["http"]["require_api_key"] is upgraded and ("http.require_api_key" in written) == stored
