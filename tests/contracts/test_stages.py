"""A stage means the same for every kind of model. Plans, gateways and engines are real; only Ray Serve is not."""

from __future__ import annotations

import asyncio
import shutil
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import pytest

from lmray.errors import ArtifactError
from lmray.job import ServeJob
from lmray.launcher.removal.artifacts import plan_removal
from lmray.models.exporting.gguf_writer import write_gguf
from lmray.models.loading.source import find_model
from lmray.serve.fleet.rolling_update import EndpointState, ReplicaGroup, RollingUpdater
from lmray.serve.fleet.served_versions import ServedVersions
from lmray.serve.fleet.stages import StageFollower, record_last_served
from lmray.serve.http.build import ModelReplicas
from lmray.serve.keys import requires_key
from lmray.serve.prepare import plan_promotion, prepare_models
from lmray.store.artifacts.artifact import GGUF_FILE, Artifacts
from lmray.store.storage.store import open_store
from lmray.teams.app import build_endpoint_app
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from tests.pooling_models import save_model
from tests.unit.serve.deployments import FakeDeployments, name_of
from tests.unit.teams.endpoints import LocalReplica

pytestmark = pytest.mark.integration
ADAPTERS = ("adapter", "merged", "adapter as the model")
SLOW_KINDS = (*ADAPTERS, "full", "quantized", "reranker")
KINDS = ("pruned", "embedder", *(pytest.param(kind, marks=pytest.mark.slow) for kind in SLOW_KINDS))
HEADER = "x-lmray-version"


def save_version(kind: str, folder: Path, base: Path, seed: int) -> Path:
    """The second version differs from the first in all that its kind allows."""
    if kind in ADAPTERS:
        return tiny_adapter_folder(base, folder, seed=seed)
    if kind == "embedder":
        return save_model(folder, ("encoder", "decoder")[seed])  # another architecture, tokenizer and pooling
    if kind == "reranker":
        return save_model(folder, "reranker", seed=seed)

    sizes = {"num_hidden_layers": 1, "intermediate_size": 32} if kind == "pruned" and seed else {}
    tiny_model_folder(folder, seed=0 if kind == "full" else seed, **sizes)
    if kind == "full":  # the same weights
        (folder / "chat_template.jinja").write_text("again " * seed + "{{ messages[0].content }}")
    if kind == "quantized" and seed:
        write_gguf(folder, folder / GGUF_FILE, type="q8_0", name="m")
        (folder / "model.safetensors").unlink()
    return folder


class LocalDeployments(FakeDeployments):
    """Runs each group's engine, and the last gateway, in this process. `on_step` is called after every change."""

    def __init__(self) -> None:
        super().__init__()
        self.loop = asyncio.new_event_loop()
        self.replicas: dict[str, LocalReplica] = {}
        self.on_step: Callable[[], None] = lambda: None

    def put(self, serving: EndpointState, group: ReplicaGroup | None) -> bool:
        if not super().put(serving, group):
            return False
        if group is None:
            self._start_gateway(serving)
        else:
            self.replicas[name_of(group)] = LocalReplica(group.job, group.plan)
        self.on_step()
        return True

    def remove(self, application: str) -> None:
        super().remove(application)
        live = self.replicas.pop(application).live
        if live is not None:
            self.loop.run_until_complete(live.engine.close())
        self.on_step()

    def call(self, method: str, path: str, body: Any = None) -> httpx.Response:
        client = httpx.AsyncClient(transport=httpx.ASGITransport(self.app), base_url="http://127.0.0.1")
        response = self.loop.run_until_complete(client.request(method, path, json=body))
        assert response.status_code == 200, response.text
        return response

    def _start_gateway(self, serving: EndpointState) -> None:
        [plan] = serving.plans.values()
        replicas = {group.name: self.replicas[name_of(group)] for group in serving.list_groups()}
        base = replicas.pop(plan.model_name)
        self.app = build_endpoint_app([ModelReplicas(plan, base, replicas, plan.max_length, 4)])
        self.catalog = self.app.state.router.models[0].catalog


class Endpoint:
    """Serves `m@production` as the model `m`."""

    def __init__(self, kind: str, root: Path, base: Path):
        self.kind = kind
        self.registry = Artifacts(open_store(str(root / "store")))
        options: dict[str, Any] = {"kind": "model", "base": {}}
        if kind in ADAPTERS:
            options = {"base": {"source": str(base), "revision": None, "digest": find_model(str(base)).digest}}
        folders = [save_version(kind, root / str(seed), base, seed) for seed in range(2)]
        self.old, self.new = (self.registry.register("m", folder, **options) for folder in folders)
        self.registry.promote(self.old.ref, "production")

        tree: dict[str, Any] = {"model": {"source": "artifact:m@production", "dtype": "float32"}}
        if kind in ("adapter", "merged"):
            tree["model"]["source"] = str(base)
            tree["adapters"] = [{"artifact": "m", "stage": "production", "merged": kind == "merged"}]
        if kind == "adapter as the model":  # without the list, it would run unmerged
            tree["adapters"] = []
        if kind in ("pruned", "reranker"):
            tree = {"models": [{"name": "m", **tree}]}
        tree["engine"] = "pooling" if kind in ("embedder", "reranker") else {"name": "native", "max_length": 128}
        self.job = ServeJob.model_validate({"name": "e", "storage": self.registry.store.location, **tree})

        self.deployments = LocalDeployments()
        plans = prepare_models(self.job, is_running=True)
        state = EndpointState(self.job, plans, dict.fromkeys(plans, 1))
        self.rollout = RollingUpdater(self.deployments, state, ended=lambda: False)
        self.rollout.start()
        self.follower = StageFollower(self.rollout, threading.Event())

    def poll(self) -> None:
        """As the driver and the gateway do every second."""
        self.follower.poll()
        self.deployments.catalog.refresh()

    def ask(self) -> tuple[str, Any]:
        """The version that a response names, and what depends on the model in it."""
        if self.kind == "embedder":
            response = self.deployments.call("POST", "/v1/embeddings", {"model": "m", "input": "card fee"})
            return response.headers[HEADER], response.json()["data"]
        if self.kind == "reranker":
            response = self.deployments.call("POST", "/v1/rerank", {"model": "m", "query": "fee", "documents": ["pin"]})
            return response.headers[HEADER], response.json()["results"]

        body = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 1, "temperature": 0}
        response = self.deployments.call("POST", "/v1/chat/completions", body | {"logprobs": True})
        streamed = self.deployments.call("POST", "/v1/chat/completions", body | {"stream": True})
        assert streamed.headers[HEADER] == response.headers[HEADER]
        [token] = response.json()["choices"][0]["logprobs"]["content"]
        return response.headers[HEADER], (token["token"], round(token["logprob"], 3))

    def read_card(self) -> dict[str, Any]:
        return next(card for card in self.deployments.call("GET", "/v1/models").json()["data"] if card["id"] == "m")


