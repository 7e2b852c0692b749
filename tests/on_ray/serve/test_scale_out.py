"""Several base models and several gateways on Ray Serve, under load and with faults."""

from __future__ import annotations

import dataclasses
import hashlib
import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest
import ray
import torch
import yaml
from peft import PeftModel
from ray import serve as ray_serve

from lmray.data.tokenization.tokenize import encode_prompt
from lmray.job import ServeJob
from lmray.models.loading.load import load_model, load_tokenizer
from lmray.models.loading.source import find_model
from lmray.on_ray.application import endpoint
from lmray.on_ray.dashboard.serve_state import list_endpoints
from lmray.on_ray.private import read_serve_details
from lmray.on_ray.serve.endpoint import serve
from lmray.scheduling.autoscaling import PRESETS
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.listening import free_port
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from lmray.testing.waiting import wait_until
from tests.on_ray.endpoints import MESSAGES, Load, ask, gateway_actors, replica_actors
from tests.unit.serve.stored_jobs import make_job

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ray_cluster", "forks")]  # test_updates has the quick twins

MAX_TOKENS, AT_ONCE = 16, 2
OPTIONS: Any = {"at_once": AT_ONCE, "max_tokens": MAX_TOKENS, "rest_s": 0.3}


@pytest.fixture(autouse=True)
def _scale_down_soon(monkeypatch):
    quick = dataclasses.replace(PRESETS["fast"], downscale_delay_s=10.0, look_back_period_s=1.0)
    monkeypatch.setitem(PRESETS, "fast", quick)


def make_base(root: Path, name: str, *, seed: int, stage: str = "production") -> tuple[dict[str, Any], dict[str, str]]:
    """An entry of `models` with two adapters in `stage`, and what `transformers` answers for its three names."""
    folder, artifacts = tiny_model_folder(root / f"weights-{seed}", seed=seed), Artifacts(open_store(f"{root}/store"))
    base = {"source": str(folder), "revision": None, "digest": find_model(str(folder)).digest}
    models: dict[str, Any] = {name: load_model(folder, "float32")}
    for number in (1, 2):
        adapter = tiny_adapter_folder(folder, root / f"adapter-{seed}-{number}", seed=10 * seed + number)
        artifacts.promote(artifacts.register(f"{name}-{number}", adapter, base=base).ref, stage)
        models[f"{name}-{number}"] = PeftModel.from_pretrained(load_model(folder, "float32"), adapter)
    tokenizer = load_tokenizer(folder)
    ids = torch.tensor([encode_prompt(tokenizer, MESSAGES)])
    greedy = {"attention_mask": torch.ones_like(ids), "max_new_tokens": MAX_TOKENS, "do_sample": False}
    texts = {
        key: tokenizer.decode(model.generate(ids, **greedy)[0, ids.shape[1] :], skip_special_tokens=True)
        for key, model in models.items()
    }
    adapters = [{"artifact": f"{name}-{number}", "stage": stage} for number in (1, 2)]
    return {"name": name, "model": {"source": str(folder), "dtype": "float32"}, "adapters": adapters}, texts


def test_two_bases_lose_no_request_to_an_update_scale_to_zero_or_a_killed_gateway(tmp_path):
    (busy, old), (rare, others) = make_base(tmp_path, "busy", seed=1), make_base(tmp_path, "rare", seed=2)
    retrained, new = make_base(tmp_path, "busy", seed=3, stage="staging")
    assert len({*old.values(), *others.values(), *new.values()}) == 9, "the answers would not tell the models apart"
    rare["autoscaling"] = {"min_replicas": 0, "preset": "fast"}
    fields = {"name": "bases", "models": [busy, rare], "engine": {"name": "native", "max_length": 128}}
    fields |= {"http": {"port": free_port(), "gateways": {"min_replicas": 2, "max_replicas": 2}}}
    job = ServeJob.model_validate(fields | {"resources": {"cpus_per_worker": 1}, "storage": f"{tmp_path}/store"})
    with serve(job) as service:
        names = [*old, *others]
        with (
            Load(service.url, names, **OPTIONS) as streamed,
            Load(service.url, names, stream=False, **OPTIONS) as whole,
        ):
            streamed.wait_for(12)
            untouched = replica_actors(job, "rare")
            service.update(job.changed({"models": [retrained, rare]}))
            assert replica_actors(job, "rare") == untouched and len(untouched) == 1
            streamed.wait_for(12)
        assert [one for one in streamed.outcomes + whole.outcomes if one.error] == []
        allowed = {name: {texts[name] for texts in (old, others, new) if name in texts} for name in names}
        assert {name: {one.text for one in streamed.outcomes if one.model == name} for name in names} == allowed
        assert [one for one in whole.outcomes if one.text not in allowed[one.model]] == []

        expected = new | others
        with Load(service.url, [*new], **OPTIONS) as beside:
            wait_until(lambda: not replica_actors(job, "rare"), "no replica of the idle model")
            assert ask(service.url, [*others], max_tokens=MAX_TOKENS) == others, "a replica has come back"
        assert [one for one in beside.outcomes if one.error or one.text != expected[one.model]] == []

        hurried = OPTIONS | {"at_once": 4, "rest_s": 0.0}  # so that the gateway holds requests when it is killed
        with (
            Load(service.url, names, **hurried) as streamed,
            Load(service.url, names, stream=False, **hurried) as whole,
        ):
            whole.wait_for(12)
            killed, _ = gateway_actors(job)
            ray.kill(ray.get_actor(killed, namespace="serve"))
            whole.wait_for(40)
        wait_until(lambda: len(set(gateway_actors(job)) - {killed}) == 2, "a gateway in its place")
    assert [one for one in streamed.outcomes + whole.outcomes if one.error and not one.begun] == []
    assert len([one for one in streamed.outcomes if one.error]) <= 4, "the streams that it held"
    assert [
        one for one in streamed.outcomes + whole.outcomes if not one.error and one.text != expected[one.model]
    ] == []


