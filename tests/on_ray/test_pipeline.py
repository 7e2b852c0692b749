"""The pipeline launcher: GPU assignment and restarts. None of it starts Ray."""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import Any

import pytest
from ray.job_submission import JobDetails, JobStatus, JobType

from lmray.api.runner.run import run
from lmray.context import Result
from lmray.errors import RemoteError
from lmray.job import PipelineJob, Promotion, Step
from lmray.launcher.state import JobRecord
from lmray.on_ray.jobs.submission import Run
from lmray.on_ray.programs import pipeline as module
from lmray.on_ray.programs.pipeline import _LocalCapacity
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import tiny_job
from lmray.testing.tiny import tiny_adapter_folder


@pytest.fixture
def store(tmp_path):
    return str(tmp_path / "store")


@pytest.fixture
def release(tiny_model, tmp_path, store):
    """A pipeline that promotes an existing adapter."""
    folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=0)
    artifact = Artifacts(open_store(store)).register("colours", folder, base={"source": str(tiny_model)})
    return PipelineJob(name="release", storage=store, steps={"promote": Step(promote=Promotion(artifact=artifact.ref))})


def test_pipeline_runs_resumes_and_restarts(release, capsys):
    results = [run(release), run(release), run(release, restart=True)]
    assert [result.status for result in results] == ["succeeded", "already-done", "succeeded"]
    assert "promote: start" in capsys.readouterr().err
    assert run_folder(release).with_name("release.1").is_dir()
    assert run(release, progress=False).status == "already-done" and capsys.readouterr().err == ""


class TestInABucket:
    @pytest.fixture
    def store(self, bucket):
        return bucket

    def test_another_machine_resumes_the_pipeline(self, release, tmp_path, monkeypatch):
        assert run(release).status == "succeeded"
        monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "elsewhere"))
        assert run(release).status == "already-done"
        assert (run_folder(release) / "report.html").is_file()


def test_submitted_pipeline_reports_why_it_failed(monkeypatch):
    why = "evaluate: does not pass `eval.loss < 1`: 1.5 against 1"
    printed = Result("failed", "/run", details={"failed": [why], "steps": {}}).to_json()
    client: Any = SimpleNamespace(
        get_job_info=lambda id: JobDetails(
            type=JobType.SUBMISSION, status=JobStatus.FAILED, entrypoint="", message="exit code 1"
        ),
    )
    monkeypatch.setattr(Run, "read_record", lambda run: JobRecord("release", 0.0, outcome=printed))
    with pytest.raises(RemoteError, match=re.escape(why)):
        Run("release", client).result()


def test_concurrent_steps_get_their_own_gpus(tiny_model, tiny_data, tmp_path, monkeypatch):
    monkeypatch.setattr(module.torch.cuda, "device_count", lambda: 3)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6")
    job: Any = tiny_job(tiny_model, tiny_data, tmp_path)
    one, two, none = (job.changed({"resources.gpus_per_worker": count}) for count in (1, 2, 0))
    machine = _LocalCapacity()
    with machine.assign_gpus(one) as first, machine.assign_gpus(two) as second, machine.assign_gpus(none) as third:
        seen = [variables["CUDA_VISIBLE_DEVICES"] for variables in (first, second, third)]
    assert seen == ["4", "5,6", ""]
    with machine.assign_gpus(two) as again:
        assert len(again["CUDA_VISIBLE_DEVICES"].split(",")) == 2
    monkeypatch.setattr(module.torch.cuda, "device_count", lambda: 0)
    with _LocalCapacity().assign_gpus(none) as variables:
        assert variables == {}
