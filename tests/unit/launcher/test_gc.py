"""Which records, files and submissions a garbage collection removes."""

from __future__ import annotations

import random
import time
from dataclasses import replace

import pytest

from lmray.launcher.gc import choose_records, choose_submissions, plan_job_removal, remove_jobs
from lmray.launcher.job_files import get_files_prefix, list_input_keys, restore_job_files, save_job_files, save_log
from lmray.launcher.records import get_record_key, get_record_name
from lmray.launcher.resumption import select_lost
from lmray.launcher.state import JobFiles, JobRecord
from lmray.store.storage.store import open_store
from lmray.teams.gc import list_ids_in_use, list_watched_submissions
from tests.support.job_records import save


@pytest.fixture(params=["folder", "bucket"])
def store(request, tmp_path):
    return open_store(str(tmp_path / "store") if request.param == "folder" else request.getfixturevalue("bucket"))


def save_with_inputs(store, id: str, started_s: float, *contents: bytes, **fields) -> JobRecord:
    record = save(store, id, started_s, **fields)
    save_job_files(store, record, JobFiles("kind: train", {f"{content.decode()}.csv": content for content in contents}))
    save_log(store, record, "a log")
    return record


def plan(store):
    return plan_job_removal(store, store.sizes(""), before=time.time() + 60, in_use=())


def test_old_jobs_go_with_their_files_and_with_the_inputs_of_no_other(store, tmp_path):
    save_with_inputs(store, "done", 0, b"own", b"shared")
    lost = save_with_inputs(store, "lost", 100, b"shared", state="lost")
    waiting = save_with_inputs(store, "waiting", 200, state="waiting")
    corrupt = "20260101T000000000000-corrupt"
    kept = {f"jobs/{corrupt}.json", f"job-files/{corrupt}/log.txt", "job-files/mine/job.yaml", "runs/done/result.json"}
    for key in (*kept, "job-files/20260101T000000000000-no-record/log.txt"):
        store.put(key, b"{")

    removed = remove_jobs(store, plan(store))
    assert [record.id for record in removed.records] == ["done"] and list(removed.inputs.values()) == [3]
    for record in (lost, waiting):
        kept |= {get_record_key(record), *store.list(get_files_prefix(record)), *list_input_keys(store, record)}
    assert set(store.list("")) == kept
    assert restore_job_files(store, lost, tmp_path / "restored").files["shared.csv"].read_bytes() == b"shared"


def test_what_comes_into_use_while_the_user_is_asked_stays(tmp_path):
    store = open_store(str(tmp_path))
    save_with_inputs(store, "done", 0, b"data")
    stopped = save_with_inputs(store, "stopped", 100, b"other", state="stopped")
    garbage = plan(store)
    assert (len(garbage.records), len(garbage.inputs)) == (2, 2)

    save_with_inputs(store, "new", 200, b"data", state="running")
    save(store, "stopped", 100, state="stopped", resumed_as="stopped-2", resumed_at=time.time())
    removed = remove_jobs(store, garbage)
    assert [record.id for record in removed.records] == ["done"] and not removed.inputs
    assert len(store.list(get_files_prefix(stopped))) == 3


def test_no_removal_changes_which_jobs_are_resumed():
    generator = random.Random(0)
    num_removed = 0
    for _ in range(500):
        records = []
        for number in range(6):
            record = JobRecord(f"job-{number}", 10.0 * number, origin="submission")
            record = replace(
                record,
                updated_at=record.created_at + generator.choice((1, 25, 100)),
                kind=generator.choice(("train", "serve")),
                name=generator.choice("ab"),
                state=generator.choice(("lost", "lost", "succeeded", "stopped", "failed", "running")),
                has_job_file=generator.random() < 0.8,
            )
            if records and generator.random() < 0.3:
                earlier = generator.choice(records)
                record = replace(record, kind=earlier.kind, name=earlier.name, resumes=get_record_name(earlier))
            records.append(record)

        chosen = choose_records(records, before=generator.uniform(0, 160), in_use=["job-2"])
        assert all(record.has_ended and record.id != "job-2" for record in chosen)
        assert select_lost([record for record in records if record not in chosen]) == select_lost(records)
        num_removed += len(chosen)
    assert num_removed > 300


def test_a_jobs_highest_submission_stays_while_anything_of_that_job_does():
    a, b, c = (f"{name}-0123456789" for name in "abc")
    ended_at = {a: 1, f"{a}-2": 1, f"{a}-10": 1, b: 1, f"{b}-2": 1, c: 1, f"{c}-2": None, "plain": 1, "recent": 9}
    assert choose_submissions(ended_at, before=5, needed={a}) == [f"{a}-2", b, f"{b}-2", c, "plain"]


def test_a_teams_submission_goes_only_if_this_store_knows_its_work_as_settled(tmp_path):
    store = open_store(str(tmp_path))
    settled, paused, foreign = (f"ftjob-{digit * 28}" for digit in "123")
    for id in (settled, paused):
        store.put(f"endpoints/e/teams/team-a/fine-tuning/{id}.json", b"{}")
    store.put("endpoints/e/active-fine-tuning.json", f'{{"records": [{{"id": "{paused}"}}]}}'.encode())
    keys = store.list("")
    submissions = [f"{settled}-2", f"{paused}-2", foreign, "other"]
    assert list_watched_submissions(submissions, keys, list_ids_in_use(store, keys)) == {f"{paused}-2", foreign}


def test_a_lost_job_stays_if_a_later_one_of_its_name_has_only_failed(tmp_path):
    store = open_store(str(tmp_path))
    save(store, "lost", 0, name="a", state="lost")
    save(store, "refused", 100, name="a", state="failed")
    assert plan(store).records == []
    save(store, "done", 200, name="a")
    assert len(plan(store).records) == 3
