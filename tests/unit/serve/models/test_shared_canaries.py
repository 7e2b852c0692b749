"""A canary's statistics and rollback, with several gateways over one store."""

from __future__ import annotations

import asyncio
import math
import statistics

import pytest

from lmray.errors import DataError
from lmray.serve.models import canaries as module
from lmray.serve.models import comparison
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.shared import flush_documents
from lmray.store.artifacts.served import Canary, ServedAdapter
from lmray.store.audit.log import AuditLog
from tests.unit.serve.flaky import FlakyStore
from tests.unit.serve.stores import FIT, SmallStore


class Gateway:
    def __init__(self, small: SmallStore):
        served = ServedAdapter(artifact="helper", stage="production", canary=Canary(share=1.0, min_requests=20))
        self.store, self.catalog = FlakyStore(small.store.root), AdapterCatalog(small.store, [served], FIT)
        self.catalog.refresh()
        self.canaries = Canaries(self.store, "endpoint")

    def choose(self):
        return self.canaries.choose("helper", self.catalog.get_entry("helper"), {"key": ""})

    def respond(self, arm: str, request_id: str = "r", first_token_s: float = 1.0) -> None:
        _, compared = self.choose()
        version = getattr(compared, arm)
        self.canaries.record_first_token(compared, version, request_id=request_id, first_token_s=first_token_s)

    async def report(self) -> dict:
        await self.canaries.refresh([self.catalog])
        return self.canaries.report()[0]


@pytest.fixture
def make(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "RESPONSE_POLLS_S", (0.0, 0.0))
    small = SmallStore(tmp_path)
    small.keep("helper", "one", stage="production")
    small.keep("helper", "two", stage="staging")
    return lambda: Gateway(small)


def test_counts_of_all_gateways_add_up_and_survive_an_outage_and_a_restart(make):
    gateways, times_s = [make(), make(), make()], [0.1 * number for number in range(1, 16)]

    async def main():
        gateways[0].store.is_down = True
        for number, first_token_s in enumerate(times_s):
            gateways[number % 3].respond("canary", first_token_s=first_token_s)
            await flush_documents()
        assert (await make().report())["canary"]["requests"] == 10
        gateways[0].store.is_down = False
        await flush_documents()
        return (await make().report())["canary"]

    canary = asyncio.run(main())
    assert canary["requests"] == 15
    assert math.isclose(canary["first_token_s"], statistics.geometric_mean(times_s), rel_tol=1e-12)


def test_rollback_needs_the_requests_of_both_gateways_and_reaches_a_third(make):
    first, second, third = make(), make(), make()

    async def main():
        assert third.choose()[0].ref == third.choose()[1].canary
        for gateway in (first, second):
            assert (await first.report())["taken_back"] is None
            for _ in range(10):
                gateway.respond("current")
                gateway.respond("canary", first_token_s=5.0)
            await flush_documents()
        third.respond("canary")
        await flush_documents()
        assert third.choose()[0].ref == third.choose()[1].current
        assert (await first.report())["taken_back"].startswith("TTFT 5.000 s")

    asyncio.run(main())
    assert [entry.actor for entry in AuditLog(first.store).read() if entry.action == "canary.rollback"] == [
        "endpoint:endpoint"
    ]


def test_replica_crash_that_several_gateways_see_counts_once(make):
    gateways = [make() for _ in range(3)]

    async def main():
        for gateway in gateways:
            gateway.canaries.record_lost(gateway.choose()[1], now_s=0.0)
        await flush_documents()
        return await make().report()

    report = asyncio.run(main())
    assert (report["canary"]["lost"], report["taken_back"]) == (1, None)


def test_canary_that_crashes_replicas_is_rolled_back_without_the_store(make):
    gateway = make()
    gateway.store.is_down = True

    async def main():
        for minute in range(3):
            gateway.canaries.record_lost(gateway.choose()[1], now_s=60.0 * minute)
            gateway.respond("current")
            await flush_documents()
        assert gateway.choose()[0].ref == gateway.choose()[1].current
        gateway.store.is_down = False
        await flush_documents()

    asyncio.run(main())
    assert make().choose()[1].rollback_reason.startswith("no response to 3 of 3")


def test_any_gateway_takes_the_score_of_a_recent_response(make, monkeypatch):
    monkeypatch.setattr(comparison, "MAX_SCORABLE_RESPONSES", 2)
    serving, scoring = make(), make()

    async def main():
        for number, arm in enumerate(("canary", "current", "canary")):
            serving.respond(arm, f"chatcmpl-{number}-0")
            await flush_documents()
        for number, score in ((1, 0.25), (2, 0.75)):
            await scoring.canaries.submit_score(f"chatcmpl-{number}", score, [scoring.catalog])
        with pytest.raises(DataError, match="`chatcmpl-0`: is too old"):
            await scoring.canaries.submit_score("chatcmpl-0", 0.0, [scoring.catalog])
        return await serving.report()

    report = asyncio.run(main())
    assert (report["current"]["score"], report["canary"]["score"]) == (0.25, 0.75)
