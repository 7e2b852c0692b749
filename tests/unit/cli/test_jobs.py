"""`lmray submit` and `lmray jobs`, with a fake cluster."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

import lmray.on_ray.jobs.log_tail
import lmray.on_ray.jobs.submission
from lmray.context import Result
from lmray.errors import ConfigError, RemoteError
from lmray.metrics.progress_state import ProgressState
from lmray.on_ray.jobs.log_tail import SubmissionStatus


def record(id="run-1", status="RUNNING", **fields):
    """Ray's record of a job."""
    facts = {"submission_id": id, "message": None, "start_time": 1_700_000_000_000, "end_time": 1_700_000_065_000}
    facts |= {
        "metadata": {"lmray.kind": "train", "lmray.name": "関数"},
        "status": SimpleNamespace(value=status),
        **fields,
    }
    return SimpleNamespace(**facts)


class FakeRun:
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
def cluster(monkeypatch):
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
            raise ConfigError(f"run `{id}`", "is not known")
        return found.run

    listed = [record(), record("other", "SUCCEEDED", metadata=None, start_time=None, end_time=None)]
    monkeypatch.setattr(lmray.on_ray.jobs.submission, "submit", submit)
    monkeypatch.setattr(lmray.on_ray.jobs.submission, "find", find)
    monkeypatch.setattr(lmray.on_ray.jobs.submission, "list_jobs", lambda address=None: listed)
    monkeypatch.setattr(lmray.on_ray.jobs.log_tail, "read_statuses", lambda jobs, address=None: found.statuses)
    return found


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
    cluster.run = FakeRun(outcome=RemoteError("run `run-1`", "data.jsonl:3: bad row"))
    result = cli("jobs", "wait", "run")
    assert result.code == 1 and result.err == "error: run `run-1`: data.jsonl:3: bad row\n"


def test_list_shows_every_run(cli, cluster):
    lines = cli("jobs", "list").out.splitlines()
    assert lines[0].split() == ["id", "status", "kind", "name", "started", "seconds", "loss", "left", "doing"]
    assert "関数" in lines[1] and lines[1].split()[-4:] == ["65", "-", "-", "-"]
    assert lines[2].split() == ["other", "succeeded", "-", "-", "-", "0", "-", "-", "-"]
    assert [row["id"] for row in json.loads(cli("jobs", "list", "--json").out)["jobs"]] == ["run-1", "other"]


def test_list_shows_progress_and_wait_reason(cli, cluster):
    step = ProgressState("step", 12, 100, "loss 2.3401", 65.0)
    cluster.statuses = {
        "run-1": SubmissionStatus(progress=step, loss=2.3401),
        "other": SubmissionStatus(progress=step, loss=2.0),
    }
    lines = cli("jobs", "list").out.splitlines()
    assert lines[1].endswith("65       2.3401  1 min 05 s  step 12/100")
    assert lines[2].endswith("2.0     -           step 12/100")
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
    cluster.statuses = dict.fromkeys(("run-1", "other"), SubmissionStatus(wait_reason="waits for 2 GPUs; 1 before it"))
    lines = cli("jobs", "list").out.splitlines()
    assert lines[1].split()[1] == "waiting" and lines[1].endswith("waits for 2 GPUs; 1 before it")
    assert lines[2].split()[1] == "succeeded" and lines[2].endswith("-")
    row = json.loads(cli("jobs", "list", "--json").out)["jobs"][0]
    assert (row["status"], row["state"], row["waits"]) == ("running", "waiting", "waits for 2 GPUs; 1 before it")


def test_status_logs_stop(cli, cluster):
    assert json.loads(cli("jobs", "status", "run", "--json").out)["status"] == "running"
    assert "waits" not in cli("jobs", "status", "run").out
    cluster.statuses = {"run-1": SubmissionStatus(wait_reason="waits for 2 GPUs; next in line")}
    assert "state    waiting\nwaits    waits for 2 GPUs; next in line" in cli("jobs", "status", "run").out
    assert cli("jobs", "logs", "run").out == "line 1\nline 2\n"
    assert cli("jobs", "logs", "run", "--follow").err == "line 1\nline 2\n"
    assert cli("jobs", "stop", "run").out == "stopped\n" and cluster.run.stopped
    cluster.run = FakeRun("run-2")
    assert "already ended" in cli("jobs", "stop", "run-2").err


def test_unknown_run_is_rejected(cli, cluster):
    result = cli("jobs", "status", "nope")
    assert result.code == 2 and "run `nope`: is not known" in result.err
