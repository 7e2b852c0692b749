"""What an endpoint starts with after its stages have moved to versions that it cannot serve."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Any

import pytest

from lmray.errors import ArtifactError, CapacityError, CheckpointError, RemoteError
from lmray.job import ServeJob
from lmray.models.loading.source import find_model
from lmray.on_ray.serve import preflight
from lmray.serve.fallbacks import keep_planned_models
from lmray.serve.fleet.rolling_update import EndpointState, RollingUpdater
from lmray.serve.fleet.stages import record_last_served
from lmray.serve.last_served import LastServed, read_last_served, write_last_adapters
from lmray.serve.plan import ServePlan
from lmray.serve.prepare import plan_promotion, prepare_models
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from tests.unit.serve.deployments import FakeDeployments, merging_job, serving_of, with_models

pytestmark = pytest.mark.integration


class Registry:
    """Promotes real versions to production."""

    def __init__(self, root: Path, base: Path):
        self.root = root
        self.base = base
        self.store = open_store(str(root / "store"))
        self.artifacts = Artifacts(self.store)
        self.seed = 0

    def promote(self, name: str, kind: str = "adapter") -> Artifact:
        self.seed += 1
        folder = self.root / str(self.seed)
        if kind in ("model", "broken"):
            tiny_model_folder(folder, seed=self.seed)
            if kind == "broken":
                (folder / "config.json").write_text("{")
            version = self.artifacts.register(name, folder, base={}, kind="model")
        else:
            tiny_adapter_folder(self.base, folder, seed=self.seed)
            digest = find_model(str(self.base)).digest if kind == "adapter" else "f" * 64
            version = self.artifacts.register(name, folder, base={"source": str(self.base), "digest": digest})
        return self.artifacts.promote(version.ref, "production")

    def make_job(self, *adapters: str, merged: bool = False, **sources: str) -> ServeJob:
        served = [{"artifact": name, "stage": "production", "merged": merged} for name in adapters]
        models: list[Any] = [{"name": "base", "model": {"source": str(self.base)}, "adapters": served}]
        models += [{"name": name, "model": {"source": source}} for name, source in sources.items()]
        tree = {"name": "e", "models": models, "engine": {"name": "native", "max_length": 64}}
        return ServeJob.model_validate(tree | {"storage": self.store.location})


@pytest.fixture
def registry(tmp_path, tiny_model) -> Registry:
    return Registry(tmp_path, tiny_model)


def start(job: ServeJob, **options: Any) -> dict[str, ServePlan]:
    plans = prepare_models(job, is_running=True, **options)
    record_last_served(EndpointState(keep_planned_models(job, plans), plans, dict.fromkeys(plans, 1)))
    return plans


@pytest.mark.parametrize("merged", [False, True])
def test_resume_without_a_record_goes_by_the_history_but_a_first_submission_fails(registry, merged):
    registry.promote("faq")
    registry.promote("faq")
    registry.promote("other")
    registry.promote("full", "model")
    job = registry.make_job("faq", "other", merged=merged, full="artifact:full@production")
    running = prepare_models(job, is_running=True)

    registry.promote("faq", "model")
    registry.promote("faq", "adapter of another base")
    registry.promote("full", "broken")
    with pytest.raises(ArtifactError, match="faq@"):
        start(job)
    assert start(job, is_resumed=True) == running


def test_recorded_adapter_outlasts_a_resume_and_an_update_but_excuses_no_typo(registry):
    served = registry.promote("faq")
    job = registry.make_job("faq")
    running = start(job)
    write_last_adapters(registry.store, "e", [LastServed("base:faq", "faq@production", served.ref)])

    registry.promote("faq")  # while the endpoint is down
    registry.promote("faq", "model")
    assert start(job, is_resumed=True) == running
    updated = start(job.changed({"engine.max_length": 32}), previous=(job, running))
    assert updated["base"].adapters == {"faq": served.id}
    with pytest.raises(ArtifactError, match="typo"):
        start(registry.make_job("faq", "typo"))

    registry.artifacts.withdraw("faq", "production")
    with pytest.raises(ArtifactError, match="faq@production"):
        start(job)


def test_resume_leaves_out_what_is_broken_until_an_update_finds_it_mended(registry):
    registry.promote("faq", "model")
    registry.promote("other")
    job = registry.make_job("faq", "other", merged=True, full="artifact:full@production")
    plans = start(job, is_resumed=True)
    assert (list(plans), list(plans["base"].merged)) == (["base"], ["other"])
    causes = dict(plans["base"].unavailable)
    assert "is a model" in causes["faq"] and "unknown name" in causes["full"]

    reduced = keep_planned_models(job, plans)
    promoted = plan_promotion(reduced, plans, "other", f"artifact:{registry.promote('other').ref}")
    assert dict(promoted["base"].unavailable) == causes

    registry.promote("faq")
    registry.promote("full", "model")
    assert start(job, previous=(reduced, plans)) == start(job)


@pytest.mark.parametrize("content", [b"", b"{}", b'[{"model": "full", "follows": "full", "version": 1}]'])
def test_corrupt_record_stops_only_the_models_that_need_it(registry, content):
    registry.promote("full", "model")
    registry.store.put("endpoints/e/last-served.json", content)
    with pytest.raises(ArtifactError, match="corrupt"):
        read_last_served(registry.store, "e")

    [plan] = start(registry.make_job(full="artifact:full@production"), is_resumed=True).values()
    assert "last-served.json" in dict(plan.unavailable)["full"]


def test_model_that_is_down_keeps_its_place_in_the_record(registry):
    served = {registry.promote(name, "model").ref for name in ("one", "two")}
    job = registry.make_job(one="artifact:one@production", two="artifact:two@production")
    start(job)
    [key] = registry.store.list("artifacts/two/versions")
    registry.store.put(key, b"{")
    assert list(start(job, is_resumed=True)) == ["base", "one"]
    assert {model.version for model in read_last_served(registry.store, "e")} == served


@pytest.mark.parametrize("name", ["faq", "full"])
def test_outage_of_the_store_fails_a_resume_and_changes_no_version(registry, monkeypatch, name):
    kinds = {"faq": "adapter", "full": "model"}
    for one, kind in kinds.items():
        registry.promote(one, kind)
    job = registry.make_job("faq", full="artifact:full@production")
    start(job)
    registry.promote(name, kinds[name])
    get = type(registry.store).get
    pending = []

    def fail_once(store, key):
        if pending and key.startswith(f"artifacts/{name}/versions/"):
            raise pending.pop()
        return get(store, key)

    monkeypatch.setattr(type(registry.store), "get", fail_once)
    for error in (
        OSError(errno.ESTALE, "Stale file handle", str(registry.store.root / "artifacts")),
        CheckpointError("reading a record", "failed for 10 min"),
        CapacityError(registry.store.location, "access denied"),
    ):
        pending.append(error)
        with pytest.raises(type(error)):
            start(job, is_resumed=True)


def test_job_that_initializes_its_stages_resumes_without_a_damaged_artifact(registry, monkeypatch):
    served = registry.promote("faq")
    registry.promote("other")
    job = registry.make_job("faq", "other").changed({"initialize_stages": True})
    registry.store.put("artifacts/other/stages.json", b"{")

    monkeypatch.setattr(preflight, "_is_resumed", lambda: True)
    with preflight.start_preflight(job, is_running=True) as plans:
        assert plans.result()["base"].adapters == {"faq": served.id}


def test_resume_needs_the_replicas_of_only_one_model(tmp_path):
    deployments = FakeDeployments()
    rollout = RollingUpdater(deployments, serving_of(merging_job(str(tmp_path))), ended=lambda: False)
    deployments.fails = {"fn@1"}
    with pytest.raises(RemoteError):
        rollout.start()

    rollout.start(needs_all=False)
    deployments.given_up = {"fn"}
    assert rollout.restart_if_given_up("fn")

    deployments.fails.add("tiny")
    with pytest.raises(RemoteError):
        rollout.start(needs_all=False)


def test_update_resolves_a_model_again_only_while_it_has_not_started(tmp_path):
    deployments = FakeDeployments()
    job = with_models(merging_job(str(tmp_path)), good="a", bad="b")
    rollout = RollingUpdater(deployments, serving_of(job), ended=lambda: False)
    deployments.fails = {"b"}
    rollout.start(needs_all=False)
    deployments.num_replicas = {"a": 0, "b": 0}
    assert list(rollout.list_kept_plans()) == ["good"]

    deployments.num_replicas["b"] = 1
    assert list(rollout.list_kept_plans()) == ["good", "bad"]
