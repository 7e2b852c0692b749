"""The Cluster view's jobs: which are shown, which can be resumed, and whose log is read."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from lmray.launcher.job_files import save_log
from lmray.launcher.records import get_record_name
from lmray.store.storage.store import open_store
from lmray.teams.console import job_rows
from lmray.teams.console.job_rows import RecordFollower, make_rows
from lmray.teams.console.routes import API
from tests.support.job_records import DURATION_S, LONG_AGO, make_info, save
from tests.unit.teams.console.views import connect_views


@pytest.fixture
def store(tmp_path):
    return open_store(str(tmp_path / "store"))


def test_an_old_job_is_shown_while_it_runs_or_waits_to_be_resumed(store, monkeypatch):
    monkeypatch.setattr(job_rows, "NUM_LATEST", 2)
    monkeypatch.setattr(job_rows, "NUM_CAUGHT_UP", 4)
    lost = save(store, "chat-1", 0, kind="serve", name="chat", state="lost")
    save(store, "long", 100, state="running")
    for number in range(5):
        save(store, f"done-{number}", 200 + number)
    follower = RecordFollower(store)

    def list_shown() -> list[str]:
        return [row["id"] for row in make_rows(follower.read(), [], {})]

    assert follower.read().num_unread == 3
    assert list_shown() == ["chat-1", "long", "done-3", "done-4"] and follower.read().num_older == 3

    save(store, "long", 100)
    save(store, "chat-2", 900, kind="serve", name="chat", state="running", resumes=get_record_name(lost))
    assert list_shown() == ["done-4", "chat-2"]


def test_resume_is_offered_for_what_can_come_back(store):
    save(store, "endpoint", 0, kind="serve", state="lost")
    save(store, "queued", 100, state="lost", attempts=())
    save(store, "killed", 200, state="running")  # only Ray knows that it has ended
    save(store, "done", 300)
    save(store, "old-release", 400, state="failed", has_job_file=False)
    save(store, "ftjob-1", 500, state="lost", origin="managed")
    save(store, "again-1", 600, name="again", state="stopped")
    save(store, "again-2", 700, name="again", state="stopped")
    save(store, "pending-1", 800, name="pending", state="lost")
    infos = [
        make_info("killed", 200, "FAILED"),
        make_info("pending-2", 900, "PENDING", metadata={"lmray.kind": "train", "lmray.name": "pending"}),
    ]
    rows = make_rows(RecordFollower(store).read(), infos, {})
    assert [row["id"] for row in rows if row["can_resume"]] == ["endpoint", "queued", "killed", "again-2"]


def test_a_failure_has_its_cause_and_times_and_a_command_has_no_row(store):
    save(store, "ours", 0, state="failed", outcome={"status": "failed", "error": "no such file"})
    infos = [
        make_info("ours", 0, "FAILED", message="exit code 1"),
        make_info("plain", 100, "FAILED", message="exit code 2\ncan't open file"),
        make_info("command-1", 200, "FAILED", metadata={"lmray.kind": "command"}),
    ]
    ours, plain = make_rows(RecordFollower(store).read(), infos, {})
    assert "no such file" in ours["why"] and ours["error"] is None and "can't open file" in plain["error"]
    assert (plain["started_at"], plain["ended_at"]) == (LONG_AGO + 100, LONG_AGO + 100 + DURATION_S)


def test_a_log_is_the_clusters_if_it_has_that_job_and_else_the_stores(store, monkeypatch):
    earlier = save(store, "job", 0)  # on an earlier cluster
    current = save(store, "job", 1000)
    save_log(store, earlier, "stored")
    infos = {
        "job": make_info("job", 1000, "SUCCEEDED"),
        "command-1": make_info("command-1", 0, "SUCCEEDED", metadata={"lmray.kind": "command"}),
    }

    def find(id: str, address: str):
        return SimpleNamespace(id=id, info=lambda: infos[id], logs=lambda: "live")

    monkeypatch.setattr("lmray.on_ray.jobs.submission.find", find)
    client = connect_views(store, "http://127.0.0.1:1")

    def get(id: str, **query: str):
        return client.get(f"{API}/cluster/jobs/{id}/log", params=query)

    assert get("job", record=get_record_name(current)).json()["log"] == "live"
    assert get("job", record=get_record_name(earlier)).json() == {"log": "stored", "source": "store", "is_cut": False}
    assert get("command-1").json()["log"] is None
    assert get("job", record="../audit/head").status_code == 400
