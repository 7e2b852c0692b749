"""`lmray.list_versions`, `compare` and `rollback` do what their commands do, here and through a cluster."""

from __future__ import annotations

import json
import re
from pathlib import Path
from types import SimpleNamespace

import pandas as pd
import pytest

import lmray
from lmray.api.location import Location
from lmray.context import Result
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.models.loading.source import find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.audit.log import AuditLog
from lmray.store.storage.store import open_store
from lmray.testing.jobs import tiny_rows
from lmray.testing.tiny import tiny_adapter_folder
from tests.unit.cli.test_evaluate import local_jobs  # noqa: F401  a fixture
from tests.unit.cli.test_remote import URL, cluster  # noqa: F401  a fixture


@pytest.fixture(params=["here", "cluster"])
def place(request, cluster, tmp_path):  # noqa: F811
    """A store that is no machine's default, and the arguments that reach it."""
    store = tmp_path / "team"
    arguments = {"store": store, "address": URL if request.param == "cluster" else None}
    return SimpleNamespace(registry=Artifacts(open_store(str(store))), arguments=arguments)


def register(registry, folder, name, accuracy=None):
    folder.mkdir()
    (folder / "adapter_config.json").write_text(json.dumps({"folder": folder.name}))
    metrics = {} if accuracy is None else {"eval.loss": 2.0, "eval.accuracy": accuracy}
    origin = {"score_digests": {"eval.accuracy": "c34054"}}
    return registry.register(name, folder, base={}, metrics=metrics, origin=origin)


def test_versions_are_listed_and_rolled_back(place, tmp_path, monkeypatch):
    first = register(place.registry, tmp_path / "1", "faq", 0.0)
    second = register(place.registry, tmp_path / "2", "faq")
    register(place.registry, tmp_path / "3", "other")
    for version, stage in ((first, "production"), (second, "production"), (second, "staging")):
        place.registry.promote(version.ref, stage)
    monkeypatch.setattr("lmray.store.artifacts.overview.list_served_versions", lambda store: {second.ref: ["desk"]})

    old, new = lmray.list_versions("faq", **place.arguments)
    assert (old.artifact, old.stages, old.metric, old.score, old.rows) == (first.ref, (), "eval.accuracy", 0, "c34054")
    assert (new.stages, new.score, new.endpoints) == (("production", "staging"), None, ("desk",))
    assert len(pd.DataFrame(lmray.list_versions(**place.arguments))) == 3

    assert lmray.rollback("faq", "production", **place.arguments) == first.ref
    assert place.registry.stages("faq") == {"production": first.id, "staging": second.id}
    assert next(iter(AuditLog(place.registry.store).read(newest_first=True))).action == "artifact.rollback"


def test_a_wrong_name_or_stage_is_named(place, tmp_path):
    register(place.registry, tmp_path / "1", "faq")
    cases = [
        ("fag", "production", "did you mean `faq`"),
        ("faq@production", "production", "leave out `@production`"),
        ("faq", "prod", "candidate, staging, production"),
        ("faq", "staging", "no previous version"),
    ]
    for name, stage, expected in cases:
        with pytest.raises(ArtifactError, match=expected):
            lmray.rollback(name, stage, **place.arguments)
    with pytest.raises(ArtifactError, match="did you mean `faq`"):
        lmray.list_versions("fag", **place.arguments)


def test_a_damaged_version_is_rolled_back_with_the_warnings(tmp_path, monkeypatch, caplog):
    registry = Artifacts(open_store())
    good = register(registry, tmp_path / "1", "faq")
    bad = register(registry, tmp_path / "2", "faq")
    registry.promote(good.ref, "production")
    registry.promote(bad.ref, "production")
    registry.store.put(f"artifacts/faq/versions/{bad.id}.json", b"{")
    monkeypatch.setattr("lmray.serve.promotion_warnings.list_promotion_warnings", lambda *_: ["desk cannot follow"])

    assert lmray.rollback("faq", "production") == good.ref
    assert "desk cannot follow" in caplog.text


