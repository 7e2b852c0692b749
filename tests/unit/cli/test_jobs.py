"""`lmray submit` and `lmray jobs`, with a fake cluster."""

from __future__ import annotations

import json
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest
import typer
from ray.job_submission import JobStatus

import lmray.cli.jobs
import lmray.on_ray.jobs.submission
from lmray.context import Result
from lmray.errors import ConfigError, RemoteError
from lmray.launcher.job_files import save_log
from lmray.launcher.listing import read_stored_jobs
from lmray.launcher.records import RESUMES_KEY, get_record_name, make_record, save_record
from lmray.launcher.resumption import select_lost
from lmray.launcher.state import DriverAttempt, JobRecord
from lmray.store.metrics.progress_state import ProgressState
from lmray.store.storage.file_store import FileStore


def record(id="run-1", status="RUNNING", **fields):
    """Ray's record of a job."""
    facts = {"submission_id": id, "message": None, "start_time": 1_700_000_000_000, "end_time": 1_700_000_065_000}
    facts |= {
        "metadata": {"lmray.kind": "train", "lmray.name": "関数"},
        "status": JobStatus(status),
        **fields,
    }
    return SimpleNamespace(**facts)


class FakeRun:
    client = None

    def __init__(self, id="run-1", outcome=None):
        self.id, self.outcome, self.stopped = id, outcome or Result("succeeded", "/store/runs/x"), False

    def info(self):
        return record(self.id)

    def status(self):
        return "running"

    def logs(self):
        return "line 1\nline 2\n"

    def follow(self):
        yield from ("line 1\n", "line 2\n")

    def wait(self):
        return "stopped"

    def stop(self):
        self.stopped = True
        return self.id == "run-1"

    def result(self):
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return self.outcome


@pytest.fixture
def cluster(monkeypatch, tmp_path):
    """Replaces the job API; `run` is the job that lookups find."""
    found = SimpleNamespace(run=FakeRun(), submitted=[], addresses=[], statuses={})

    def submit(job, *, address=None, **options):
        found.submitted.append(job)
        found.options = options
        found.addresses.append(address)
        return found.run

    def find(id, address=None):
        found.addresses.append(address)
        if not found.run.id.startswith(id):
            raise ConfigError(f"job `{id}`", "is not known")
        return found.run

    listed = [record(), record("other", "SUCCEEDED", metadata=None, start_time=None, end_time=None)]
    monkeypatch.setattr("lmray.on_ray.jobs.cluster_version.fetch_version", lambda client: lmray.__version__)
    monkeypatch.setattr(lmray.on_ray.jobs.submission, "submit", submit)
    monkeypatch.setattr(lmray.on_ray.jobs.submission, "find", find)
    monkeypatch.setattr(lmray.on_ray.jobs.submission, "list_jobs", lambda address=None: listed)
    monkeypatch.setattr(lmray.on_ray.jobs.submission, "fetch_records", lambda jobs, address=None: found.statuses)
    monkeypatch.setattr(FakeRun, "read_record", lambda run: found.statuses.get(run.id), raising=False)
    monkeypatch.setenv("LMRAY_STORE", str(tmp_path / "store"))
    return found


def test_submit_names_both_versions_only_if_they_differ(cli, cluster, train_file, monkeypatch, caplog):
    cli("submit", train_file)
    assert lmray.__version__ not in caplog.text

    monkeypatch.setattr("lmray.on_ray.jobs.cluster_version.fetch_version", lambda client: "9.9")
    assert cli("submit", train_file).code == 0
    assert lmray.__version__ in caplog.text
    assert "9.9" in caplog.text


def test_a_list_has_the_version_of_a_jobs_record_or_else_of_its_submission(cli, cluster, monkeypatch, tmp_path):
    old = record(metadata={"lmray.kind": "serve", "lmray.version": "0.2.0"})
    monkeypatch.setattr(lmray.on_ray.jobs.submission, "list_jobs", lambda address: [old])
    save_record(make_record("new"), str(tmp_path / "store"), creates_store=True)

    rows = json.loads(cli("jobs", "list", "--json").out)["jobs"]
    assert [row["lmray_version"] for row in rows] == ["0.2.0", lmray.__version__]
    assert "0.2.0" in cli("jobs", "list").out


