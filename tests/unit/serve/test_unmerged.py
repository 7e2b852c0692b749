"""The name in a generated job follows its stage through adapters and full models, on one group of replicas."""

from __future__ import annotations

import pickle
import sys
import threading

import pytest
import yaml
from peft import LoraConfig, get_peft_model

from lmray.data.question import PosedQuestion
from lmray.errors import ConfigError
from lmray.job import ServeJob
from lmray.models.loading.load import load_model
from lmray.models.loading.source import find_model
from lmray.new.serve import scaffold_serve_job
from lmray.scheduling.queue import Cluster, NodeSpec
from lmray.serve.first_promotion import initialize_stages
from lmray.serve.fleet.rolling_update import EndpointState, RollingUpdater
from lmray.serve.fleet.served_versions import ServedVersions
from lmray.serve.fleet.stages import StageFollower, record_last_served
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.prepare import plan_promotion, prepare_models
from lmray.serve.promotion_warnings import list_promotion_warnings
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.leases import LeaseHolder
from lmray.store.artifacts.verdicts import Verdict, record_verdict
from lmray.store.storage.store import open_store
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from tests.pooling_models import add_head, save_model
from tests.unit.serve.deployments import FakeDeployments


class Endpoint:
    """The driver of a generated job, on fake deployments."""

    def __init__(self, *names: str, max_replicas: int = 1, changes: dict | None = None):
        job = ServeJob.model_validate(yaml.safe_load(scaffold_serve_job(names, name="endpoint").text))
        job = job.changed(changes or {})
        self.job = job.changed({"autoscaling.max_replicas": max_replicas}).resolve_gpus(Cluster((NodeSpec(2),)))
        initialize_stages(self.job)
        plans = prepare_models(self.job, is_running=True)
        self.deployments = FakeDeployments()
        serving = EndpointState(self.job, plans, dict.fromkeys(plans, 1))
        self.rollout = RollingUpdater(self.deployments, serving, ended=lambda: False)
        self.rollout.start()
        self.follower = StageFollower(self.rollout, threading.Event())

    def promote(self, version: Artifact) -> None:
        Artifacts(open_store()).promote(version.ref, "production")
        self.deployments.done.clear()
        self.follower.poll()

    def promote_with_warnings(self, version: Artifact) -> list[str]:
        """What `lmray artifacts promote` says, from the leases of this endpoint."""
        store = open_store()
        plans = list(self.rollout.serving.plans.values())
        catalogs = [AdapterCatalog(store, plan.served, plan.adapter_requirements) for plan in plans]
        for catalog in catalogs:
            catalog.refresh()
        versions = ServedVersions(plans, catalogs, lambda adapters: None)
        versions.poll()
        driver = LeaseHolder(store, self.job.name, "driver")
        driver.hold([version.ref], [f"{version.name}@production"])

        self.promote(version)
        warnings = list_promotion_warnings(Artifacts(store), version, "production")
        versions.stop()
        driver.release()
        return warnings

    def get_served_ref(self) -> str:
        [group] = [group for group in self.rollout.serving.list_groups() if group.followed_name == "router"]
        return group.followed_source.removeprefix("artifact:")

    def describe(self) -> dict[str, tuple[str, dict[str, str]]]:
        return {group.name: (group.plan.source, group.plan.adapters) for group in self.rollout.serving.list_groups()}


@pytest.fixture
def train(tmp_path, tiny_model):
    def train(seed: int, source: str = str(tiny_model), name: str = "router") -> Artifact:
        base = find_model(source)
        folder = tiny_adapter_folder(base.folder, tmp_path / f"adapter-{seed}", seed=seed)
        return Artifacts(open_store()).register(name, folder, base={"source": base.source, "digest": base.digest})

    return train


@pytest.fixture
def pruned(tmp_path) -> Artifact:
    folder = tiny_model_folder(tmp_path / "pruned", intermediate_size=32)
    return Artifacts(open_store()).register("router", folder, base={}, kind="model")


def test_full_model_takes_the_place_of_the_base_model_until_the_rollback(train, pruned, tiny_model):
    first = train(1)
    endpoint = Endpoint()
    unmerged = {tiny_model.name: (str(tiny_model), {"router": first.id})}
    assert endpoint.describe() == unmerged

    endpoint.promote(pruned)
    assert endpoint.describe() == {"router": (f"artifact:{pruned.ref}", {})}
    assert len(endpoint.deployments.running) == 2, "one group of replicas, and the gateways"

    Artifacts(open_store()).rollback("router", "production")
    endpoint.follower.poll()
    assert endpoint.describe() == unmerged and not endpoint.follower.errors


def test_adapter_replaces_replicas_only_if_it_has_another_base_model(train, pruned, tiny_model):
    train(1)
    endpoint = Endpoint()

    second = train(2)
    endpoint.promote(second)
    assert endpoint.deployments.done == []
    assert endpoint.describe() == {tiny_model.name: (str(tiny_model), {"router": second.id})}

    on_pruned = train(3, f"artifact:{pruned.ref}")
    endpoint.promote(on_pruned)
    assert endpoint.describe() == {"router/base": (f"artifact:{pruned.ref}", {"router": on_pruned.id})}


