"""A job must not overwrite the run of another kind of job that has the same name."""

import pytest

import lmray
from lmray.api.runner.run import run
from lmray.context import Result
from lmray.errors import ConfigError
from lmray.job import KINDS
from lmray.store.storage.store import open_store
from lmray.testing.jobs import tiny_job
from tests.architecture.source import ROOT
from tests.support.owners import add_run


@pytest.fixture
def launched(monkeypatch):
    jobs = []

    def launch(job, **options):
        jobs.append(job)
        return Result("succeeded", run=job.name)

    monkeypatch.setattr("lmray.api.runner.run.load_launcher", lambda job: launch)
    return jobs


def load_demo(kind, *overrides):
    return lmray.load(ROOT / "configs" / kind / "demo.yaml", "name=faq", *overrides)


@pytest.mark.parametrize("kind", sorted(set(KINDS) - {"serve"}))
def test_a_run_of_another_kind_is_refused_until_it_is_archived(kind, launched):
    stored = b"kind: sweep" if kind == "train" else b"kind: train"
    store = open_store()
    store.put("runs/faq/job.yaml", stored)
    job = load_demo(kind)

    with pytest.raises(ConfigError, match=stored.decode()):
        run(job)
    assert launched == []

    run(job, restart=True)
    assert len(launched) == 1
    assert store.get("runs/faq.1/job.yaml") == stored


def test_a_run_in_a_bucket_is_seen_without_a_local_copy(bucket, launched):
    add_run(open_store(bucket), "faq", None)
    with pytest.raises(ConfigError, match="--name"):
        run(load_demo("evaluate", f"storage={bucket}"))


@pytest.mark.parametrize("kind", ["train", "serve"])
def test_a_resume_and_an_endpoint_may_have_the_name(kind, launched):
    add_run(open_store(), "faq", None)
    run(load_demo(kind))
    assert len(launched) == 1


def test_check_refuses_what_run_would(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store")
    open_store(job.storage).put(f"runs/{job.name}/job.yaml", b"kind: sweep")
    with pytest.raises(ConfigError, match="kind: sweep"):
        lmray.check(job)
