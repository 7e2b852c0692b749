"""`--restart` archives once: not never, if the first driver dies early, and not again in each of its successors."""

from __future__ import annotations

from contextlib import suppress
from types import SimpleNamespace

import pytest

from lmray.api.runner import run as runner
from lmray.context import Result
from lmray.errors import ArtifactError, DataError
from lmray.launcher.supervised import SupervisedProcess
from lmray.launcher.supervisor import Call, supervise
from lmray.launcher.tracker import JobTracker, reporting_to
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from tests.unit.launcher.removal.test_references import add_model_run, register
from tests.unit.launcher.test_job_files import make_job


@pytest.fixture(autouse=True)
def _choose_nothing(monkeypatch):
    """The jobs' model and data do not exist."""
    monkeypatch.setattr("lmray.train.choices.choose_values", lambda job: job)


@pytest.mark.parametrize(
    ("has_archived", "fails", "runs", "is_recorded"),
    [(False, False, ["n.1"], True), (True, False, ["n"], False), (False, True, ["n"], False)],
)
def test_a_later_driver_archives_unless_one_has(tmp_path, monkeypatch, has_archived, fails, runs, is_recorded):
    def launch(job, progress):
        if fails:
            raise DataError("rows.jsonl", "is missing")
        return Result("succeeded", "")

    (tmp_path / "runs" / "n").mkdir(parents=True)
    (tmp_path / "runs" / "n" / "job.yaml").write_text("kind: train")
    process = SimpleNamespace(had_gpus=False, attempt=1, has_archived=has_archived, finish_imports=lambda: None)
    monkeypatch.setattr(SupervisedProcess, "current", process)
    monkeypatch.setattr(runner, "load_launcher", lambda job: launch)
    tracker = JobTracker()
    with reporting_to(tracker), suppress(DataError):
        runner.run(make_job("hf:owner/rows", storage=str(tmp_path)), restart=True)
    assert [folder.name for folder in (tmp_path / "runs").iterdir() if folder.is_dir()] == runs
    assert tracker.record.has_archived == is_recorded


def test_run_is_not_restarted_while_a_stage_needs_its_model(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "load_launcher", lambda job: lambda job, progress: Result("succeeded", ""))
    job = make_job("hf:owner/rows", storage=str(tmp_path / "store"))
    registry = Artifacts(open_store(job.storage))
    model = add_model_run(registry, job.name)
    direct = register(registry, "faq", model)
    stacked = register(registry, "faq", f"artifact:{direct.ref}")

    # After the last promotion, only a rollback to the stacked adapter needs the model.
    for version in (direct, stacked, register(registry, "faq", "other")):
        registry.promote(version.ref, "production")
        with pytest.raises(ArtifactError, match="faq@production"):
            runner.run(job, restart=True)
        assert model.is_dir()

    registry.promote(register(registry, "faq", "third").ref, "production")
    runner.run(job, restart=True)
    assert not model.exists()


DRIVER = """
import os
from lmray.launcher.state import Archived
from lmray.launcher.supervised import SupervisedProcess

process = SupervisedProcess.get()
print(process.has_archived, flush=True)
if process.attempt == 1:
    process.send(Archived())
os._exit(1)
"""


@pytest.mark.integration
def test_each_driver_learns_whether_an_earlier_one_has_archived(capfd):
    supervise(Call(exec, (DRIVER, {})), JobTracker(retries=2))
    assert capfd.readouterr().out.split() == ["False", "False", "True"]
