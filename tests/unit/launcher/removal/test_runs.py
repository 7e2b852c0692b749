"""What stops a restart, and a pipeline's repeated export."""

from __future__ import annotations

import pytest

from lmray.errors import ArtifactError
from lmray.launcher.removal.runs import check_archivable, check_export_archivable
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.jobs import tiny_job
from tests.support.in_process import run_in_process
from tests.unit.launcher.removal.test_references import add_job, add_model_run, register


@pytest.fixture
def registry(tmp_path) -> Artifacts:
    return Artifacts(open_store(str(tmp_path / "store")))


def test_endpoint_that_reads_a_run_stops_its_restart_even_under_the_same_name(registry):
    reader = {"model": {"source": str(add_model_run(registry, "faq"))}}
    add_job(registry, "ended", reader)
    check_archivable(registry.store, "faq")

    add_job(registry, "chat-1", reader, kind="serve", name="faq", state="running")
    with pytest.raises(ArtifactError, match="lmray jobs stop chat-1"):
        check_archivable(registry.store, "faq")


def test_own_pipeline_and_jobs_queued_behind_it_mean_the_new_run(registry):
    reader = {"model": {"source": str(add_model_run(registry, "weekly.train"))}}
    add_job(registry, "weekly", reader, 10, kind="pipeline", state="running")
    add_job(registry, "weekly.score", reader, 11, origin="pipeline", state="running")
    add_job(registry, "behind", reader, 20, state="waiting")
    check_archivable(registry.store, "weekly.train")

    add_job(registry, "ahead", reader, 5, state="waiting")
    with pytest.raises(ArtifactError, match="ahead"):
        check_archivable(registry.store, "weekly.train")


def test_restart_in_process_keeps_the_base_of_a_staged_adapter(registry, tiny_model, tiny_data):
    job = tiny_job(tiny_model, tiny_data, registry.store.location)
    base = add_model_run(registry, job.name)
    version = registry.promote(register(registry, "faq", base).ref, "production")
    with pytest.raises(ArtifactError, match=version.ref):
        run_in_process(job, restart=True)
    assert base.is_dir()


@pytest.mark.parametrize("folder", ["store/runs/weekly/ship", "models/ship"])
def test_export_that_is_the_base_of_a_staged_adapter_stays(registry, tmp_path, folder):
    (tmp_path / folder).mkdir(parents=True)
    version = registry.promote(register(registry, "faq", tmp_path / folder).ref, "production")
    check_export_archivable(registry.store, "weekly", tmp_path / folder[:-1])
    with pytest.raises(ArtifactError, match=version.ref):
        check_export_archivable(registry.store, "weekly", tmp_path / folder)