def test_submit_prints_the_id(cli, cluster, train_file):
    result = cli("submit", train_file, "train.max_steps=9", "--address", "http://there:8265")
    assert (result.code, result.out) == (0, "run-1\n") and "lmray jobs logs run-1 --follow" in result.err
    assert cluster.submitted[0].train.max_steps == 9 and cluster.addresses == ["http://there:8265"]
    assert json.loads(cli("submit", train_file, "--json").out) == {"id": "run-1", "status": "running"}


def test_submit_passes_retries(cli, cluster, train_file):
    assert cli("submit", train_file, "--retries", "0").code == 0 and cluster.options == {"retries": 0}
    assert cli("submit", train_file).code == 0 and cluster.options == {}
    assert cli("submit", train_file, "--retries", "-1").code == 2


def test_submit_notes_that_no_credentials_are_sent(cli, cluster, train_file):
    result = cli("submit", train_file, "storage=s3://models/lmray")
    assert (
        result.code == 0 and "the cluster needs credentials for s3://models/lmray in its own environment" in result.err
    )
    assert "credentials" not in cli("submit", train_file).err


def test_submit_wait_exits_with_job_status(cli, cluster, train_file):
    cluster.run = FakeRun(outcome=Result("stopped", "/store/runs/x"))
    result = cli("submit", train_file, "--wait", "--json")
    assert result.code == 130 and json.loads(result.out)["status"] == "stopped"


def test_submit_follow_streams_logs_to_stderr(cli, cluster, train_file):
    result = cli("submit", train_file, "--follow", "--json")
    assert result.code == 0 and "line 1\nline 2\n" in result.err and json.loads(result.out)["status"] == "succeeded"


def test_wait_reports_remote_failure(cli, cluster):
    cluster.run = FakeRun(outcome=RemoteError("job `run-1`", "data.jsonl:3: bad row"))
    result = cli("jobs", "wait", "run")
    assert result.code == 1 and result.err == "error: job `run-1`: data.jsonl:3: bad row\n"


def test_list_shows_every_run(cli, cluster):
    lines = cli("jobs", "list").out.splitlines()
    assert " ".join(lines[0].split()) == "id state kind name started seconds loss left owner lmray doing"
    assert "関数" in lines[1] and lines[1].split()[-6:] == ["65", "-", "-", "-", "-", "-"]
    assert lines[2].split() == ["other", "succeeded", "-", "-", "-", "0", "-", "-", "-", "-", "-"]
    assert [row["id"] for row in json.loads(cli("jobs", "list", "--json").out)["jobs"]] == ["run-1", "other"]


def test_list_shows_held_and_borrowed_gpus(cli, cluster):
    cluster.statuses = {"run-1": JobRecord("run-1", 0.0, gpus=4.0, borrowed_gpus=0.5)}
    lines = [line.split()[4:6] for line in cli("jobs", "list").out.splitlines()]
    assert lines == [["gpus", "borrowed"], ["4", "0.5"], ["-", "-"]]


def test_list_shows_progress_and_wait_reason(cli, cluster):
    step = ProgressState("step", 12, 100, "loss 2.3401", 65.0)
    cluster.statuses = {
        "run-1": JobRecord("run-1", 0.0, progress=step, loss=2.3401),
        "other": JobRecord("other", 0.0, progress=step, loss=2.0),
    }
    lines = cli("jobs", "list").out.splitlines()
    assert lines[1].endswith("65       2.3401  1 min 05 s  -      -      step 12/100")
    assert lines[2].endswith("2.0     -           -      -      step 12/100")
    rows = json.loads(cli("jobs", "list", "--json").out)["jobs"]
    expected = {
        "state": "running",
        "waits": None,
        "doing": "step",
        "step": 12,
        "steps": 100,
        "loss": 2.3401,
        "left_s": 65.0,
    }
    assert rows[0].items() >= {"status": "running", **expected}.items()
    assert (rows[1]["state"], rows[1]["left_s"]) == ("succeeded", None)
    cluster.statuses = {
        id: JobRecord(id, 0.0, state="waiting", wait_reason="waits for 2 GPUs; 1 before it")
        for id in ("run-1", "other")
    }
    lines = cli("jobs", "list").out.splitlines()
    assert lines[1].split()[1] == "waiting" and lines[1].endswith("waits for 2 GPUs; 1 before it")
    assert lines[2].split()[1] == "succeeded" and lines[2].endswith("-")
    row = json.loads(cli("jobs", "list", "--json").out)["jobs"][0]
    assert (row["status"], row["state"], row["waits"]) == ("running", "waiting", "waits for 2 GPUs; 1 before it")


