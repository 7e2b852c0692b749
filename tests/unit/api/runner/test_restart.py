from __future__ import annotations

from contextlib import suppress
from types import SimpleNamespace

import pytest

from lmray.api.runner.restart import restart_runs
from lmray.errors import RunConflictError
from lmray.job import FederateJob
from lmray.store.audit.log import AuditLog
from lmray.store.runs.owner import read_owners
from lmray.store.storage.store import open_store
from tests.support.owners import add_run


@pytest.mark.parametrize("in_bucket", [False, True])
def test_a_restart_and_its_undoing_are_audited(request, monkeypatch, in_bucket):
    monkeypatch.setenv("LMRAY_ACTOR", "bob")
    store = open_store(request.getfixturevalue("bucket") if in_bucket else None)
    job = SimpleNamespace(kind="train", name="faq", storage=store.location)
    add_run(store, "faq", "ann")

    with suppress(KeyboardInterrupt), restart_runs(job, lambda event: None):
        raise KeyboardInterrupt
    with restart_runs(job, lambda event: None):
        pass

    entries = list(AuditLog(store).read())
    assert [entry.action for entry in entries] == ["run.restart", "run.restore", "run.restart"]
    assert {(entry.actor, entry.target, entry.details["owner"]) for entry in entries} == {("bob", "faq", "ann")}
    assert read_owners(store, ["faq", entries[-1].details["archive"]]) == {"faq": None, "faq.1": "ann"}


def test_federation_of_remote_sites_cannot_restart_since_they_would_answer_from_their_old_runs():
    train = {"name": "f", "model": "tiny", "data": "rows.jsonl"}
    link = {"address": "127.0.0.1:1"}
    job = FederateJob.model_validate({"name": "f", "job": train, "sites": [{"name": "a"}], "superlink": link})
    with restart_runs(job, lambda event: None):
        open_store().put("runs/f/job.yaml", b"kind: federate")

    with pytest.raises(RunConflictError, match="name=f-2"), restart_runs(job, lambda event: None):
        pass
    assert open_store().folders("runs") == ["f"]
