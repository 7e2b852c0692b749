"""`/ready` names the models that are down, and keeps the others in service."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import httpx
import pytest

from lmray.errors import RemoteError
from lmray.models.loading.source import find_model
from lmray.serve.fleet import single_flight
from lmray.serve.http import routing
from lmray.serve.http.build import ModelReplicas
from lmray.teams.app import build_endpoint_app
from tests.unit.serve.several import RecordingReplicas, chat
from tests.unit.serve.stores import SmallStore, plan_of


@pytest.mark.parametrize("has_keys", [False, True])
def test_one_model_that_answers_is_enough(tmp_path, tiny_model, monkeypatch, has_keys):
    monkeypatch.setattr(single_flight, "TTL_S", 0.0)
    monkeypatch.setattr(routing, "GRACE_S", 60.0)
    plan = plan_of(SmallStore(tmp_path), "withdrawn", admin_keys=("key",) * has_keys)
    plan = replace(plan, source=str(tiny_model), digest=find_model(str(tiny_model)).digest)
    plan = replace(plan, keys=plan.admin_keys, admin_keys=(), merged={"fast": plan}, unavailable=(("lost", "/path"),))
    base = RecordingReplicas()
    merged = RecordingReplicas()
    app = build_endpoint_app([ModelReplicas(plan, base, {"fast": merged}, 256, 4)])

    async def main():
        client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1")
        merged.state = RemoteError("endpoint", "no replica responded")
        names = {} if has_keys else {"models": ["tiny"], "unavailable": ["fast", "tiny:fast", "lost", "withdrawn"]}
        assert (await client.get("/ready")).json() == {"status": "ready", "degraded": True, **names}
        refused = await chat(client, "lost", "key" * has_keys)
        assert refused.status_code == 503 and "/path" not in refused.text

        base.state = "zero"
        assert (await client.get("/ready")).status_code == 503
        merged.state = "up"
        assert (await client.get("/ready")).status_code == 200

    asyncio.run(main())
