"""Monitoring over a real engine: drift raises an alert, and no request text is stored."""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import math
import shutil
from dataclasses import replace
from pathlib import Path

import httpx
import pytest
import torch
from safetensors.torch import load_file, save_file

from lmray.config.monitor import Monitor
from lmray.job import EndpointMonitor
from lmray.models.loading.load import load_model
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.http.admin import add_admin_routes
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.keys import ApiKey
from lmray.serve.models import catalog
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.monitoring.monitor import Monitoring
from lmray.serve.monitoring.samples import CompletionScorer, DriftSample
from lmray.serve.replica.live import LiveEngine
from lmray.store.artifacts.artifact import Artifact
from tests.unit.serve.http.test_middleware import metrics as samples_of
from tests.unit.serve.replica.test_live import Place

WINDOW, SECRET = 20, "the client's secret"
ADMIN = {"Authorization": "Bearer operator"}


@pytest.fixture
def place(tmp_path, tiny_model, monkeypatch) -> Place:
    monkeypatch.setattr(catalog, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(catalog, "MAX_WAIT_S", 10.0)
    return Place(tmp_path, tiny_model)


class Here:
    """An in-process engine as the replicas."""

    def __init__(self, live: LiveEngine):
        self.live = live

    def stream(self, request):
        return self.live.stream(request)

    async def call_all(self, method: str, *arguments):
        found = getattr(self.live, method)(*arguments)
        return [await found if asyncio.iscoroutine(found) else found]


class Endpoint:
    """A monitored gateway over `live`."""

    def __init__(self, place: Place, live: LiveEngine, tokenizer, **settings):
        admin = ApiKey(name="admin", sha256=hashlib.sha256(b"operator").hexdigest())
        plan = replace(place.plan("*"), admin_keys=(admin,), monitor=EndpointMonitor(**settings))
        self.monitoring = Monitoring(Here(live), plan, tokenizer, place.store)
        adapters = AdapterCatalog(place.store, plan.served, plan.adapter_requirements, reserved="tiny")
        adapters.refresh()
        fleet = Fleet(Here(live), adapters, Canaries(place.store, "endpoint"), observe=self.monitoring.observe)
        app = self.app = make_app(fleet, tokenizer, GatewaySettings("tiny", 64))
        self.monitoring.add_to(app, fleet)
        add_admin_routes(app, [(fleet, plan)], self.monitoring.drift)
        transport = httpx.ASGITransport(app, raise_app_exceptions=False)
        self.client = httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1")

    async def ask(self, count: int, model: str = "helper") -> None:
        for seed in range(count):
            told = {"model": model, "prompt": SECRET, "max_tokens": 24, "temperature": 1.0, "seed": seed}
            answer = await self.client.post("/v1/completions", json=told)
            assert answer.status_code == 200
            if self.monitoring.scoring is not None:
                await self.monitoring.scoring.join()

    async def metrics(self) -> dict[str, float]:
        return samples_of((await self.client.get("/metrics")).text)


def keep_plain(place: Place) -> Artifact:
    """Promotes a version of `helper` that leaves the base model unchanged."""
    folder = place.root / "plain"
    shutil.copytree(place.root / "adapter-1", folder)
    weights = load_file(folder / "adapter_model.safetensors")
    save_file({name: one * ("lora_A" in name) for name, one in weights.items()}, folder / "adapter_model.safetensors")
    artifact = place.artifacts.register("helper", folder, base={"source": "tiny", "digest": place.digest})
    return place.artifacts.promote(artifact.ref, "production")


def test_promotion_that_drifts_alerts_in_metrics_log_and_events(place, tokenizer, caplog):
    first = place.keep("helper", seed=1)

    async def main():
        live = place.start("*")
        await live.start()
        here = Endpoint(place, live, tokenizer, sample_fraction=1.0, window=WINDOW, baseline="adapter")
        await here.ask(2 * WINDOW)
        before = await here.metrics()
        second = keep_plain(place)
        await here.ask(WINDOW)
        after = await here.metrics()
        told = (await here.client.get("/admin/drift", headers=ADMIN)).json()["versions"]
        await live.engine.close()
        return second, before, after, told

    with caplog.at_level(logging.DEBUG):
        second, before, after, told = asyncio.run(main())
    old, new = (f'{{model="helper",version="{one.id[:12]}"}}' for one in (first, second))
    assert before[f"lmray_serve_drift_alert{old}"] == after[f"lmray_serve_drift_alert{old}"] == 0
    assert after[f"lmray_serve_drift_alert{new}"] == after[f"lmray_serve_drift_alerts_total{new}"] == 1
    assert before[f"lmray_serve_drift_answers_total{old}"] == 2 * WINDOW
    assert {one["version"]: one["outcome"] for one in told} == {first.ref: "ok", second.ref: "alert"}
    measures = next(one for one in told if one["version"] == second.ref)["measures"]
    assert measures["log_perplexity"]["now"] < measures["log_perplexity"]["before"]
    assert f"drift detected in the completions of `{second.ref}`: " in caplog.text
    [event] = [json.loads(path.read_text()) for path in place.store.root.glob("endpoints/endpoint/events/*.json")]
    assert (event["version"], event["outcome"]) == (second.ref, "alert")
    assert after["lmray_serve_replicas"] == 1 and after['lmray_serve_kv_blocks_used{replica="0"}'] == 0
    assert after['lmray_serve_adapter_cache_loads_total{replica="0"}'] >= 1
    assert not text_in(place.store.root) and SECRET not in caplog.text


def text_in(root: Path) -> bool:
    """Whether monitoring stored any text besides names of metrics, versions and outcomes."""
    found = [path for path in (root / "endpoints").rglob("*.json") if SECRET in path.read_text(encoding="utf-8")]
    for path in (root / "endpoints" / "endpoint" / "drift").glob("*.json"):
        values = json.loads(path.read_text())["values"]
        found += [path] if not all(isinstance(one, float) for values in values.values() for one in values) else []
    return bool(found) or (root / "endpoints" / "endpoint" / "samples").exists()


def test_perplexity_matches_transformers(place, tokenizer):
    prompt, answer = (10, 20, 30), (40, 50, 60, 70)

    async def main() -> dict[str, float]:
        live = place.start("*")
        await live.start()
        found = await CompletionScorer(Here(live), tokenizer, Monitor()).score(
            DriftSample("helper@1", prompt, answer, True)
        )
        assert not any(live.demand.report().values()), "scoring is no load for autoscaling"
        await live.engine.close()
        return found

    scores = asyncio.run(main())
    model = load_model(place.model, "float32")
    with torch.no_grad():
        logits_TV = model(torch.tensor([(*prompt, *answer)])).logits[0].log_softmax(-1)  # type: ignore[operator]
    expected = -sum(float(logits_TV[len(prompt) - 1 + place, token]) for place, token in enumerate(answer)) / 4
    assert scores["log_perplexity"] == pytest.approx(expected, abs=1e-4) and math.isfinite(expected)
    assert scores["length"] == 4.0


def test_replica_metrics_are_exported_without_sampling(place, tokenizer):
    place.keep("helper", seed=1)

    async def main():
        live = place.start("*")
        await live.start()
        here = Endpoint(place, live, tokenizer)
        await here.ask(1)
        told = await here.client.get("/admin/drift", headers=ADMIN)
        reset = await here.client.post("/admin/drift/helper@aaaaaaaa/reset", headers=ADMIN)
        found = await here.metrics()
        await live.engine.close()
        return here, told, reset, found

    here, told, reset, found = asyncio.run(main())
    assert here.monitoring.observe is None
    assert told.json() == {"versions": None} and reset.status_code == 404
    assert "monitor.sample_fraction" in reset.json()["error"]["message"]
    assert found["lmray_serve_replicas"] == 1 and not any(name.startswith("lmray_serve_drift") for name in found)


def test_baseline_reset_needs_an_admin_key(place, tokenizer):
    artifact = place.keep("helper", seed=1)

    async def main():
        live = place.start("*")
        await live.start()
        here = Endpoint(place, live, tokenizer, sample_fraction=1.0, window=WINDOW, perplexity=False)
        await here.ask(WINDOW)
        path = f"/admin/drift/{artifact.ref}/reset"
        found = [await here.client.get("/admin/drift"), await here.client.post(path)]
        found += [await here.client.post(path, headers=ADMIN)]
        found += [await here.client.post("/admin/drift/none@aaaaaaaa/reset", headers=ADMIN)]
        await live.engine.close()
        return found

    closed, refused, reset, unknown = asyncio.run(main())
    assert (closed.status_code, refused.status_code) == (401, 401)
    assert reset.json()["versions"][0]["baseline"] == 0
    assert unknown.status_code == 400 and "is not monitored" in unknown.json()["error"]["message"]