@pytest.fixture
def start(tmp_path, tiny_model):
    started: list[Endpoint] = []
    yield lambda kind: started.append(Endpoint(kind, tmp_path, tiny_model)) or started[-1]
    for endpoint in started:
        deployments = endpoint.deployments
        deployments.on_step = lambda: None
        for application in list(deployments.replicas):
            deployments.remove(application)
        for task in asyncio.all_tasks(deployments.loop):
            task.cancel()
        deployments.loop.run_until_complete(asyncio.sleep(0))
        deployments.loop.close()


@pytest.mark.parametrize("kind", KINDS)
def test_endpoint_follows_its_stage_and_every_answer_is_from_the_version_that_it_names(start, kind):
    endpoint = start(kind)
    registry, old, new = endpoint.registry, endpoint.old, endpoint.new
    first = endpoint.ask()
    answers = []
    endpoint.deployments.on_step = lambda: answers.append(endpoint.ask())

    registry.promote(new.ref, "production")
    endpoint.poll()
    second = endpoint.ask()
    assert (first[0], second[0], endpoint.read_card()["version"]) == (old.id[:12], new.id[:12], new.id[:12])
    assert first[1] != second[1]

    registry.rollback("m", "production")
    endpoint.poll()
    assert endpoint.ask() == first
    assert all(answer in (first, second) for answer in answers) and len(answers) == (0 if kind == "adapter" else 6)

    plans = list(endpoint.rollout.serving.plans.values())
    ServedVersions(plans, [endpoint.deployments.catalog], lambda adapters: None).poll()
    registry.promote(new.ref, "production")  # so that only the endpoint needs the old one
    with pytest.raises(ArtifactError, match="endpoint `e` serves it"):
        plan_removal(registry, [old.ref])


def test_version_for_another_route_is_not_served_and_blocks_no_update(start, tmp_path):
    endpoint = start("embedder")
    first = endpoint.ask()
    shutil.rmtree(tmp_path / "1")
    other = endpoint.registry.register("m", save_model(tmp_path / "1", "reranker"), base={}, kind="model")
    endpoint.registry.promote(other.ref, "production")
    endpoint.poll()
    assert endpoint.ask() == first
    assert all(part in endpoint.follower.errors["m"] for part in (endpoint.old.ref, other.ref, "is a reranker"))

    running = endpoint.rollout.serving.plans
    job = endpoint.job.changed({"http.page": False})
    assert prepare_models(job, is_running=True, previous=(endpoint.job, running)) == {
        "": replace(running[""], page=False)
    }


@pytest.mark.parametrize(("content", "num_keys"), [("", 0), ("keys: [{name: broken}]", 1)])
def test_promotion_does_not_depend_on_what_the_keys_file_has(start, tmp_path, content, num_keys):
    endpoint = start("pruned")
    file = tmp_path / "keys.yaml"
    file.write_text(f"keys: [{{name: a, sha256: {'a' * 64}}}]")
    job = endpoint.job.changed({"http.api_keys_file": str(file)})
    running = prepare_models(job, is_running=True, previous=(endpoint.job, endpoint.rollout.serving.plans))

    file.write_text(content)
    [plan] = plan_promotion(job, running, "m", f"artifact:{endpoint.new.ref}").values()
    assert (plan.version, len(plan.keys), requires_key(plan.keys)) == (endpoint.new.id[:12], num_keys, True)


@pytest.mark.parametrize("kind", ["embedder", "merged"])
def test_resumed_endpoint_starts_with_its_last_version_and_then_follows_the_stage(start, kind):
    endpoint = start(kind)
    registry, job, running = endpoint.registry, endpoint.job, endpoint.rollout.serving.plans
    record_last_served(endpoint.rollout.serving)

    registry.withdraw("m", "production")
    assert not registry.stages("m")
    assert prepare_models(job, is_running=True, is_resumed=True) == running

    registry.promote(endpoint.new.ref, "production")
    assert prepare_models(job, is_running=True, is_resumed=True) == running, "the plans name the stage, as before"
    promoted = prepare_models(job, is_running=True)
    assert promoted != running

    registry.store.remove(*(key for key in registry.store.list("artifacts/m/versions") if endpoint.old.id[:12] in key))
    assert prepare_models(job, is_running=True, is_resumed=True) == promoted
