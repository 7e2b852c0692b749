"""Embedders and a reranker on Ray Serve."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import httpx
import pytest

from lmray.data.question import Question
from lmray.data.tokenization.decisions import pose_question
from lmray.job import ServeJob
from lmray.models.loading.source import find_model
from lmray.models.loading.tokenizer import load_tokenizer
from lmray.on_ray.serve.endpoint import serve
from lmray.scheduling.autoscaling import PRESETS
from lmray.serve.promotion import promote_version
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.listening import free_port
from lmray.testing.tiny import tiny_adapter_folder
from lmray.testing.waiting import wait_until
from tests.on_ray.endpoints import replica_actors
from tests.pooling_models import (
    HUB_MODELS,
    add_head,
    assert_serves_as_theirs,
    decide_as_theirs,
    find_hub_folders,
    save_model,
)

pytestmark = pytest.mark.slow


@pytest.fixture(scope="session")
def folders():
    return find_hub_folders()


def test_outputs_equal_those_of_sentence_transformers_also_from_zero(folders, ray_cluster, tmp_path, monkeypatch):
    monkeypatch.setitem(PRESETS, "fast", replace(PRESETS["fast"], downscale_delay_s=10.0, look_back_period_s=1.0))
    models = [{"name": name, "model": {"source": str(folders[name]), "dtype": "float32"}} for name in HUB_MODELS]
    models[-1]["autoscaling"] = {"min_replicas": 0, "max_replicas": 1, "preset": "fast"}
    fields = {"name": "search", "storage": str(tmp_path), "http": {"port": free_port()}}
    fields |= {"resources": {"cpus_per_worker": 1}, "autoscaling": {"max_replicas": 1}}
    job = ServeJob.model_validate(fields | {"models": models})
    with serve(job) as service:
        wait_until(lambda: not replica_actors(job, "reranker"), "the reranker to scale to zero")
        assert_serves_as_theirs(service.url, folders)


def test_app_is_answered_while_an_embedder_replaces_a_language_model_and_back(tiny_model, ray_cluster, tmp_path):
    registry = Artifacts(open_store(str(tmp_path / "store")))
    adapter = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
    question = pose_question(load_tokenizer(tiny_model), Question("Which team?", ("billing", "cards", "other")))
    question.save(adapter)
    base = {"source": str(tiny_model), "digest": find_model(str(tiny_model)).digest}
    language_model = registry.register("router", adapter, base=base)
    folder = add_head(save_model(tmp_path / "embedder", "encoder"))
    embedder = registry.register("router", folder, base={}, kind="model")
    registry.promote(language_model.ref, "production")

    fields = {"name": "desk", "storage": registry.store.location, "http": {"port": free_port()}}
    fields |= {"model": {"source": "artifact:router@production", "dtype": "float32"}}
    fields |= {"engine": {"name": "best_available"}}
    fields |= {"adapters": [{"artifact": "router", "stage": "production"}]}
    fields |= {"resources": {"cpus_per_worker": 1}, "autoscaling": {"max_replicas": 1}}
    body = {"model": "router", "input": "card fee", "questions": [question.to_request()]}
    probabilities = {}

    with serve(ServeJob.model_validate(fields)) as service, httpx.Client(timeout=300, trust_env=False) as client:

        def is_answered_by(version: Artifact) -> bool:
            response = client.post(f"{service.url}/v1/decisions", json=body)
            assert response.status_code == 200, response.text
            found = [one["probability"] for one in response.json()["answers"][0]["probabilities"]]
            answering = response.headers["x-lmray-version"]
            assert found == pytest.approx(probabilities.setdefault(answering, found), abs=1e-5)
            return version.id.startswith(answering)

        assert is_answered_by(language_model)
        for version in (embedder, language_model):
            assert not promote_version(registry, version.ref, "production").warnings
            wait_until(partial(is_answered_by, version), f"{version.ref} to answer", timeout_s=300)
    assert probabilities[embedder.id[:12]] == pytest.approx(decide_as_theirs(folder, ["card fee"])[0], abs=1e-5)