def test_dense_model_of_a_pruning_sweep_is_not_served_unasked(train, tiny_model):
    registry = Artifacts(open_store())
    first = registry.promote(train(1).ref, "production")
    dense = train(2, name="router-sizes-dense")
    registry.register("router", tiny_model, base={}, kind="model", parents=(dense.ref,))

    assert Endpoint().describe() == {tiny_model.name: (str(tiny_model), {"router": first.id})}


def test_adapter_that_no_engine_loads_is_merged(train, tiny_model, tmp_path):
    first = train(1)
    endpoint = Endpoint()
    config = LoraConfig(target_modules=["q_proj"], task_type="CAUSAL_LM", use_dora=True)
    get_peft_model(load_model(tiny_model, "float32"), config).save_pretrained(tmp_path / "dora")
    (tmp_path / "dora" / "README.md").unlink()
    dora = Artifacts(open_store()).register("router", tmp_path / "dora", base=first.base)

    endpoint.promote(dora)

    assert endpoint.describe() == {"router": (f"artifact:{dora.ref}", {})}


def test_adapter_outlasts_a_full_model_that_does_not_start_also_after_a_resume(train, pruned):
    first = train(1)
    endpoint = Endpoint()
    endpoint.deployments.fails.add(f"artifact:{pruned.ref}")

    endpoint.promote(pruned)
    [error] = endpoint.follower.errors.values()
    assert first.ref in error and pruned.ref in error

    record_last_served(endpoint.rollout.serving)
    [plan] = prepare_models(endpoint.job, is_running=True, is_resumed=True).values()
    assert plan.adapters == {"router": first.id} and plan.served == endpoint.job.adapters


def test_pruned_model_is_served_beside_adapters_that_share_their_base_model(train, pruned, tiny_model):
    shared = {name: train(seed, name=name).id for seed, name in enumerate(("faq", "spam"))}
    endpoint = Endpoint("router", "faq", "spam")
    assert endpoint.describe() == {"router": (f"artifact:{pruned.ref}", {}), "faq/base": (str(tiny_model), shared)}

    adapter = train(5)
    endpoint.promote(adapter)
    assert endpoint.describe()["router/base"] == (str(tiny_model), {"router": adapter.id})


def test_full_model_starts_with_as_many_replicas_as_the_adapter_had(train, pruned, tiny_model):
    train(1)
    endpoint = Endpoint(max_replicas=4)
    endpoint.deployments.num_replicas[str(tiny_model)] = 3

    endpoint.promote(pruned)

    assert endpoint.deployments.done[0] == f"artifact:{pruned.ref} x4, starting with 3"


def test_adapter_planned_in_a_child_process_redeploys_nothing(train, pruned):
    train(1, name="faq")
    endpoint = Endpoint("faq", pruned.ref)
    second = Artifacts(open_store()).promote(train(2, name="faq").ref, "production")
    serving = endpoint.rollout.serving
    plans = plan_promotion(endpoint.job, serving.plans, "faq/base", f"artifact:{second.ref}")
    endpoint.deployments.done.clear()

    endpoint.rollout.replace(serving, "faq/base", pickle.loads(pickle.dumps(plans)))

    assert endpoint.deployments.done == [] and endpoint.describe()["faq/base"][1] == {"faq": second.id}


def test_generated_job_promotes_neither_a_refused_version_nor_a_colleagues_unless_named(train, monkeypatch):
    registry = Artifacts(open_store())
    owners = {"theirs": "user:bob", "submitted": "job:1", "refused": "user:alice", "mine": "user:alice"}
    for seed, (name, owner) in enumerate(owners.items()):
        monkeypatch.setenv("LMRAY_ACTOR", owner)
        train(seed, name=name)
    record_verdict(registry.store, registry.find("refused").ref, Verdict("release", "evaluate", passed=False))

    [(_, adapters)] = Endpoint().describe().values()
    assert adapters.keys() == owners.keys()
    assert set(filter(registry.stages, owners)) == {"submitted", "mine"}

    Endpoint("theirs", "refused")
    assert set(filter(registry.stages, owners)) == {"submitted", "mine", "theirs"}


@pytest.fixture
def embed(tmp_path):
    def embed(seed: int, *, max_length: int | None = 32) -> Artifact:
        """Without `max_length`, it has no head."""
        folder = save_model(tmp_path / f"embedder-{seed}", "encoder", seed=seed)
        modules = folder / "modules.json"
        modules.write_text(modules.read_text() + "\n" * seed)  # so that the store holds one for each version
        if max_length is not None:
            add_head(folder, max_length=max_length)
        return Artifacts(open_store()).register("router", folder, base={}, kind="model")

    return embed


