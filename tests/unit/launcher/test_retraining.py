"""The same command trains the next version of a finished run, and says why it does not for any other run."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

import lmray
from lmray.api.runner import run as runner
from lmray.api.runner.checks import check_job
from lmray.api.runner.scored_run import find_scored_run
from lmray.context import Result
from lmray.errors import CapacityError, DataError, RunChangedError, RunConflictError
from lmray.job import TrainArgs
from lmray.job.stored import read_stored_job
from lmray.launcher.early_check import find_remaining_request
from lmray.launcher.removal.run_files import list_kept_files
from lmray.launcher.supervised import SupervisedProcess
from lmray.launcher.supervisor import Call, supervise
from lmray.launcher.tracker import JobTracker
from lmray.programs import run_on_one_rank
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.storage.files import folder_digests
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import tiny_job, tiny_rows, write_jsonl
from tests.unit.launcher.removal.test_references import add_model_run, register
from tests.unit.launcher.test_job_files import make_job


@pytest.fixture
def changed(tmp_path, monkeypatch):
    """A job that differs from the finished run `n`. Its launcher fails with `changed.failure`, if that is set."""
    job = make_job("hf:owner/rows", storage=str(tmp_path / "store"))
    registry = Artifacts(open_store(job.storage))
    case = SimpleNamespace(job=job, registry=registry, model=add_model_run(registry, job.name), failure=None)

    def launch(job, progress):
        if run_folder(job).exists():
            raise RunChangedError("run `n`", "already exists with different data: 3 rows", hint=RESTART_HINT)
        if case.failure is not None:
            raise case.failure
        return Result("succeeded", "")

    monkeypatch.setattr(runner, "load_launcher", lambda job: launch)
    monkeypatch.setattr("lmray.train.choices.choose_values", lambda job: job)  # its model and data do not exist
    return case


def read_refusal(changed, run=runner.run) -> str:
    with pytest.raises(RunConflictError, match="3 rows") as caught:
        run(changed.job)
    assert changed.model.is_dir()
    return str(caught.value)


def test_finished_run_is_archived_with_the_reason(changed, capsys):
    assert runner.run(changed.job).status == "succeeded"
    assert changed.registry.store.folders("runs") == ["n.1"]
    assert "3 rows" in capsys.readouterr().err


def test_unfinished_run_is_refused(changed):
    changed.model.with_name("result.json").unlink()
    assert "unfinished" in read_refusal(changed)


def test_run_of_a_colleague_is_refused(changed):
    changed.model.with_name("owner.json").write_text('{"owner": "user:grace"}')
    assert "belongs to grace" in read_refusal(changed)


def test_plain_submissions_count_as_one_user(changed, monkeypatch):
    changed.model.with_name("owner.json").write_text('{"owner": "job:raysubmit_1"}')
    assert "belongs to job:raysubmit_1" in read_refusal(changed)

    monkeypatch.setenv("LMRAY_ACTOR", "job:raysubmit_2")
    assert runner.run(changed.job).status == "succeeded"


@pytest.mark.parametrize(("attempt", "is_resumed"), [(1, False), (0, True)])
def test_retry_and_resumed_job_start_no_version(changed, monkeypatch, attempt, is_resumed):
    process = SimpleNamespace(
        had_gpus=False, attempt=attempt, is_resumed=is_resumed, has_archived=False, finish_imports=lambda: None
    )
    monkeypatch.setattr(SupervisedProcess, "current", process)
    assert "retried or resumed" in read_refusal(changed)


def test_step_leaves_the_decision_to_its_pipeline(changed):
    read_refusal(changed, runner._run_step)


def test_folder_stays_while_an_adapter_has_its_base_model_there(changed):
    adapter = register(changed.registry, "faq", changed.model)
    assert adapter.ref in read_refusal(changed)


def test_early_failure_leaves_the_earlier_run_in_its_place(changed):
    changed.failure = CapacityError("resources", "no GPU")
    with pytest.raises(CapacityError):
        runner.run(changed.job)
    assert changed.registry.store.folders("runs") == ["n"]


@pytest.mark.integration
def test_driver_learns_that_its_job_was_resumed(capfd):
    tracker = JobTracker()
    tracker.record = replace(tracker.record, resumes="20270101T000000000000-n-1")
    driver = "from lmray.launcher.supervised import SupervisedProcess; print(SupervisedProcess.get().is_resumed)"
    supervise(Call(exec, (driver, {})), tracker)
    assert capfd.readouterr().out.split() == ["True"]


@pytest.fixture
def job(tiny_model, tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "load_launcher", lambda job: lambda job, progress: run_on_one_rank(job))
    rows = write_jsonl(tmp_path / "rows.jsonl", tiny_rows(24))
    changes = {"train__max_steps": 2, "output": {"artifact": "router"}, "resources": {"gpus_per_worker": 0}}
    data = {"train": [{"source": str(rows)}], "eval": {"split": 0.25}}
    return tiny_job(tiny_model, rows, tmp_path / "store", **changes).changed({"data": data})


def run_as_if_chosen(job, key: str, value: object):
    """Finishes a run of `job` for which lmray has chosen another value than it does today."""
    result = lmray.run(job.changed({key: value}))
    stored = run_folder(job) / "job.yaml"
    stored.write_text(stored.read_text().replace(f"- {key}\n", ""))
    RunFolder(run_folder(job)).relist(RunFolder.JOB)
    return result


@pytest.mark.integration
def test_kept_value_that_cannot_read_the_new_rows_is_chosen_afresh(job, tmp_path):
    run_as_if_chosen(job, "data.max_length", 128)

    (tmp_path / "rows.jsonl").write_text("no JSON")
    with pytest.raises(DataError):
        lmray.run(job)

    write_jsonl(tmp_path / "rows.jsonl", [row | {"prompt": row["prompt"] + "x" * 130} for row in tiny_rows(30)])
    assert find_remaining_request(job) is None
    assert "now has 30" in check_job(job, cluster=False, examples=0, full=False).value["retrain"]
    assert lmray.run(job).status == "succeeded"


@pytest.mark.integration
def test_an_edited_row_that_outgrows_the_chosen_length_is_trained(job, tiny_model, tmp_path):
    rows = tmp_path / "rows.jsonl"
    short = lmray.TrainJob(name="router", storage=job.storage, model=str(tiny_model), data=str(rows))
    short = short.changed({"train.max_steps": 1, "evaluate.tasks": []})
    first = lmray.run(short)

    write_jsonl(rows, [{"prompt": "x" * 300, "completion": "long"}, *tiny_rows(24)[1:]])
    assert lmray.run(short).artifact != first.artifact
    assert read_stored_job(run_folder(short)).values["data"]["max_length"] > 300


@pytest.mark.integration
def test_new_rows_become_the_next_version_with_values_chosen_afresh(job, tmp_path):
    store = open_store(job.storage)
    folder = run_folder(job)

    first = run_as_if_chosen(job, "train.weight_decay", 0.123)
    assert lmray.run(job).status == "already-done"
    assert find_remaining_request(job).workers == 0
    files = folder_digests(folder)

    write_jsonl(tmp_path / "rows.jsonl", tiny_rows(30))
    assert find_remaining_request(job) is None, "it waits in the queue for all its workers"
    report = check_job(job, cluster=False, examples=0, full=False)
    assert "had 24 rows and now has 30" in report.value["retrain"] and "`tiny.1`" in report.lines[1]
    assert store.folders("runs") == ["tiny"] and folder_digests(folder) == files

    second = lmray.run(job)
    assert second.status == "succeeded" and Artifacts(store).find("router").ref == second.artifact != first.artifact
    assert second.details["run_key"] == report.value["run_key"]
    assert read_stored_job(folder).values["train"]["weight_decay"] == TrainArgs().weight_decay
    assert lmray.run(job).status == "already-done"

    assert files.items() <= folder_digests(Path(f"{folder}.1")).items()
    assert find_scored_run(store, Artifacts(store).find(first.artifact)).place == "runs/tiny.1"
    assert first.history[0]["train.loss"] != second.history[0]["train.loss"]
    assert list_kept_files(store, "tiny.1") == []


@pytest.mark.integration
def test_another_machine_trains_the_next_version_in_a_bucket(job, bucket, monkeypatch, tmp_path):
    remote = job.changed({"storage": bucket})
    first = lmray.run(remote)

    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "other machine"))
    second = lmray.run(remote.changed({"adapter.r": 2}))

    store = open_store(bucket)
    versions = [Artifacts(store).find(result.artifact) for result in (first, second)]
    assert [find_scored_run(store, version).place for version in versions] == ["runs/tiny.1", "runs/tiny"]