def test_the_errors_of_a_comparison_name_its_arguments(place):
    with pytest.raises(ConfigError, match=r"(^|: )data: none given[\s\S]*`data='FILE'`"):
        lmray.compare("base", model="a/b", **place.arguments)
    with pytest.raises(ConfigError, match=r"data=rows.*\.artifact"):
        lmray.compare(Result("succeeded", "run"), data="rows.csv", **place.arguments)


def register_adapters(registry, model, tmp_path):
    for seed in (0, 1):
        folder = tiny_adapter_folder(model, tmp_path / f"adapter-{seed}", seed=seed)
        (folder / "README.md").unlink(missing_ok=True)
        version = registry.register("faq", folder, base={"source": str(model), "digest": find_model(str(model)).digest})
        if seed == 0:
            registry.promote(version.ref, "production")


def test_rows_in_memory_get_the_commands_scores(cli, local_jobs, tiny_model, tmp_path):  # noqa: F811
    store = tmp_path / "team"
    register_adapters(Artifacts(open_store(str(store))), tiny_model, tmp_path)
    frame = pd.DataFrame(tiny_rows()[:4]).rename(columns={"prompt": "in", "completion": "out"})
    frame.to_csv(tmp_path / "new.csv", index=False)

    mapping = {"prompt": "in", "completion": "out"}
    result = lmray.compare("faq@production", "faq", data=frame, tasks=["loss"], mapping=mapping, store=store)
    assert result.location == Location.here(str(store)) and Path(result.run).is_relative_to(store)
    assert len(result.read_errors()) == 4 and result.details["deltas"]["faq"]["eval.loss"]["delta"] != 0

    options = ["--data", tmp_path / "new.csv", "--tasks", "loss", "--mapping", "prompt=in,completion=out"]
    printed = cli("evaluate", "faq@production", "faq", *options, "--store", store, "--json")
    assert json.loads(printed.out)["details"]["deltas"] == result.details["deltas"]
    assert cli("evaluate", "--review", "missing", "--store", store).err.count(str(store)) == 1


def test_a_long_row_is_named_with_a_hint_that_works(local_jobs, tiny_model):  # noqa: F811
    frame = pd.DataFrame({"prompt": ["short", "beyond the context " * 2000], "completion": ["a", "b"]}, index=[10, 30])
    with pytest.raises(DataError, match="row 30 of the DataFrame") as refused:
        lmray.compare("base", model=tiny_model, data=frame, tasks="loss")

    (word,) = re.findall(r'`"(.+?)"` after the targets', refused.value.hint)
    assert lmray.compare("base", word, model=tiny_model, data=frame, tasks="loss").status == "succeeded"


def test_a_cluster_queues_the_comparison_with_the_rows(cluster, tiny_model, tmp_path, monkeypatch):  # noqa: F811
    store = tmp_path / "team"
    register_adapters(Artifacts(open_store(str(store))), tiny_model, tmp_path)
    queued = {}

    def submit(job, *, upload):
        queued["evaluate-1"] = job, upload, Path(job.data.train[0].source).read_text()
        return SimpleNamespace(id="evaluate-1")

    monkeypatch.setattr("lmray.on_ray.jobs.submission.submit", submit)
    monkeypatch.setattr("lmray.on_ray.jobs.client.connect", lambda address: address)
    monkeypatch.setattr("lmray.on_ray.jobs.submission.Run.result", lambda run: Result("succeeded", run.id))
    rows = [{"in": "請求", "out": "b"}]
    mapping = {"prompt": "in", "completion": "out"}

    result = lmray.compare(
        "faq@production", "faq", data=rows, tasks=["loss", "f1"], mapping=mapping, gpus=1, address=URL, store=store
    )

    job, upload, text = queued[result.run]
    assert upload and json.loads(text) == rows[0]
    assert [task.name for task in job.evaluate.tasks] == ["loss", "f1"] and job.resources.gpus_per_worker == 1
    assert job.storage == str(store) and len(job.unseen_by) == 2
    assert result.location == Location(URL, str(store))