@pytest.fixture
def deciders(tmp_path, tiny_model) -> list[Artifact]:
    """An adapter and a full model that have the question of `add_head`."""
    question = PosedQuestion("Which team?", ("billing", "cards", "other"), ("A", "B", "C"), "Which team?")
    adapter = tiny_adapter_folder(tiny_model, tmp_path / "deciding-adapter", seed=1)
    full = tiny_model_folder(tmp_path / "deciding-model", intermediate_size=32)
    question.save(adapter)
    question.save(full)

    registry = Artifacts(open_store())
    base = {"source": str(tiny_model), "digest": find_model(str(tiny_model)).digest}
    return [registry.register("router", adapter, base=base), registry.register("router", full, base={}, kind="model")]


@pytest.mark.integration
@pytest.mark.parametrize("changes", [{}, {"engine": "native"}])
def test_embedders_with_a_head_and_language_models_replace_each_other(changes, embed, deciders):
    adapter, full = deciders
    first = embed(1)
    endpoint = Endpoint("router", changes=changes)
    assert endpoint.get_served_ref() == first.ref

    for version in (adapter, embed(2), first, full, first):
        assert endpoint.promote_with_warnings(version) == []
        assert endpoint.get_served_ref() == version.ref

    kept, changed_call = endpoint.promote_with_warnings(embed(3, max_length=None))
    assert "without a head" in kept and "/v1/embeddings" in changed_call
    assert endpoint.get_served_ref() == first.ref


@pytest.mark.integration
@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"engine": {"name": "native", "max_prefill_tokens": 64}}, "engine.max_prefill_tokens"),
        ({"engine.max_length": 128}, "engine.max_length"),
        ({"adapters": [{"artifact": "router", "stage": "production", "canary": {}}]}, "adapters.0.canary"),
    ],
)
def test_job_for_one_kind_keeps_its_version_and_the_promotion_says_so(changes, field, embed, deciders):
    adapter, _ = deciders
    Artifacts(open_store()).promote(adapter.ref, "production")
    endpoint = Endpoint("router", changes=changes)
    embedder = embed(1)

    [warning] = endpoint.promote_with_warnings(embedder)
    assert field in warning and "lmray endpoints update CONFIG" in warning
    assert endpoint.get_served_ref() == adapter.ref and field in endpoint.follower.errors.popitem()[1]

    previous = (endpoint.job, endpoint.rollout.serving.plans)
    [updated] = prepare_models(Endpoint("router@production").job, is_running=True, previous=previous).values()
    assert updated.source == f"artifact:{embedder.ref}"


@pytest.mark.integration
def test_embedder_gets_no_canary_and_no_version_with_longer_inputs_than_its_engine_takes(embed, monkeypatch):
    first = embed(1)
    endpoint = Endpoint("router", changes={"engine.max_length": 32})
    longer = embed(2, max_length=40)
    with monkeypatch.context() as client:
        client.setitem(sys.modules, "lmray.models.pooling.head", None)  # it needs NumPy
        [warning] = endpoint.promote_with_warnings(longer)
    assert "engine.max_length=40" in warning and endpoint.get_served_ref() == first.ref

    with pytest.raises(ConfigError, match="no canary"):
        Endpoint("router", changes={"adapters": [{"artifact": "router", "stage": "production", "canary": {}}]})


@pytest.mark.integration
def test_fine_tuning_binds_only_its_base_models(embed, deciders, tiny_model):
    adapter, _ = deciders
    registry = Artifacts(open_store())
    registry.register("chat", tiny_model, base={}, kind="model")
    registry.promote(adapter.ref, "production")
    endpoint = Endpoint("router", "chat", changes={"fine_tuning": {}})
    embedder = embed(1)
    [warning] = endpoint.promote_with_warnings(embedder)
    assert "fine_tuning.base_models" in warning and endpoint.get_served_ref() == adapter.ref

    # The update that the hint asks for keeps both plans.
    serving = endpoint.rollout.serving
    job = endpoint.job.changed({"fine_tuning.base_models": ["chat"]})
    plans = prepare_models(job, is_running=True, previous=(serving.job, serving.plans))
    endpoint.rollout.update(EndpointState(job, plans, serving.num_cpus))
    endpoint.follower.forget_failures()
    for version in (embedder, adapter):
        assert endpoint.promote_with_warnings(version) == []
        assert endpoint.get_served_ref() == version.ref


@pytest.mark.integration
@pytest.mark.parametrize("max_length", [None, 32])
def test_damaged_embedder_does_not_block_its_replacement(max_length, embed):
    first = embed(1, max_length=max_length)
    endpoint = Endpoint("router", changes={"model": "artifact:router@production"})
    second = embed(2, max_length=max_length)
    damaged = first.files["modules.json"]["sha256"]
    assert damaged != second.files["modules.json"]["sha256"]
    open_store().remove(f"objects/{damaged}")

    assert endpoint.promote_with_warnings(second) == []
    assert endpoint.get_served_ref() == second.ref


@pytest.mark.integration
def test_promotion_says_that_an_embedders_engine_has_no_room_for_an_adapter(embed, deciders):
    first = embed(1)
    endpoint = Endpoint("router", changes={"engine.max_adapters": 0, "adapters": "router@production"})
    [warning] = endpoint.promote_with_warnings(deciders[0])
    assert "engine.max_adapters" in warning and endpoint.get_served_ref() == first.ref