def test_status_logs_stop(cli, cluster):
    assert json.loads(cli("jobs", "status", "run", "--json").out)["status"] == "running"
    assert "waits" not in cli("jobs", "status", "run").out
    cluster.statuses = {"run-1": JobRecord("run-1", 0.0, state="waiting", wait_reason="waits for 2 GPUs; next in line")}
    shown = cli("jobs", "status", "run").out
    assert "state    waiting\n" in shown and shown.count("waits for 2 GPUs") == 1 and "running" not in shown
    assert cli("jobs", "logs", "run").out == "line 1\nline 2\n"
    assert cli("jobs", "logs", "run", "--follow").err == "line 1\nline 2\n"
    assert cli("jobs", "stop", "run").out == "stopped\n" and cluster.run.stopped
    cluster.run = FakeRun("run-2")
    assert "already ended" in cli("jobs", "stop", "run-2").err


def test_unknown_run_is_rejected(cli, cluster):
    result = cli("jobs", "status", "nope")
    assert result.code == 2 and "job `nope`: is not known" in result.err


@pytest.fixture
def store(monkeypatch, tmp_path):
    """A store whose cluster is gone. Returns a function that adds a record."""

    def fail(*_):
        raise RemoteError("http://there", "no Jobs API responds at this address")

    for name in ("list_jobs", "find"):
        monkeypatch.setattr(lmray.on_ray.jobs.submission, name, fail)
    monkeypatch.setenv("LMRAY_STORE", str(tmp_path / "store"))

    def add(id, **fields):
        record = replace(make_record(id), **{"updated_at": time.time(), "kind": "train", "name": id, **fields})
        save_record(record, str(tmp_path / "store"), creates_store=True)
        return record

    return add


def test_jobs_are_listed_from_the_store_alone(cli, store, tmp_path):
    assert cli("jobs", "list").code == 1, "nothing can be listed"
    store("done", state="succeeded")
    store("queued", state="waiting", wait_reason="waits for 8 GPUs; next in line", host="other")
    store("silent", host="other", updated_at=time.time() - 1000)
    store("killed", pid=2**22 + 1)
    (tmp_path / "store" / "jobs" / "0-broken.json").write_text("{")
    result = cli("jobs", "list", "--json")
    states = {row["id"]: row["state"] for row in json.loads(result.out)["jobs"]}
    assert states == {
        "done": "succeeded",
        "queued": "waiting",
        "silent": "lost",
        "killed": "lost",
    }
    assert result.code == 0 and "no Jobs API responds" in result.err and "0-broken.json" in result.err


def test_status_explains_the_attempts(cli, store):
    attempts = (DriverAttempt(1.0, 2.0, "ended by SIGKILL"), DriverAttempt(2.0, resumed_step=40))
    store("tuned-1", attempts=attempts)
    out = cli("jobs", "status", "tuned").out
    assert "why      was restarted from step 40 after attempt 1 ended by SIGKILL" in out
    assert out.endswith("attempt  1: ended by SIGKILL\nattempt  2, from step 40: is running\n")
    store("tuned-2")
    assert "matches 2 jobs" in cli("jobs", "status", "tuned").err


def test_record_of_an_earlier_cluster_is_another_job(cli, cluster, tmp_path):
    old = replace(make_record("run-1"), created_at=1.6e9, updated_at=1.6e9, state="failed")
    save_record(old, str(tmp_path / "store"), creates_store=True)
    rows = json.loads(cli("jobs", "list", "--json").out)["jobs"]
    assert [row["status"] for row in rows if row["id"] == "run-1"] == ["failed", "running"]
    assert json.loads(cli("jobs", "status", "run-1", "--json").out)["why"] is None


LOST = {"state": "lost", "origin": "submission", "has_job_file": True}


def test_logs_come_from_the_store_without_a_cluster(cli, store, tmp_path):
    save_log(FileStore(tmp_path / "store"), store("a-1", name="tuned", **LOST), "first\n")
    save_log(FileStore(tmp_path / "store"), store("b-1", name="tuned", **LOST), "second\n")
    assert cli("jobs", "logs", "a-1").out == "first\n"
    assert cli("jobs", "logs", "tuned").out == "second\n", "a name means the latest job"
    store("old", state="succeeded")
    assert "has no log" in cli("jobs", "logs", "old").err


