"""Two gateway apps over one store."""

from __future__ import annotations

import asyncio
import pickle
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

import httpx
import pytest

from lmray.errors import RemoteError
from lmray.serve.http import build
from lmray.serve.http.quotas import RateLimiters
from tests.support.serving import build_gateway_app
from tests.unit.serve.conftest import MAX_LENGTH
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.http.test_middleware import api_key, metrics
from tests.unit.serve.http.test_quotas import Clock
from tests.unit.serve.stores import SmallStore, plan_of

KEYS = (api_key("minute", requests_per_minute=60), api_key("day", tokens_per_day=1000), api_key("free", metrics=True))


class Replicas(FakeBackend):
    async def call_all(self, method: str, *arguments) -> list:
        return []


@pytest.fixture
def run_gateway(tmp_path, tokenizer, monkeypatch):
    """Starts an app, gives a client of it, and stops it."""
    plan = replace(plan_of(SmallStore(tmp_path)), keys=KEYS)
    monkeypatch.setattr(build, "_load_base_tokenizer", lambda plan: tokenizer)
    monkeypatch.setattr(build, "RateLimiters", partial(RateLimiters, clock=Clock()))

    @asynccontextmanager
    async def run():
        app = build_gateway_app(plan, Replicas([67] * 10), {}, max_length=MAX_LENGTH, max_concurrent=4)
        client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1")
        async with app.router.lifespan_context(app), client:
            yield client, app

    return run


async def ask(client: httpx.AsyncClient, key: str) -> int:
    """The status of a request of 10 prompt and 10 completion tokens."""
    body, headers = {"model": "tiny", "prompt": [67] * 10}, {"authorization": f"Bearer {key}"}
    return (await client.post("/v1/completions", json=body, headers=headers)).status_code


@pytest.mark.parametrize("burst", [1, 100])
def test_sixty_requests_a_minute_over_two_gateways(run_gateway, burst):
    async def main():
        statuses: Counter[int] = Counter()
        async with run_gateway() as (first, _), run_gateway() as (second, _):
            for start in range(0, 100, burst):
                clients = [(first, second)[number % 2] for number in range(start, start + burst)]
                statuses.update(await asyncio.gather(*(ask(client, "minute") for client in clients)))
        return statuses

    statuses = asyncio.run(main())
    assert statuses.keys() == {200, 429} and 60 <= statuses[200] <= 66


def test_daily_quota_survives_a_restart(run_gateway):
    async def count_admitted(num_requests: int) -> int:
        async with run_gateway() as (client, _):
            return [await ask(client, "day") for _ in range(num_requests)].count(200)

    assert [asyncio.run(count_admitted(num)) for num in (1, 30, 30, 1)] == [1, 30, 17, 0]


def test_each_gateway_reports_the_metrics_of_all_and_writes_nothing_without_limits(run_gateway, tmp_path):
    async def main():
        async with run_gateway() as (first, one), run_gateway() as (second, two):
            apps = {"one": one, "two": two}

            async def read_gateways():
                if not apps:
                    raise RemoteError("endpoint", "no gateway responded")
                return pickle.loads(
                    pickle.dumps({name: app.state.metrics.collect_requests() for name, app in apps.items()})
                )

            one.state.metrics.read_gateways = read_gateways
            for client in (first, second, second):
                await ask(client, "free")
            pages = [await first.get("/metrics", headers={"authorization": "Bearer free"})]
            apps.clear()
            return [*pages, await first.get("/metrics", headers={"authorization": "Bearer free"})]

    whole, failed = asyncio.run(main())
    name = 'lmray_serve_prompt_tokens_total{{gateway="{}",key="free",model="tiny"}}'
    assert [metrics(whole.text)[name.format(gateway)] for gateway in ("one", "two")] == [10, 20]
    assert whole.text.count("# TYPE lmray_serve_prompt_tokens_total") == 1
    assert failed.status_code == 200 and "lmray_serve_prompt_tokens_total" not in failed.text
    assert not (tmp_path / "store" / "endpoints").exists()