def test_models_take_turns_on_a_full_cluster_and_requests_wait_for_other_weights(tmp_path):
    (first, _), (second, old) = make_base(tmp_path, "first", seed=1), make_base(tmp_path, "second", seed=2)
    retrained, new = make_base(tmp_path, "second", seed=3, stage="staging")
    fields = {"name": "turns", "models": [first, second], "engine": {"name": "native", "max_length": 128}}
    fields |= {"autoscaling": {"min_replicas": 0, "preset": "fast"}, "resources": {"cpus_per_worker": 3}}
    job = ServeJob.model_validate(fields | {"http": {"port": free_port()}, "storage": f"{tmp_path}/store"})
    with serve(job) as service:
        assert not replica_actors(job, "second"), "it does not fit beside the first"
        with Load(service.url, ["second"], **OPTIONS) as load:
            load.wait_for(4)
            service.update(job.changed({"models": [first, retrained]}))
            wait_until(lambda: load.outcomes[-1].text != old["second"], "the new weights' answer")
    assert [one for one in load.outcomes if one.error] == []
    assert {one.text for one in load.outcomes} == {old["second"], new["second"]}


def test_serve_config_runs_several_bases_in_one_application(tmp_path):
    (one, texts), (other, others) = make_base(tmp_path, "one", seed=1), make_base(tmp_path, "other", seed=2)
    fields = {"kind": "serve", "name": "declared", "models": [one, other], "engine": "native"}
    fields |= {"resources": {"cpus_per_worker": 1}, "storage": f"{tmp_path}/store"}
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(fields), encoding="utf-8")
    arguments = {
        "job": str(tmp_path / "job.yaml"),
        "http.host": "127.0.0.1",
        "engine": {"name": "native", "max_length": 128},
    }
    ray_serve.start(http_options={"port": (port := free_port())})
    try:
        ray_serve.run(endpoint(arguments), name="declared")
        assert ask(f"http://127.0.0.1:{port}", [*texts, *others], max_tokens=MAX_TOKENS) == texts | others
        [listed] = list_endpoints(read_serve_details(), [], host="")
        assert {name: model.replicas for name, model in listed.models.items()} == {"one": 1, "other": 1}
    finally:
        ray_serve.shutdown()


def test_gateways_scale_out_and_share_limits_that_survive_a_restart(tmp_path):
    limits = {"free": {"metrics": True}, "minute": {"requests_per_minute": 60}, "day": {"tokens_per_day": 400}}
    keys = [{"name": key, "sha256": hashlib.sha256(key.encode()).hexdigest(), **own} for key, own in limits.items()]
    (tmp_path / "keys.yaml").write_text(yaml.safe_dump({"keys": keys}), encoding="utf-8")
    changes: dict[str, Any] = {"http.api_keys_file": str(tmp_path / "keys.yaml"), "autoscaling.max_replicas": 1}
    job = make_job(tmp_path, (), **changes, **{"http.gateways": {"max_replicas": 2, "target_ongoing_requests": 1}})

    def complete(key: str, max_tokens: int = 1) -> httpx.Response:
        body = {"model": "tiny", "prompt": "hi", "max_tokens": max_tokens, "logit_bias": {"2": -100}}
        return client.post("/v1/completions", json=body, headers={"Authorization": f"Bearer {key}"})

    def count_by_gateway(key: str) -> Counter[str]:
        page = client.get("/metrics", headers={"Authorization": "Bearer free"}).text
        series = re.findall(rf'^lmray_serve_requests_total{{(.*key="{key}".*status="200".*)}} ([\d.]+)', page, re.M)
        return Counter({re.findall(r'gateway="(\w+)"', labels)[0]: float(count) for labels, count in series})

    def keep_busy() -> bool:
        assert {response.status_code for response in pool.map(complete, ["free"] * 4, [100] * 4)} == {200}
        return len({*count_by_gateway("free")}) == 2

    with (
        httpx.Client(base_url=f"http://127.0.0.1:{job.http.port}", timeout=120) as client,
        ThreadPoolExecutor(4) as pool,
    ):
        with serve(job):
            assert len(gateway_actors(job)) == 1
            wait_until(keep_busy, "a second gateway that answers")
            statuses = Counter(response.status_code for response in pool.map(complete, ["minute"] * 100))
            spread = count_by_gateway("minute")
            assert 60 <= statuses[200] <= 66 and statuses[200] + statuses[429] == 100, statuses
            assert len(spread) == 2 and spread.total() == statuses[200], "/metrics has both gateways' counts"
            wait_until(lambda: complete("day", 100).status_code == 429, "the end of the daily quota")
            wait_until(lambda: len(gateway_actors(job)) == 1, "one gateway again")
        with serve(job):
            refused = complete("day")
            assert refused.status_code == 429 and "day" in refused.text, refused.text
            assert complete("free").status_code == 200