def test_a_lost_job_has_one_word_and_a_hint(cli, store):
    store("gone", **LOST)
    shown = cli("jobs", "status", "gone").out
    assert "state    lost" in shown and "failed" not in shown and "`lmray jobs resume gone`" in shown
    assert json.loads(cli("jobs", "status", "gone", "--json").out)["status"] == "failed"


def test_stopping_a_lost_job_keeps_it_from_being_resumed(cli, store, tmp_path):
    store("gone", **LOST)
    store("elsewhere", host="other", origin="submission")
    assert len(select_lost(read_stored_jobs(FileStore(tmp_path / "store"), limit=None)[0])) == 1
    assert cli("jobs", "stop", "gone").out == "stopped\n"
    assert select_lost(read_stored_jobs(FileStore(tmp_path / "store"), limit=None)[0]) == []
    assert cli("jobs", "stop", "elsewhere").code == 2


def test_a_name_in_the_store_beats_a_prefix_on_the_cluster(cli, cluster, tmp_path):
    lost = replace(make_record("abc"), name="run", **LOST)
    save_record(lost, str(tmp_path / "store"), creates_store=True)
    assert json.loads(cli("jobs", "stop", "run", "--json").out) == {"id": "abc", "status": "stopped"}
    assert not cluster.run.stopped


@pytest.mark.parametrize(
    ("words", "sent"),
    [
        (["list", "--json"], ["list", "--json"]),
        (["logs", "gone"], ["logs", "--", "gone"]),
        (["status", "gone"], ["status", "--", "gone"]),
        (["resume", "--lost"], ["resume", "--lost"]),
        (["resume", "gone", "--stopped"], ["resume", "--stopped", "--", "gone"]),
        (["logs", "run-1"], None),
        (["list", "--store", "/nowhere"], None),
    ],
)
def test_an_address_alone_means_the_clusters_store(cli, cluster, monkeypatch, words, sent):
    calls = []

    def run_on_cluster(arguments, address):
        calls.append((arguments, address))
        raise typer.Exit

    monkeypatch.setattr(lmray.cli.jobs, "run_on_cluster", run_on_cluster)
    assert cli("jobs", *words, "--address", "http://there").code == 0
    assert calls == ([] if sent is None else [(["jobs", *sent], "http://there")])


@pytest.mark.parametrize("words", [[], ["a", "--lost"], ["--lost", "--stopped"]])
def test_resume_takes_one_job_or_all_lost(cli, store, words):
    assert cli("jobs", "resume", *words).code == 2


def test_this_machines_store_does_not_pass_for_that_of_a_cluster_that_is_down(cli, store, tmp_path):
    save_log(FileStore(tmp_path / "store"), store("demo", state="succeeded"), "a line\n")
    for command in ("wait", "stop"):
        result = cli("jobs", command, "demo", "--address", "http://there")
        assert (result.code, result.out) == (1, "") and "no Jobs API responds" in result.err
    for command in ("status", "logs"):
        result = cli("jobs", command, "demo", "--address", "http://there")
        assert result.code == 0 and f"{tmp_path / 'store'}, not from the cluster" in result.err
    assert cli("jobs", "wait", "demo", "--address", "http://there", "--store", str(tmp_path / "store")).code == 0
    assert cli("jobs", "status", "demo").err == ""


def test_stopping_a_pending_resumption_gives_up_the_lost_job(cli, cluster, tmp_path):
    lost = replace(make_record("run"), name="a", resumed_as="run-1", **LOST)
    save_record(lost, str(tmp_path / "store"), creates_store=True)
    cluster.run.info = lambda: record(metadata={RESUMES_KEY: get_record_name(lost)})
    assert cli("jobs", "stop", "run-1").out == "stopped\n"
    assert select_lost(read_stored_jobs(FileStore(tmp_path / "store"), limit=None)[0]) == []


def test_a_job_can_be_stopped_if_what_resumed_it_exists_nowhere(cli, store, tmp_path):
    long_ago = time.time() - 1000
    store("a", resumed_as="a-2", resumed_at=long_ago, **LOST)
    assert cli("jobs", "stop", "a").out == "stopped\n"
    assert select_lost(read_stored_jobs(FileStore(tmp_path / "store"), limit=None)[0]) == []

    store("claimed", resumed_as="claimed-2", resumed_at=time.time(), **LOST)
    first = store("b", resumed_as="b-2", resumed_at=long_ago, **LOST)
    store("b-2", name="b", resumes=get_record_name(first))
    assert [cli("jobs", "stop", id).code for id in ("claimed", "b")] == [2, 2]
