"""A serve job with `models`: its sections, plans and check."""

from __future__ import annotations

import json
import shutil
from typing import Any

import pytest

from lmray.api.runner.checks import check_serve
from lmray.config import Document
from lmray.errors import ArtifactError, ConfigError
from lmray.job import ServeJob, decode_job, load
from lmray.serve.prepare import prepare_models
from lmray.serve.summary import describe_total
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.listening import free_port
from lmray.testing.tiny import tiny_model_folder
from tests.support.serving import prepare_endpoint

A, B = ({"name": name, "model": {"source": name}} for name in "ab")
FAQ = {"adapters": [{"artifact": "faq"}]}


def decode_models(*models: dict[str, Any], **fields: Any) -> ServeJob:
    tree = {"kind": "serve", "name": "e", "engine": {"name": "native", "max_length": 64}, "models": list(models)}
    return decode_job(Document("job.yaml", tree | fields))


@pytest.fixture
def job(tmp_path) -> ServeJob:
    """`a` is a folder, and `b` the full model in production of an artifact."""
    registry = Artifacts(open_store(str(tmp_path / "store")))
    registry.register("full", tiny_model_folder(tmp_path / "b", seed=1), base={}, kind="model")
    registry.promote("full", "production")
    a = A | {"model": {"source": str(tiny_model_folder(tmp_path / "a"))}}
    b = B | {"model": {"source": "artifact:full@production"}, "autoscaling": {"min_replicas": 0}}
    return decode_models(a, b, storage=registry.store.location, http={"port": free_port()})


def test_entry_takes_the_sections_that_it_omits_from_the_job():
    shared = {"autoscaling": {"max_replicas": 3}, "http": {"port": 1234}}
    own = {"engine": {"name": "native", "max_batch_size": 2}, "autoscaling": {"min_replicas": 0}, **FAQ}
    jobs = decode_models(A, B | own, **shared).split()
    assert jobs == {
        "a": decode_models(model=A["model"], **shared),
        "b": decode_models(model=B["model"], **shared | own),
    }
    assert jobs["a"].split() == {"": jobs["a"]}


@pytest.mark.parametrize(
    ("models", "fields", "message"),
    [
        ((A, B, A), {}, "`a` is the name of both `models.0` and `models.2`\n  hint: change `models.0.name`"),
        ((A | FAQ, B | FAQ), {}, "`faq` is the name of both `models.0.adapters.0` and `models.1.adapters.0`"),
        ((A | FAQ, B | {"name": "faq"}), {}, "`faq` is the name of both `models.1` and `models.0.adapters.0`"),
        ((A | {"name": "a:b"},), {}, "models.0.name: `a:b` is not a model name"),
        ((A,), {"model": B["model"]}, "has both `models` and `model`\n  hint: move `model` into an entry"),
        ((A,), FAQ, "has both `models` and `adapters`"),
        ((), {}, "`model` is missing\n  hint: add `model:`"),
        ((A | {"model": {"source": "a", "quantization": "nf4"}},), {"engine": "llama_cpp"}, "model `a`: `model.quant"),
        ((A | {"engine": {"name": "native", "max_lenght": 1}},), {}, "did you mean `max_length`"),
        ((A | {"resources": {"gpus_per_worker": 0.5}},), {}, "model `a`: `resources.gpus_per_worker`"),
    ],
)
def test_invalid_models_are_named(models, fields, message):
    with pytest.raises(ConfigError) as raised:
        decode_models(*models, **fields)
    assert message in str(raised.value)


def test_paths_of_an_entry_resolve_beside_the_job_file(tmp_path):
    (tmp_path / "local").mkdir()
    tree = {"kind": "serve", "name": "e", "engine": "native", "models": [A, B | {"model": {"source": "local"}}]}
    (tmp_path / "job.yaml").write_text(json.dumps(tree))
    jobs = load(tmp_path / "job.yaml", "models.1.autoscaling.min_replicas=0").split()
    assert (jobs["b"].model.source, jobs["b"].autoscaling.min_replicas) == (str(tmp_path / "local"), 0)


def test_each_model_has_the_plan_that_it_would_have_alone(job):
    plans = prepare_models(job)
    assert [(plan.model_name, plan.min_replicas) for plan in plans.values()] == [("a", 1), ("b", 0)]
    assert plans["a"].digest != plans["b"].digest
    assert plans["a"] == prepare_endpoint(job.split()["a"])
    with pytest.raises(ArtifactError, match=r"models\.1 \(`b`\): artifact `faq`: unknown name"):
        prepare_models(job.changed({"models.1.adapters": FAQ["adapters"]}))


def test_update_resolves_only_the_changed_models(job, tmp_path):
    before = prepare_models(job)
    registry = Artifacts(open_store(job.storage))
    newer = registry.register("full", tiny_model_folder(tmp_path / "c", seed=2), base={}, kind="model")
    registry.promote(newer.ref, "production")
    shutil.rmtree(tmp_path / "a")
    scaled = job.changed({"models.1.autoscaling.min_replicas": 1, "http.page": False})
    after = prepare_models(scaled, previous=(job, before))
    assert [plan.for_engines for plan in after.values()] == [plan.for_engines for plan in before.values()]
    assert (after["b"].min_replicas, after["a"].page) == (1, False)
    moved = prepare_models(job.changed({"models.1.model.source": f"artifact:{newer.ref}"}), previous=(job, before))
    assert moved["a"] == before["a"] and moved["b"].digest != before["b"].digest


def test_check_reports_each_model_and_their_sum(job):
    report = check_serve(
        job.changed({"models.0.engine": {"name": "native", "max_length": 128}}), cluster=False, examples=0
    )
    a, b = (report.value["models"][name]["memory_bytes"] for name in "ab")
    assert a["cache"] > b["cache"] and report.value["total"] == {"memory_bytes": a["total"] + b["total"], "gpus": 0}
    assert [line.split()[1] for line in report.lines if line.startswith("serve")] == ["a,", "b,"]
    assert "for 2 replica(s)" in report.lines[-1] and report.value["warnings"] == []


def test_total_warns_if_the_models_do_not_fit_together():
    job = decode_models(A, B, A | {"name": "c", "resources": {"gpus_per_worker": 2}})
    job = job.changed({"resources.gpus_per_worker": 0})
    check = {"workers": 2, "memory_bytes": {"total": 30}, "machines": [{"name": "m", "memory_bytes": 100, "gpus": 3}]}
    value, lines = describe_total(job, dict.fromkeys("abc", check))
    assert value["total"] == {"memory_bytes": 120, "gpus": 4}
    assert len(value["warnings"]) == 2 and "4 GPU(s) of 3 GPU(s)" in lines[-1]
